"""The interpreter's offer timers and its handling of state machine crashes."""

from __future__ import annotations

import asyncio
import time

import pytest

from segue_router.controller.effects import TimerKind
from segue_router.controller.events import Planned
from segue_router.routing.plan import Plan
from tests.services.router.support.fake_worker import MANUAL, TIMEOUT_S
from tests.services.router.support.harness import request, running
from tests.support.polling import until


async def test_unanswered_offer_times_out() -> None:
    async with running(MANUAL, offer_timeout_ms=50) as harness:
        stream = await harness.ingress.submit()
        await until(lambda: harness.router.machine.waiting == 1, "queued after the timeout")
        stream.cancel()
        await stream.end()
        assert harness.metric("attempts_total", outcome="timed-out") >= 1
        for job in harness.worker.jobs:
            job.route.close()


async def test_accepting_an_offer_cancels_its_timer() -> None:
    async with running(MANUAL) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        job.accept()
        job.delta()
        await stream.until(tokens=1)
        other = await harness.ingress.submit(request(priority=-1))
        unanswered = await harness.worker.next()
        harness.expire_offer()  # This fails if the accepted offer still has a timer.
        await asyncio.wait_for(unanswered.cancelled.wait(), TIMEOUT_S)
        unanswered.route.close()
        await until(lambda: harness.router.machine.waiting == 1, "queued until the next heartbeat")
        harness.worker.send_heartbeat()
        (await harness.worker.next()).run()
        await other.completed(tokens=4)
        job.finish()
        assert (await stream.completed(tokens=4)).served.attempts == 1
        assert harness.metric("attempts_total", outcome="timed-out") == 1


async def test_a_busy_router_reads_the_reply_before_the_offer_times_out() -> None:
    async with running(MANUAL) as harness:
        stream = await harness.ingress.submit()
        job = await harness.worker.next()
        interpreter = harness.router.interpreter
        (timer,) = (timer for timer in interpreter._timers if timer.kind is TimerKind.OFFER)
        interpreter._set_timer(timer, 0.1)
        job.run()
        while timer in interpreter._timers:  # The worker shares this loop, so it is never slower than the router.
            time.sleep(0.05)  # noqa: ASYNC251
            await asyncio.sleep(0)
        assert (await stream.completed(tokens=4)).served.attempts == 1
        assert harness.metric("attempts_total", outcome="timed-out") == 0


async def test_state_machine_crash_stops_the_service() -> None:
    async with running(MANUAL, check_idle=False) as harness:
        stream = await harness.ingress.submit()
        await harness.worker.next()
        state = harness.router.machine._requests[stream.request_id]
        with pytest.raises(AssertionError):  # A plan is illegal while an offer is outstanding.
            harness.router.interpreter.feed(Planned(stream.request_id, state.plan_id, Plan()))
        assert harness.service._failure is not None
