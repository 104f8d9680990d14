"""The drain's steps: handovers, the wait for peers, and the deadline."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import pytest

from segue.contracts.v1 import worker_pb2
from segue.protocol.messages import DeclineReason, HandOver, ResultStatus
from segue_worker.controller.state import Phase
from segue_worker.endpoint import drain
from tests.services.worker.harness import CODEC, EPOCH, Exchange, RunningWorker, connect, running, until

PROMPT = tuple(range(100, 140))
GRACE_S = 600.0


@pytest.fixture(autouse=True)
def hand_over_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat a grace period as short although no test can outlast it."""
    monkeypatch.setattr(drain, "_HANDOVER_S", GRACE_S)
    monkeypatch.setattr(drain, "_HANDOVER_DELAY_S", 0.0)


def ask_to_hand_over(exchange: Exchange) -> None:
    exchange.route.try_send(CODEC.encode(HandOver(exchange.offer.assignment, EPOCH)))


async def begin_handover(worker: RunningWorker) -> asyncio.Task[drain.DrainResult]:
    worker.drainer.capture_wait_s = GRACE_S
    draining = asyncio.create_task(worker.drainer.drain(GRACE_S))
    await until(lambda: worker.machine.handing_over)
    return draining


async def test_a_long_grace_period_asks_for_no_handover_until_a_signal_shortens_it() -> None:
    async with running(paused=True, heartbeat_s=0.02) as worker, connect(worker) as router:
        router.elect()
        exchange = await router.offer(PROMPT)
        first = asyncio.create_task(worker.drainer.drain(6 * GRACE_S))
        for _ in range(3):
            assert not (await router.next_heartbeat(lambda heartbeat: heartbeat.draining)).handing_over
        second = asyncio.create_task(worker.drainer.drain(GRACE_S))
        await router.next_heartbeat(lambda heartbeat: heartbeat.handing_over)
        # No router has found room, so the request finishes here.
        worker.engine.resume()
        assert (await exchange.finish()).status is ResultStatus.COMPLETED
        assert (await first).clean and (await second).clean


async def test_running_and_queued_requests_are_handed_over_but_unresumable_ones_finish() -> None:
    async with running(paused=True) as worker, connect(worker) as router:
        unresumable = await router.offer(PROMPT, 50, unresumable=True)
        decoding, queued = [await router.offer(PROMPT, 50) for _ in range(2)]
        while worker.phase(decoding) is not Phase.DECODING:
            await worker.engine.step()
        assert worker.phase(queued) is Phase.WAITING
        draining = await begin_handover(worker)
        for exchange in (unresumable, queued, decoding):
            ask_to_hand_over(exchange)
        await worker.wait_for_phase(decoding, Phase.FENCED)
        worker.engine.resume()
        results = [await exchange.finish() for exchange in (unresumable, decoding, queued)]
        assert [result.status.name for result in results] == ["COMPLETED", "PAUSED", "PAUSED"]
        assert results[1].usage.generated_tokens == len(decoding.tokens) > 0
        assert (await draining).clean
        await worker.wait_idle()


async def test_a_router_learns_of_a_pause_only_after_the_newest_chunks_are_captured() -> None:
    async with running(paused=True, lanes=1, heartbeat_s=0.02) as worker, connect(worker) as router:
        router.elect()
        _, leaving = [await router.offer(PROMPT) for _ in range(2)]
        draining = await begin_handover(worker)
        worker.storage.checkpointer.is_capturing = True
        ask_to_hand_over(leaving)
        await worker.wait_for_phase(leaving, Phase.GONE)
        result = asyncio.create_task(leaving.finish())
        for _ in range(3):
            before = await router.next_heartbeat()
        assert not result.done()
        worker.storage.checkpointer.is_capturing = False
        assert (await result).heartbeat > before.sequence
        worker.engine.resume()
        assert (await draining).clean


async def test_a_request_that_was_handed_over_may_return() -> None:
    async with running(paused=True, lanes=1) as worker, connect(worker) as router:
        _, leaving = [await router.offer(PROMPT) for _ in range(2)]
        draining = await begin_handover(worker)
        ask_to_hand_over(leaving)
        assert (await leaving.finish()).status is ResultStatus.PAUSED
        assert (await router.offer(PROMPT)).reply.reason is DeclineReason.DRAINING
        back = await router.offer(PROMPT, request_id=leaving.offer.assignment.request_id, attempt=2, queue_ms=0)
        worker.engine.resume()
        assert (await back.finish()).status is ResultStatus.COMPLETED
        assert (await draining).clean


async def test_the_worker_stays_registered_while_a_peer_fetches() -> None:
    may_finish = asyncio.Event()

    async def stream(_request: object) -> AsyncGenerator[worker_pb2.FetchChunkResponse, None]:
        yield worker_pb2.FetchChunkResponse(data=b"a", size=2)
        await may_finish.wait()
        yield worker_pb2.FetchChunkResponse(offset=1, data=b"b", size=2)

    async with running(heartbeat_s=0.02) as worker, connect(worker) as router:
        router.elect()
        worker.storage.peer_server.stream = stream
        fetch = worker.stub.FetchChunk(worker_pb2.FetchChunkRequest())
        assert (await fetch.read()).data == b"a"
        draining = asyncio.create_task(worker.drainer.drain(GRACE_S))
        for _ in range(3):
            await router.next_heartbeat(lambda heartbeat: heartbeat.draining)
        assert not worker.registration.deregistrations
        may_finish.set()
        assert (await fetch.read()).data == b"b"
        assert (await draining).clean and worker.registration.deregistrations == 1
