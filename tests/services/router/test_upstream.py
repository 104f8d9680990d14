"""The ingress's side: cancels, lost and slow ingresses, resubmissions, a router that leaves in order."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from libs.contracts.segue.v1 import router_pb2
from libs.controller.protocol import (
    CancelledDelivery,
    CancelRequest,
    ErrorDelivery,
    Served,
    StatusCode,
    UnknownMessage,
)
from libs.tunnel import Closed, CloseReason, RouteClosedError
from tests.services.router.fake_catalog import FINGERPRINT
from tests.services.router.fake_worker import LIMIT_S, TIMINGS, Job
from tests.services.router.harness import Stream, eventually, ingress_to, request, running, slow_ingress, status


async def closed(stream: Stream) -> Closed:
    """How the stream's route ended; nothing came on it."""
    with pytest.raises(RouteClosedError) as caught:
        await stream.route.receive(LIMIT_S)
    found: Closed = caught.value.closed
    return found


async def test_a_cancel_reaches_the_worker_and_is_answered_once() -> None:
    async with running(None) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        job.accept()
        job.delta(2)
        await stream.until(2)
        stream.cancel()
        end = await stream.end()
        assert isinstance(end, CancelledDelivery)
        assert (end.usage.prompt_tokens, end.usage.generated_tokens) == (8, 2)
        served = end.served
        assert (served.worker, served.workers, served.epoch, served.attempts) == ("w0", ("w0",), 1, 1)
        assert served.timings == TIMINGS
        await asyncio.wait_for(job.cancelled.wait(), LIMIT_S)
        job.result()
        await harness.at_rest()
        assert harness.metric("requests_total", outcome="cancelled") == 1


async def test_a_closed_route_and_a_lost_ingress_cancel_what_they_asked_for() -> None:
    async with running(None) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        stream.route.close(CloseReason.CANCELLED)
        await asyncio.wait_for(job.cancelled.wait(), LIMIT_S)
        job.route.close(CloseReason.DONE)
        async with ingress_to(harness.target) as other:
            await other.submit()
            await other.submit()
            jobs = [await harness.worker.next(), await harness.worker.next()]
        for one in jobs:
            await asyncio.wait_for(one.cancelled.wait(), LIMIT_S)
            one.route.close(CloseReason.DONE)


async def test_a_cancel_while_waiting_for_a_plan_or_for_capacity() -> None:
    async with running() as harness:
        stream = await harness.ingress.submit()
        await eventually(lambda: harness.router.interpreter.machine.waiting == 1, "waiting")
        stream.cancel()
        assert isinstance(await stream.end(), CancelledDelivery)
        at_once = await harness.ingress.submit()
        at_once.cancel()
        assert isinstance(await at_once.end(), CancelledDelivery)


async def test_a_consumer_that_does_not_read_loses_its_own_route_only() -> None:
    async with running(None) as harness, ingress_to(harness.target, slow_ingress()) as slow:
        stuck = await slow.submit(request(8, 500))
        job = await harness.worker.next()
        job.accept()
        other = await slow.submit(request(8, 40))
        fine = await harness.worker.next()
        fine.accept()
        for number in range(40):
            job.delta()
            fine.delta()
            await other.until(number + 1)
        await asyncio.wait_for(job.cancelled.wait(), LIMIT_S)
        assert stuck.route.closed is not None and stuck.route.closed.reason is CloseReason.RESOURCE_EXHAUSTED
        job.route.close(CloseReason.DONE)
        fine.result()
        await other.completed(40)
        await harness.at_rest()
        assert slow.tunnel.closed is None
        assert harness.metric("attach_slow_total") == 1


async def test_a_resubmission_goes_on_from_what_was_delivered() -> None:
    async with running(Job.run) as harness:
        asked = request(8, 3, tokens=(*range(1, 9), 100, 101), output_start=8)
        stream = await harness.ingress.submit(asked, delivered=2)
        await stream.completed(3)
        assert harness.worker.jobs[0].offer.request.output_start == 8
        assert harness.metric("resumes_total") == 0


async def test_a_resubmission_goes_on_with_its_variant_alone() -> None:
    async with running(Job.run) as harness:
        asked = request(8, 3, tokens=(*range(1, 9), 100, 101), output_start=8)
        other = await harness.ingress.submit(asked, delivered=2, fingerprint="cd" * 32)
        await eventually(
            lambda: harness.router.interpreter.machine.waiting == 1, "waiting for a variant that is not here"
        )
        again = request(8, 3, tokens=asked.tokens, output_start=8)
        await (await harness.ingress.submit(again, delivered=2, fingerprint=FINGERPRINT)).completed(3)
        assert [job.offer.assignment.request_id for job in harness.worker.jobs] == [again.request_id]
        other.cancel()
        end = await other.end()
        assert isinstance(end, CancelledDelivery) and end.served == Served()


async def test_the_same_id_over_another_tunnel_takes_over() -> None:
    """A link that is broken at the ingress's end only: the router must not keep the old one's word for it."""
    async with running(None) as harness, ingress_to(harness.target) as again:
        asked = request(8, 4)
        old = await harness.ingress.submit(asked)
        first = await harness.worker.next()
        first.accept()
        first.delta(1)
        await old.until(1)
        resumed = request(8, 3, request_id=asked.request_id, tokens=(*range(1, 9), 100), output_start=8)
        new = await again.submit(resumed, delivered=1)
        assert isinstance(await old.end(), CancelledDelivery)
        await asyncio.wait_for(first.cancelled.wait(), LIMIT_S)
        first.route.close(CloseReason.DONE)
        (await harness.worker.next()).run()
        await new.completed(3)


async def test_a_duplicate_on_the_same_tunnel_or_of_another_tenant_is_refused_and_harms_nobody() -> None:
    async with running(None) as harness, ingress_to(harness.target) as other:
        asked = request()
        stream = await harness.ingress.submit(asked)
        job = await harness.worker.next()
        foreign = request(request_id=asked.request_id, tenant="somebody else")
        for copy in (await harness.ingress.submit(asked), await other.submit(foreign)):
            end = await copy.end()
            assert isinstance(end, ErrorDelivery) and end.code is StatusCode.ALREADY_EXISTS
        job.run()
        await stream.completed(4)


async def test_what_is_no_submission_is_refused_and_counted() -> None:
    async with running(Job.run) as harness:
        tunnel, codec = harness.ingress.tunnel, harness.ingress.codec
        future = UnknownMessage(b"\xfa\x01\x02hi")  # field 31, of a version to come
        for payload in (b"\xff\xff", codec.encode(CancelRequest("x")), codec.encode(future)):
            route = await tunnel.open(payload)
            assert (await closed(Stream("", route, codec))).reason is CloseReason.PROTOCOL
        stream = await harness.ingress.submit()
        stream.route.try_send(codec.encode(future))
        await stream.completed(4)
        for reason, times in (("malformed", 1), ("unknown-type", 2)):
            assert harness.metric("wire_total", peer="ingress", reason=reason) == times
        assert harness.metric("wire_total", peer="ingress", reason="out-of-place") >= 2
        assert harness.ingress.tunnel.closed is None


async def test_at_the_end_running_requests_finish_and_new_ones_go_elsewhere() -> None:
    async with running(None) as harness, ingress_to(harness.target) as idle:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        job.accept()
        draining = asyncio.create_task(harness.router.drain(LIMIT_S))
        assert idle.run is not None
        assert (await asyncio.wait_for(idle.run, LIMIT_S)).reason is CloseReason.SHUTDOWN
        late = await harness.ingress.submit()
        assert (await closed(late)).reason is CloseReason.SHUTDOWN
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await harness.stub.Generate(router_pb2.GenerateRequest(), timeout=LIMIT_S).read()
        assert status(caught) is grpc.StatusCode.UNAVAILABLE
        assert not draining.done()
        job.finish()
        await stream.completed(4)
        await asyncio.wait_for(draining, LIMIT_S)
        assert harness.ingress.run is not None
        assert (await asyncio.wait_for(harness.ingress.run, LIMIT_S)).reason is CloseReason.SHUTDOWN
        await eventually(lambda: harness.worker.tunnels[0].closed is not None, "the worker's tunnel")
        ends = {(tunnel.closed.reason, tunnel.closed.by_peer) for tunnel in harness.worker.tunnels if tunnel.closed}
        assert ends == {(CloseReason.SHUTDOWN, True)}


async def test_past_the_grace_what_runs_is_handed_back() -> None:
    async with running(None) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        job.accept()
        job.delta(1)
        await stream.until(1)
        await asyncio.wait_for(harness.router.drain(1.1), LIMIT_S)
        assert (await closed(stream)).reason is CloseReason.SHUTDOWN
        await asyncio.wait_for(job.ended.wait(), LIMIT_S)
