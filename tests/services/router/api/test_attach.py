"""Ingress tunnels: cancellation, slow or lost ingresses, resubmission and graceful shutdown."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from segue.contracts.v1 import router_pb2
from segue.protocol.common import StatusCode, UnknownMessage
from segue.protocol.router_messages import CancelledDelivery, CancelRequest, ErrorDelivery, Served
from segue.tunnel import Closed, CloseReason, RouteClosedError
from tests.services.router.support.fake_catalog import FINGERPRINT
from tests.services.router.support.fake_worker import MANUAL, TIMEOUT_S, TIMINGS, Job
from tests.services.router.support.harness import Stream, ingress_to, request, running, slow_ingress, status
from tests.support.polling import until


async def closed(stream: Stream) -> Closed:
    """Check that the route closes without another message, and return the reason."""
    with pytest.raises(RouteClosedError) as caught:
        await asyncio.wait_for(stream.route.receive(), TIMEOUT_S)
    reason: Closed = caught.value.closed
    return reason


async def test_a_cancel_reaches_the_worker_and_is_answered_once() -> None:
    async with running(MANUAL) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        job.accept()
        job.delta(count=2)
        await stream.until(tokens=2)
        stream.cancel()
        end = await stream.end()
        assert isinstance(end, CancelledDelivery)
        assert (end.usage.prompt_tokens, end.usage.generated_tokens) == (8, 2)
        served = end.served
        assert (served.worker, served.workers, served.epoch, served.attempts) == ("w0", ("w0",), 1, 1)
        assert served.timings == TIMINGS
        await asyncio.wait_for(job.cancelled.wait(), TIMEOUT_S)
        job.result()
        await harness.wait_idle()
        assert harness.metric("requests_total", outcome="cancelled", task_step="none") == 1


async def test_a_cancel_that_comes_with_the_routes_close_gets_no_answer() -> None:
    async with running(MANUAL) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        stream.cancel()  # An ingress sends both in one frame.
        stream.route.close(CloseReason.CANCELLED)
        await asyncio.wait_for(job.cancelled.wait(), TIMEOUT_S)
        job.route.close(CloseReason.DONE)
        await harness.wait_idle()
        assert harness.metric("routes_closed_total", peer="ingress", reason="cancelled") == 1
        assert harness.metric("routes_closed_total", peer="ingress", reason="done") == 0


async def test_a_running_request_has_no_task_but_that_of_its_assignment() -> None:
    async with running(MANUAL) as harness:
        before = set(harness.service._background)
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        job.accept()
        job.delta(count=2)
        await stream.until(tokens=2)
        names = [task.get_name() for task in harness.service._background - before]
        assert [name for name in names if name != "resolve model name"] == ["assignment"]
        stream.cancel()
        await stream.end()
        job.result()


async def test_closing_a_route_or_tunnel_cancels_its_requests() -> None:
    async with running(MANUAL) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        stream.route.close(CloseReason.CANCELLED)
        await asyncio.wait_for(job.cancelled.wait(), TIMEOUT_S)
        job.route.close(CloseReason.DONE)
        async with ingress_to(harness.target) as other:
            await other.submit()
            await other.submit()
            jobs = [await harness.worker.next(), await harness.worker.next()]
        for job in jobs:
            await asyncio.wait_for(job.cancelled.wait(), TIMEOUT_S)
            job.route.close(CloseReason.DONE)


async def test_a_cancel_while_waiting_for_a_plan_or_for_capacity() -> None:
    async with running() as harness:
        stream = await harness.ingress.submit()
        await until(lambda: harness.router.machine.waiting == 1, "waiting")
        stream.cancel()
        assert isinstance(await stream.end(), CancelledDelivery)
        immediate = await harness.ingress.submit()
        immediate.cancel()
        assert isinstance(await immediate.end(), CancelledDelivery)


async def test_slow_reader_loses_only_its_own_route() -> None:
    async with running(MANUAL) as harness, ingress_to(harness.target, slow_ingress()) as slow:
        stuck = await slow.submit(request(prompt=8, max_tokens=500))
        job = await harness.worker.next()
        job.accept()
        other = await slow.submit(request(prompt=8, max_tokens=40))
        healthy = await harness.worker.next()
        healthy.accept()
        for number in range(40):
            job.delta()
            healthy.delta()
            await other.until(number + 1)
        await asyncio.wait_for(job.cancelled.wait(), TIMEOUT_S)
        assert stuck.route.closed is not None and stuck.route.closed.reason is CloseReason.RESOURCE_EXHAUSTED
        job.route.close(CloseReason.DONE)
        healthy.result()
        await other.completed(tokens=40)
        await harness.wait_idle()
        assert slow.tunnel.closed is None
        assert harness.metric("routes_closed_total", peer="ingress", reason="resource_exhausted") == 1


async def test_resubmission_continues_after_the_delivered_tokens() -> None:
    async with running(Job.run) as harness:
        submitted = request(prompt=8, max_tokens=3, tokens=(*range(1, 9), 100, 101), output_start=8)
        stream = await harness.ingress.submit(submitted, delivered=2)
        await stream.completed(tokens=3)
        assert harness.worker.jobs[0].offer.request.output_start == 8
        assert harness.metric("resumes_total") == 0


async def test_resubmission_requires_its_model_variant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_router.routing.coverage.REPLACED_WAIT_S", TIMEOUT_S)
    async with running(Job.run) as harness:
        submitted = request(prompt=8, max_tokens=3, tokens=(*range(1, 9), 100, 101), output_start=8)
        other = await harness.ingress.submit(submitted, delivered=2, fingerprint="cd" * 32)
        await until(lambda: harness.router.machine.waiting == 1, "waiting for a variant that is not here")
        again = request(prompt=8, max_tokens=3, tokens=submitted.tokens, output_start=8)
        await (await harness.ingress.submit(again, delivered=2, fingerprint=FINGERPRINT)).completed(tokens=3)
        assert [job.offer.assignment.request_id for job in harness.worker.jobs] == [again.request_id]
        other.cancel()
        end = await other.end()
        assert isinstance(end, CancelledDelivery) and end.served == Served()


async def test_same_id_on_another_tunnel_replaces_the_request() -> None:
    """The ingress may notice a broken connection before the router does."""
    async with running(MANUAL) as harness, ingress_to(harness.target) as again:
        submitted = request(prompt=8, max_tokens=4)
        old = await harness.ingress.submit(submitted)
        first = await harness.worker.next()
        first.accept()
        first.delta(count=1)
        await old.until(tokens=1)
        resumed = request(
            prompt=8, max_tokens=3, request_id=submitted.request_id, tokens=(*range(1, 9), 100), output_start=8
        )
        new = await again.submit(resumed, delivered=1)
        assert isinstance(await old.end(), CancelledDelivery)
        await asyncio.wait_for(first.cancelled.wait(), TIMEOUT_S)
        first.route.close(CloseReason.DONE)
        (await harness.worker.next()).run()
        await new.completed(tokens=3)


async def test_other_duplicate_ids_are_rejected() -> None:
    async with running(MANUAL) as harness, ingress_to(harness.target) as other:
        submitted = request()
        stream = await harness.ingress.submit(submitted)
        job = await harness.worker.next()
        foreign = request(request_id=submitted.request_id, tenant="other-tenant")
        for copy in (await harness.ingress.submit(submitted), await other.submit(foreign)):
            end = await copy.end()
            assert isinstance(end, ErrorDelivery) and end.code is StatusCode.ALREADY_EXISTS
        job.run()
        await stream.completed(tokens=4)


async def test_route_must_start_with_a_submission() -> None:
    async with running(Job.run) as harness:
        tunnel = harness.ingress.tunnel
        codec = harness.ingress.codec
        future = UnknownMessage(b"\xfa\x01\x02hi")  # Field 31, from a future version.
        for payload in (b"\xff\xff", codec.encode(CancelRequest("x")), codec.encode(future)):
            route = await tunnel.open(payload)
            assert (await closed(Stream("", route, codec))).reason is CloseReason.PROTOCOL
        stream = await harness.ingress.submit()
        stream.route.try_send(codec.encode(future))
        await stream.completed(tokens=4)
        for reason, times in (("malformed", 1), ("unknown-type", 2)):
            assert harness.metric("ignored_messages_total", peer="ingress", reason=reason) == times
        assert harness.metric("ignored_messages_total", peer="ingress", reason="out-of-place") >= 2
        assert harness.ingress.tunnel.closed is None


async def test_drain_finishes_running_requests_and_refuses_new_ones() -> None:
    async with running(MANUAL) as harness, ingress_to(harness.target) as idle:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        job.accept()
        draining = asyncio.create_task(harness.router.drain(TIMEOUT_S))
        assert idle.run is not None
        assert (await asyncio.wait_for(idle.run, TIMEOUT_S)).reason is CloseReason.SHUTDOWN
        late = await harness.ingress.submit()
        refusal = await late.end()
        assert isinstance(refusal, ErrorDelivery) and refusal.refused and "shutting down" in refusal.message
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await harness.stub.Generate(router_pb2.GenerateRequest(), timeout=TIMEOUT_S).read()
        assert status(caught) is grpc.StatusCode.UNAVAILABLE
        assert not draining.done()
        job.finish()
        await stream.completed(tokens=4)
        await asyncio.wait_for(draining, TIMEOUT_S)
        assert harness.ingress.run is not None
        assert (await asyncio.wait_for(harness.ingress.run, TIMEOUT_S)).reason is CloseReason.SHUTDOWN
        await until(lambda: harness.worker.tunnels[0].closed is not None, "the worker's tunnel")
        ends = {(tunnel.closed.reason, tunnel.closed.by_peer) for tunnel in harness.worker.tunnels if tunnel.closed}
        assert ends == {(CloseReason.SHUTDOWN, True)}


@pytest.mark.parametrize("grace_s", [0.0, 1.1], ids=["no time to close the tunnels", "time to close the tunnels"])
async def test_drain_closes_tunnels_after_the_grace_period(grace_s: float) -> None:
    async with running(MANUAL) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        job.accept()
        job.delta(count=1)
        await stream.until(tokens=1)
        await asyncio.wait_for(harness.router.drain(grace_s), TIMEOUT_S)
        assert harness.metric("requests_total", outcome="cancelled", task_step="none") == 1
        # A cancelled delivery would end the client's stream, which the ingress must resume instead.
        assert (await closed(stream)).reason is CloseReason.SHUTDOWN
        await asyncio.wait_for(job.ended.wait(), TIMEOUT_S)
