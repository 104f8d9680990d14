"""Loads and captures against a scripted host: where they point, how they overlap, and how they fail."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest

from segue.continuation.layout import STATE_WINDOW
from segue.continuation.object_format import PAGES_TENSOR, ObjectMetadata
from segue.continuation.objects import ObjectView, begin_object
from segue.supervision import handle_crashes
from segue_worker.engines.base import AdmissionError, CheckpointRange, ChunkLoad, RangeCompleted
from segue_worker.engines.vllm.connection import MAX_FAILED_COPIES, CopyError
from segue_worker.engines.vllm.host import protocol
from tests.services.worker.engines.driver import Driver, Run, prompt
from tests.services.worker.engines.vllm.scripted_host import PAGE, ScriptedHost, make_ready, scripted
from tests.services.worker.engines.vllm.test_engine import prefill
from tests.services.worker.harness import stored_chain


def plan(driver: Driver, tokens: int) -> tuple[Run, Sequence[ChunkLoad]]:
    chain = stored_chain(driver.info.model, prompt(tokens))
    run = driver.reserve(prompt(tokens + 1), chain=chain)
    return run, driver.engine.plan_load(run.assignment, chain)


def objects_of(driver: Driver, load: ChunkLoad) -> list[ObjectView]:
    chunk = load.entry.chunk
    objects = []
    for part in load.ranges:
        identity = driver.info.model.fingerprint, chunk.parent, chunk.hash, "ab" * 16, part.group
        metadata = ObjectMetadata(*identity, chunk.start, chunk.end)
        objects.append(begin_object(metadata, driver.info.layout.group(part.group), load.tokens, driver.allocate))
    return objects


def start_load(driver: Driver, run: Run, load: ChunkLoad) -> asyncio.Task[None]:
    return asyncio.create_task(driver.engine.load(run.assignment, load, objects_of(driver, load)))


async def prefilled_ranges(driver: Driver, host: ScriptedHost, tokens: int) -> list[CheckpointRange]:
    run, _ = await prefill(driver, host, prompt(tokens, seed=1))
    return [event.range for event in run.events_of(RangeCompleted)]


# A chunk has 8 pages. A window of 11 pages needs only the last 3 of the first chunk, and skips the other 5.
@pytest.mark.parametrize(("window", "skipped_pages"), [(3 * PAGE, 0), (11 * PAGE, 5), (STATE_WINDOW, 0)])
async def test_a_load_points_at_its_pages_within_each_object(window: int, skipped_pages: int) -> None:
    async with scripted(make_ready((None, window))) as (driver, host):
        run, loads = plan(driver, tokens=512)
        last = next(load for load in loads if len(load.ranges) == 2)
        full, partial = objects = objects_of(driver, last)
        full.array(PAGES_TENSOR)[0] = 1
        partial.array(PAGES_TENSOR)[skipped_pages] = 2
        loading = asyncio.create_task(driver.engine.load(run.assignment, last, objects))
        load = await host.take(protocol.Load)
        pages = [np.frombuffer(host.memory, np.uint8, 16 * PAGE, offset) for offset in load.offsets.values()]
        assert [set(page) for page in pages] == [{1}, {2}]
        await host.report(protocol.Copied(load.id, tuple(load.pages)))
        await loading


async def test_objects_that_the_ranks_could_not_copy_are_refused() -> None:
    async with scripted() as (driver, host):
        run, (first, second) = plan(driver, tokens=512)
        (stored,) = objects_of(driver, first)
        with pytest.raises(ValueError, match="ends at 256 lacks"):
            await driver.engine.load(run.assignment, second, [stored])
        with pytest.raises(ValueError, match="not in the memory from allocate_host_memory"):
            await driver.engine.load(run.assignment, first, [replace(stored, data=memoryview(bytes(stored.data)))])
        assert not host.commands


async def test_loads_and_captures_do_not_wait_for_each_others_answers() -> None:
    async with scripted(make_ready(blocks=200)) as (driver, host):
        calls = [
            asyncio.create_task(driver.capture(chunk)) for chunk in await prefilled_ranges(driver, host, tokens=1_024)
        ]
        run, loads = plan(driver, tokens=2_048)
        calls += [start_load(driver, run, load) for load in loads]
        copies = [await host.take(kind) for kind in [protocol.Capture] * 4 + [protocol.Load] * 8]
        await host.report(*(protocol.Copied(copy.id, tuple(copy.pages)) for copy in reversed(copies)))
        await asyncio.gather(*calls)
        assert driver.engine.finish_load(run.assignment, 2_048) == 2_048


async def test_loads_under_way_count_against_the_reserved_window() -> None:
    async with scripted(make_ready((None, 256))) as (driver, host):
        run, loads = plan(driver, tokens=512)
        abandoned = start_load(driver, run, loads[-1])
        first = await host.take(protocol.Load)
        (shorter,) = driver.engine.plan_load(run.assignment, [loads[0].entry])
        other = driver.reserve(prompt(21 * PAGE, seed=1), PAGE)
        with pytest.raises(AdmissionError):
            await start_load(driver, run, shorter)
        driver.engine.release(other.assignment)
        loading = start_load(driver, run, shorter)
        second = await host.take(protocol.Load)
        await host.report(protocol.Copied(first.id, ()), protocol.Copied(second.id, tuple(second.pages)))
        with pytest.raises(CopyError, match="no free blocks"):
            await abandoned
        await loading


async def test_a_failed_load_is_logged_and_raised_and_leaves_a_gap() -> None:
    async with scripted() as (driver, host):
        run, loads = plan(driver, tokens=512)
        calls = [start_load(driver, run, load) for load in loads]
        first, second = [await host.take(protocol.Load) for _ in calls]
        with patch("segue_worker.engines.vllm.connection.log") as log:
            await host.report(protocol.Copied(first.id, (), "Xid 79"), protocol.Copied(second.id, tuple(second.pages)))
        failed, loaded = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(failed, CopyError) and "Xid 79" in str(failed) and loaded is None
        assert log.error.call_args.kwargs == {"kind": "load", "error": "Xid 79"}
        assert driver.engine.finish_load(run.assignment, 512) == 0


async def test_captures_that_keep_failing_stop_the_worker_although_loads_succeed() -> None:
    crashes = []
    with handle_crashes(lambda _, error: crashes.append(str(error))):
        async with scripted() as (driver, host):
            (chunk,) = await prefilled_ranges(driver, host, tokens=256)
            run, (load,) = plan(driver, tokens=256)
            for error in ["Xid 79"] * (MAX_FAILED_COPIES - 1) + [""] + ["Xid 79"] * MAX_FAILED_COPIES:
                assert not crashes
                calls = start_load(driver, run, load), asyncio.create_task(driver.capture(chunk))
                loaded = await host.take(protocol.Load)
                captured = await host.take(protocol.Capture)
                groups = tuple(loaded.pages)
                await host.report(
                    protocol.Copied(loaded.id, groups), protocol.Copied(captured.id, () if error else groups, error)
                )
                _, result = await asyncio.gather(*calls, return_exceptions=True)
                assert isinstance(result, CopyError) == bool(error)
            assert crashes == [
                f"{MAX_FAILED_COPIES} captures of KV cache failed in a row; see the errors above, and check the device"
            ]


@pytest.mark.parametrize("ending", ["death", "aclose"])
async def test_a_copy_ends_only_when_the_ranks_are_gone(ending: str) -> None:
    stopping = asyncio.Event()
    stopped = asyncio.Event()

    async def stop() -> None:
        stopping.set()
        await stopped.wait()

    with handle_crashes(lambda *_: None):
        async with scripted() as (driver, host):
            host.stop = stop
            run, (load,) = plan(driver, tokens=256)
            loading = start_load(driver, run, load)
            await host.take(protocol.Load)
            closing = [asyncio.create_task(driver.engine.aclose())] if ending == "aclose" else []
            if ending == "death":
                host.die()
            await stopping.wait()
            for _ in range(20):  # More iterations of the event loop than an answer needs to reach the caller.
                await asyncio.sleep(0)
            ended_early = loading.done()
            stopped.set()
            await asyncio.gather(*closing)
            with pytest.raises(CopyError, match="has stopped"):
                await loading
    assert not ended_early
