"""The watchdog reports an engine that has stopped, and no engine that is idle, slow or waiting for storage."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from segue.controller.protocol import AssignmentId
from segue.controller.worker.machine import Phase
from segue.silence import STEPS
from segue_worker.endpoint.watchdog import EngineWatchdog
from segue_worker.engines.base import JobEnded
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.settings import WorkerSettings
from tests.services.worker.harness import connect, running, until
from tests.services.worker.scripted_restorer import PROMPT, ScriptedRestorer, offer_restore

TIMEOUT_S = WorkerSettings(engine="echo").effective_engine_timeout_s


def is_healthy(watchdog: EngineWatchdog, start_s: float = 0.0) -> bool:
    """Let several timeouts pass."""
    return not any([watchdog.check(start_s + count * TIMEOUT_S) for count in range(4)])


async def test_an_idle_engine_is_healthy_and_a_later_job_gets_the_whole_timeout() -> None:
    async with running() as worker, connect(worker) as router:
        await router.generate(PROMPT[:10])
        assert is_healthy(worker.watchdog)
        worker.engine.pause()
        await router.offer(PROMPT[:10])
        assert worker.watchdog.check(1_000) is worker.watchdog.check(999 + TIMEOUT_S) is None
        assert "did not finish a step for its 1 jobs within 30 s" in worker.watchdog.check(1_000 + TIMEOUT_S)


async def test_each_step_of_a_long_prefill_counts_also_for_the_jobs_behind_it() -> None:
    async with running(paused=True, lanes=1, max_num_batched_tokens=16) as worker, connect(worker) as router:
        first, _ = await router.offer(PROMPT), await router.offer(PROMPT[::-1])
        for step in range(20):
            assert worker.watchdog.check(2 * step * TIMEOUT_S) is None
            assert worker.watchdog.check((2 * step + 0.9) * TIMEOUT_S) is None
            await worker.engine.step()
        assert worker.phase(first) is Phase.PREFILLING


async def test_steps_that_are_known_to_be_slow_get_more_time() -> None:
    async with running(paused=True, echo_decode_ms=60_000) as worker, connect(worker) as router:
        await router.offer(PROMPT[:10])
        assert is_healthy(worker.watchdog)
        assert "within 300 s" in worker.watchdog.check(301)


async def test_a_step_is_healthy_while_its_layers_advance() -> None:
    async with running(paused=True) as worker, connect(worker) as router:
        await router.offer(PROMPT[:10])
        stats = worker.engine.stats()
        for layer in range(1, 5):
            worker.engine.stats = Mock(return_value=replace(stats, layers_started=layer))
            assert worker.watchdog.check(layer * TIMEOUT_S) is worker.watchdog.check((layer + 0.5) * TIMEOUT_S) is None
        assert worker.watchdog.check(6 * TIMEOUT_S)
        del worker.engine.stats


async def test_cancellations_and_rejected_jobs_neither_hide_nor_fake_a_hang() -> None:
    async with running(paused=True) as worker, connect(worker) as router:
        watchdog = worker.watchdog
        for number in range(1, 5):  # The engine always has a job, but none for long.
            watchdog.job_submitted(AssignmentId("invalid", number))
            watchdog.observe([JobEnded(AssignmentId("invalid", number - 1), error="grammar", invalid=True)])
            assert watchdog.check(number * TIMEOUT_S) is None
        stuck = await router.offer(PROMPT[:10])
        assert watchdog.check(4 * TIMEOUT_S) is None
        stuck.cancel()
        await stuck.finish()
        watchdog.observe([JobEnded(AssignmentId("invalid", 4), cancelled=True)])
        assert watchdog.check(5 * TIMEOUT_S)


async def test_waiting_for_storage_is_not_a_hang() -> None:
    restorer = ScriptedRestorer((None, RestoreEnd.DONE), paused=True)
    async with running(restorer.make_storage, echo_prefill_ms=1_000) as worker, connect(worker) as router:
        leader = await offer_restore(worker, router)
        follower = await router.offer(PROMPT)
        await until(lambda: worker.engine.stats().coalesced_jobs == 1)
        assert worker.watchdog.check(0) is worker.watchdog.check(1e6) is None
        restorer.resume.set()
        await leader.finish(), await follower.finish()


async def test_a_stuck_copy_to_the_device_is_a_hang() -> None:
    async with running(ScriptedRestorer((None, RestoreEnd.DONE)).make_storage) as worker, connect(worker) as router:
        copied = asyncio.Event()
        worker.engine._write_pages = lambda *_: copied.wait()
        exchange = await offer_restore(worker, router)
        await until(worker.engine.pending_calls)
        assert worker.watchdog.check(0) is None
        assert "did not copy KV cache to the device" in worker.watchdog.check(TIMEOUT_S)
        copied.set()
        await exchange.finish()
        assert is_healthy(worker.watchdog, TIMEOUT_S)


async def test_a_stalled_event_loop_does_not_use_up_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    timeout_s = 0.05
    async with running(echo_prefill_ms=0, echo_decode_ms=0) as worker:
        watchdog = EngineWatchdog(worker.engine, timeout_s)
        watchdog.job_submitted(AssignmentId("r", 1))
        monkeypatch.setattr(watchdog, "check", Mock(wraps=watchdog.check))
        watching = asyncio.create_task(watchdog.wait_for_hang())
        await asyncio.sleep(0)
        time.sleep(4 * timeout_s)  # noqa: ASYNC251
        assert "did not finish a step" in await watching
        assert watchdog.check.call_count >= STEPS - 1
