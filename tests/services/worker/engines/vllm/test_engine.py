"""The engine against a scripted host: orderings and failures that real vLLM cannot produce on demand."""

from __future__ import annotations

import asyncio
import cProfile
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest

from segue.protocol.common import FinishReason
from segue.supervision import handle_crashes
from segue_worker.endpoint.watchdog import EngineWatchdog
from segue_worker.engines.base import AdmissionError, JobEnded, PrefillFinished
from segue_worker.engines.step_log import TimedStep
from segue_worker.engines.vllm.host import protocol
from tests.services.worker.engines.driver import Driver, Run, StoredObjects, prompt
from tests.services.worker.engines.vllm.scripted_host import (
    PAGE,
    STEP_TOKENS,
    ScriptedHost,
    make_ready,
    sampled,
    scripted,
)
from tests.services.worker.harness import assert_no_pages_in_use, stored_chain
from tests.support.polling import until


async def prefill(driver: Driver, host: ScriptedHost, tokens, step_ms: float = 10) -> tuple[Run, int]:
    """Run a request up to its first token, and return it with its job id."""
    run = driver.submit(driver.reserve(tokens))
    submit = await host.take(protocol.Submit)
    await host.report(
        protocol.Started(submit.job, cached_tokens=0),
        protocol.Prefilled(submit.job, end=len(tokens), num_tokens=len(tokens)),
        protocol.Stepped(ms=step_ms, prefill_tokens=len(tokens), decoding_jobs=0),
        sampled(submit.job, 7),
        cached=protocol.page_keys(submit.root, tokens, PAGE),
    )
    return run, submit.job


@pytest.fixture
async def objects() -> StoredObjects:
    """The stored form of `prompt(256)`, whose KV cache values count up from 0."""
    async with scripted() as (driver, host):
        run, job = await prefill(driver, host, prompt(256))
        await host.report(protocol.Ended(job, FinishReason.LENGTH), protocol.Released(job))
        checkpoint = asyncio.create_task(driver.checkpoint(await driver.finish(run)))
        capture = await host.take(protocol.Capture)
        values(host, capture)[:] = range(2_048)
        await host.report(protocol.Copied(capture.id, tuple(capture.pages)))
        return await checkpoint


def values(host: ScriptedHost, copy: protocol.Load | protocol.Capture):
    (offset,) = copy.offsets.values()
    return np.frombuffer(host.memory, np.uint16, 2_048, offset)


async def test_blocks_stay_reserved_until_the_host_has_released_them() -> None:
    async with scripted() as (driver, host):
        run, job = await prefill(driver, host, prompt(2_000))
        await host.report(protocol.Ended(job, FinishReason.STOP))
        assert await host.take(protocol.Release) == protocol.Release(job) and not run.events_of(JobEnded)
        with pytest.raises(AdmissionError):
            driver.reserve(prompt(2_000, seed=1))
        await host.report(protocol.Released(job))
        await driver.finish(run)
        assert_no_pages_in_use(driver.engine)


@pytest.mark.parametrize(
    ("fields", "tokens", "overtakes"),
    [
        pytest.param({"interrupted": True}, STEP_TOKENS, True, id="a stream"),
        pytest.param({"interrupted": True}, STEP_TOKENS + 1, False, id="a stream with more than a step to prefill"),
        pytest.param({"interrupted": True, "prefetch": True}, 100, False, id="a prefetch"),
        pytest.param({"interrupted": True, "priority": 1}, 100, False, id="background work"),
        pytest.param({}, 100, False, id="a later slice"),
    ],
)
async def test_only_an_interrupted_stream_with_a_short_prefill_overtakes(
    fields: dict[str, int], tokens: int, overtakes: bool
) -> None:
    async with scripted() as (driver, host):
        driver.submit(driver.reserve(prompt(tokens), output_start=50, **fields))
        assert (await host.take(protocol.Submit)).overtakes is overtakes


async def test_an_eviction_gets_no_reason_that_vllm_has_not_given() -> None:
    """These pages still await their checkpoint, which the native engine would report as `pressure`."""
    async with scripted() as (driver, host):
        run = driver.submit(driver.reserve(prompt(256)))
        submit = await host.take(protocol.Submit)
        keys = protocol.page_keys(submit.root, prompt(256), PAGE)
        prefilled = protocol.Prefilled(submit.job, end=256, num_tokens=256)
        await host.report(protocol.Started(submit.job, cached_tokens=0), prefilled, sampled(submit.job, 7), cached=keys)
        await host.report(protocol.Ended(submit.job, FinishReason.LENGTH), protocol.Released(submit.job))
        assert (await driver.finish(run)).ranges

        (group,) = driver.info.layout.groups
        await host.report(evicted={group.name: keys})
        assert driver.engine.stats().evicted_pages == {"unknown": len(keys)}


async def test_growth_reaches_the_host_only_after_the_job_and_only_if_it_fits() -> None:
    async with scripted() as (driver, host):
        engine = driver.engine
        run = driver.reserve(prompt(40), max_new_tokens=10**6, output_tokens=1)
        engine.grow(run.assignment, 2)
        driver.submit(run)
        submit = await host.take(protocol.Submit)
        await host.report(
            protocol.Started(submit.job, cached_tokens=0), protocol.Prefilled(submit.job, end=40, num_tokens=40)
        )
        await host.report(sampled(submit.job, 7, 8))
        with pytest.raises(AdmissionError):
            engine.grow(run.assignment, 100 * PAGE)
        assert submit.output_tokens == 2 and run.assignment in engine.stats().delayed_jobs
        engine.grow(run.assignment, 3)
        assert (
            await host.take(protocol.Grow) == protocol.Grow(submit.job, output_tokens=3)
            and run.assignment not in engine.stats().delayed_jobs
        )
        await host.report(protocol.Ended(submit.job, FinishReason.STOP))
        engine.grow(run.assignment, 100 * PAGE)


async def test_a_running_prompt_is_pinned_for_its_other_choices_and_counted_once() -> None:
    async with scripted() as (driver, host):
        tokens = prompt(90 * PAGE + 5)
        await prefill(driver, host, tokens)
        # The cache has 100 blocks. The first request takes 91, and each further choice one.
        for _ in range(9):
            assert driver.reserve(tokens).reservation.cached_tokens == 90 * PAGE
            assert [len(keys) for keys in (await host.take(protocol.Pin)).pages.values()] == [90]
        with pytest.raises(AdmissionError):
            driver.reserve(tokens)


async def test_an_aborted_load_keeps_its_memory_and_blocks_until_the_host_is_done(objects: StoredObjects) -> None:
    async with scripted() as (driver, host):
        engine = driver.engine
        chain = stored_chain(driver.info.model, prompt(256))
        run = driver.reserve(prompt(300), chain=chain)
        loading = asyncio.create_task(driver.load(run, engine.plan_load(run.assignment, chain), objects))
        load = await host.take(protocol.Load)
        assert values(host, load).tolist() == list(range(2_048))
        loading.cancel()
        await host.report()
        assert not loading.done()
        await host.report(protocol.Copied(load.id, tuple(load.pages)))
        await asyncio.wait([loading])
        engine.release(run.assignment)
        assert engine.stats().largest_group.reserved == 10  # The pages for 300 tokens and the output.
        await host.report(protocol.Released((await host.take(protocol.Release)).job))
        assert_no_pages_in_use(engine)


# A page has 32 tokens, so these tails have half a page, and one and a half.
@pytest.mark.parametrize(("stored_tokens", "planned_ends"), [(272, [256]), (304, [256, 288])])
async def test_only_whole_pages_of_a_tail_are_restored(stored_tokens: int, planned_ends: list[int]) -> None:
    async with scripted() as (driver, _):
        run = driver.reserve(prompt(400), chain=stored_chain(driver.info.model, prompt(stored_tokens)))
        plan = driver.engine.plan_load(run.assignment, run.reservation.chunks_to_restore)
        assert [chunk.ranges[0].end for chunk in plan] == planned_ends


async def test_another_tenants_chunks_are_not_restored() -> None:
    async with scripted() as (driver, _):
        run = driver.reserve(prompt(300), chain=stored_chain(driver.info.model, prompt(256)), tenant_salt="cd" * 32)
        assert not run.reservation.chunks_to_restore


async def test_cache_salts_have_their_own_page_keys_but_count_as_one_tenant_in_the_host() -> None:
    async with scripted() as (driver, host):
        submits = []
        for salt in ("01" * 32, "02" * 32):
            driver.submit(driver.reserve(prompt(PAGE + 1), cache_salt=salt))
            submits.append(await host.take(protocol.Submit))
        first, second = submits
        assert first.root != second.root and first.owner == second.owner != ""


async def test_another_tenants_pages_are_not_reused() -> None:
    async with scripted() as (driver, host):
        tokens = prompt(2 * PAGE + 1)
        await prefill(driver, host, tokens)
        assert driver.reserve(tokens).reservation.cached_tokens == 2 * PAGE
        assert driver.reserve(tokens, tenant_salt="cd" * 32).reservation.cached_tokens == 0


@pytest.mark.parametrize("ending", ["finish_load", "release", "timeout"])
async def test_a_job_waits_while_another_restores_its_prefix(ending: str) -> None:
    async with scripted() as (driver, host):
        engine = driver.engine
        await prefill(driver, host, prompt(256, seed=1), step_ms=1 if ending == "timeout" else 1e9)
        leader = driver.reserve(prompt(300), chain=stored_chain(driver.info.model, prompt(256)))
        _, cancelled = (driver.submit(driver.reserve(prompt(310), min_cached_tokens=256)) for _ in range(2))
        assert engine.stats().coalesced_jobs == 2
        engine.cancel(cancelled.assignment)
        assert (await driver.finish(cancelled)).events[-1].cancelled
        if ending != "timeout":
            assert not host.commands
        if ending == "finish_load":
            engine.finish_load(leader.assignment, 0)  # The leader may now have to wait in the worker's queue.
        elif ending == "release":
            engine.release(leader.assignment)
        assert len((await host.take(protocol.Submit)).tokens) == 310


async def test_queue_time_uses_measured_steps_and_counts_a_shared_prefill_once() -> None:
    async with scripted() as (driver, host):
        run, job = await prefill(driver, host, prompt(256, seed=1), step_ms=512)
        await host.report(protocol.Ended(job, FinishReason.LENGTH), protocol.Released(job))
        await driver.finish(run)
        for _ in range(2):
            driver.submit(driver.reserve(prompt(300)))
        ms_per_token = 512 / 256
        assert driver.engine.queue_ms() == ms_per_token * (300 + (300 - 256))  # The second reuses the first's chunk.
        for batch_size in range(1, 1_025, 7):
            await host.report(protocol.Stepped(ms=1, prefill_tokens=0, decoding_jobs=batch_size))
        assert len(driver.engine.decode_costs()) <= 36  # Each size up to 8, and four for each of seven doublings.


async def test_queue_time_includes_the_steps_until_a_lane_is_free() -> None:
    async with scripted() as (driver, host):  # It has four lanes.
        jobs = []
        for answer_tokens in (31, 11, 41, 21):
            driver.submit(driver.reserve(prompt(8), answer_tokens))
            jobs.append((await host.take(protocol.Submit)).job)
            started = protocol.Started(jobs[-1], cached_tokens=0)
            await host.report(started, protocol.Prefilled(jobs[-1], end=8, num_tokens=8), sampled(jobs[-1], 7))
        await host.report(protocol.Stepped(ms=1e6, prefill_tokens=0, decoding_jobs=4))

        def further_steps() -> int:
            return round(driver.engine.queue_ms() / 1e6) - 1  # One step is under way.

        assert further_steps() == 10
        await host.report(sampled(jobs[1], 7, 7, 7))
        assert further_steps() == 7
        driver.reserve(prompt(8), 5)
        assert further_steps() == 7 + 5
        driver.reserve(prompt(8), 100)
        assert further_steps() == 20


@pytest.mark.parametrize("free_lanes", [0, 10])
async def test_an_offer_costs_the_same_beside_any_number_of_decoding_jobs(free_lanes: int) -> None:
    async def count_calls(decoding: int) -> int:
        async with scripted(replace(make_ready(blocks=1_000), max_num_seqs=decoding + free_lanes)) as (driver, host):
            for seed in range(decoding):
                await prefill(driver, host, prompt(8, seed=seed))
            driver.engine.queue_ms()  # The first call after a step may visit them.
            tokens = prompt(300)
            with cProfile.Profile() as profile:
                driver.submit(driver.reserve(tokens))
                driver.engine.queue_ms()
                driver.engine.stats()
            return sum(entry.callcount for entry in profile.getstats())

    few = await count_calls(2)
    assert await count_calls(30) <= few


async def test_the_commands_of_one_turn_of_the_event_loop_share_a_write() -> None:
    async with scripted() as (driver, host):
        for seed in range(5):
            driver.submit(driver.reserve(prompt(8, seed=seed)))
        await until(lambda: len(host.commands) == 5)
        assert ([submit.job for submit in host.commands], host.writes) == ([1, 2, 3, 4, 5], 1)


async def test_each_of_the_hosts_steps_is_taken_once() -> None:
    async with scripted() as (driver, host):
        _, job = await prefill(driver, host, prompt(100), step_ms=30)
        await host.report(protocol.Stepped(ms=5, prefill_tokens=0, decoding_jobs=1), sampled(job, 7))
        assert driver.engine.take_steps() == [TimedStep(30, 0, [range(100)]), TimedStep(5, 1, [])]
        assert not driver.engine.take_steps()


async def test_a_preemption_is_counted_and_logged_and_the_job_continues() -> None:
    async with scripted() as (driver, host):
        run, job = await prefill(driver, host, prompt(40))
        with patch("segue_worker.engines.vllm.engine.log") as log:
            await host.report(protocol.Prefilled(job, end=41, num_tokens=41), preemptions=1)
            await host.report(sampled(job, 8), preemptions=1)
        assert log.error.call_count == driver.engine.stats().preemptions == 1
        assert (run.tokens, len(run.events_of(PrefillFinished))) == ((7, 8), 1)


async def test_a_dead_host_fails_its_jobs_and_stops_the_worker() -> None:
    crashes = []
    with handle_crashes(lambda _, error: crashes.append(str(error))):
        async with scripted() as (driver, host):
            run = driver.submit(driver.reserve(prompt(20)))
            host.die()
            ended = (await driver.finish(run)).events[-1]
            assert "was killed by signal 9" in ended.error and not ended.invalid and crashes == [ended.error]
            assert driver.running_at_failure == [run.assignment]
            assert (await driver.generate(prompt(20))).events[-1].error
            assert_no_pages_in_use(driver.engine)


async def test_an_idle_host_is_healthy_while_it_answers_pings() -> None:
    async with scripted(ping_interval_s=0.001) as (driver, host):
        watchdog = EngineWatchdog(driver.engine, timeout_s=1)
        for now_s in range(5):
            assert watchdog.check(now_s * 100) is None
            host.commands.clear()
            await until(lambda: len(host.commands) > 1)  # The ping that the check may have seen is answered by then.
        host.answers_pings = False
        host.commands.clear()
        await host.take(protocol.Ping)
        assert watchdog.check(1_000) is None
        assert "did not answer a ping" in watchdog.check(1_001)


async def test_a_stuck_copy_is_a_hang(objects: StoredObjects) -> None:
    async with scripted() as (driver, host):
        watchdog = EngineWatchdog(driver.engine, timeout_s=1)
        chain = stored_chain(driver.info.model, prompt(256))
        run = driver.reserve(prompt(300), chain=chain)
        loading = asyncio.create_task(driver.load(run, driver.engine.plan_load(run.assignment, chain), objects))
        await host.take(protocol.Load)
        assert watchdog.check(0) is None
        assert "did not copy KV cache" in watchdog.check(1)
        await driver.engine.aclose()
        with pytest.raises(RuntimeError, match="could not load"):
            await loading
        assert driver.engine.finish_load(run.assignment, 256) == 0
