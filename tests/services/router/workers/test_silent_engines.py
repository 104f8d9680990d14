"""Requests leave a worker whose remote server is silent, but only once and only if another server responds."""

from __future__ import annotations

import math
from dataclasses import replace

from tests.services.router.support.fake_worker import MANUAL, Job, ScriptedWorker
from tests.services.router.support.harness import Harness, Stream, request, running
from tests.support.polling import until


async def report_silence(harness: Harness, worker: ScriptedWorker, share_of_expiry: float) -> None:
    monitor = harness.router.monitor
    silence_ms = math.ceil(share_of_expiry * monitor.tracker.config.expiry_ms)
    worker.heartbeat = replace(worker.heartbeat, engine_silence_ms=silence_ms)
    worker.send_heartbeat()
    await until(lambda: monitor.fleet.view(worker.name).heartbeat.engine_silence_ms == silence_ms)


async def in_prefill_on_first_worker(harness: Harness) -> tuple[Stream, Job]:
    stream = await harness.ingress.submit(request(preferred_worker=harness.worker.name))
    job = await harness.worker.next()
    job.accept()
    return stream, job


async def test_a_short_silence_moves_streams_and_new_requests_but_no_prefill() -> None:
    async with running(MANUAL, Job.run) as harness:
        silent, other = harness.workers
        prefilling, prefill = await in_prefill_on_first_worker(harness)
        streaming, job = await in_prefill_on_first_worker(harness)
        job.delta()
        await streaming.until(tokens=1)

        await report_silence(harness, silent, share_of_expiry=0.25)
        assert (await streaming.completed(tokens=4)).served.workers == (silent.name, other.name)
        assert other.jobs[0].offer.request.prefetch
        new = await harness.ingress.submit(request(preferred_worker=silent.name))
        assert (await new.completed(tokens=4)).served.workers == (other.name,)
        prefill.finish()
        assert (await prefilling.completed(tokens=4)).served.attempts == 1


async def test_a_long_silence_moves_a_prefill_once_and_is_no_failure() -> None:
    async with running(MANUAL, MANUAL, config={"max_attempts": 1}) as harness:
        first, second = harness.workers
        stream, job = await in_prefill_on_first_worker(harness)
        await report_silence(harness, first, share_of_expiry=0.75)
        moved = await second.next()
        moved.accept()
        await until(job.cancelled.is_set)
        assert not moved.offer.suspect

        await report_silence(harness, first, share_of_expiry=0)
        await report_silence(harness, second, share_of_expiry=2)
        moved.finish()
        assert (await stream.completed(tokens=4)).served.attempts == 2


async def test_requests_stay_on_the_only_server() -> None:
    async with running(MANUAL) as harness:
        stream, job = await in_prefill_on_first_worker(harness)
        await report_silence(harness, harness.worker, share_of_expiry=2)
        job.finish()
        assert (await stream.completed(tokens=4)).served.attempts == 1
