"""Background responses, with another call or a crash before each storage request of a call."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest

from segue.contracts.v1.responses_pb2 import GetResponseRequest
from segue_catalog.errors import BackgroundConflictError, BackgroundLeaseLostError, UnknownResponseError
from segue_catalog.etcd.transaction import MAX_OPERATIONS
from tests.services.catalog.support.background import (
    FINISHED,
    OWNER,
    SPILL_MS,
    Calls,
    new_cluster,
    output,
    response_id,
    tokens,
)
from tests.services.catalog.support.memory_catalog import BeforeRequest, SimulatedCrash, crash

REFUSALS = (BackgroundConflictError, BackgroundLeaseLostError)


@dataclass
class Scene:
    """`holder` runs response 1, with two tokens in a spill and one in the journal, and response 2, with none."""

    calls: Calls
    holder: str
    others: list[str]

    @classmethod
    async def create(cls) -> Scene:
        calls = await new_cluster()
        scene = cls(calls, await calls.new_leaseholder(1, 2), [await calls.new_leaseholder() for _ in range(2)])
        await calls.sync(scene.holder, output(1, end=1))
        await calls.spill(scene.holder, output(1, end=2))
        await calls.sync(scene.holder, output(1, end=3))
        return scene

    async def settle(self) -> dict[str, set[int]]:
        """Let all leaseholders sync until nothing is left to claim, and return the responses of each."""
        held = {}
        for holder in [self.holder, *self.others] * 2:
            with suppress(BackgroundLeaseLostError):
                held[holder] = set(await self.calls.sync(holder, claims=2))
        return held


Action = Callable[[Scene, Calls], Awaitable[object]]


async def append(scene: Scene, calls: Calls) -> None:
    await calls.sync(scene.holder, output(1, end=4, start=3), output(2, end=4))


async def spill(scene: Scene, calls: Calls) -> None:
    await calls.spill(scene.holder, output(1, end=5, start=3))


async def claim(scene: Scene, calls: Calls, claimant: int = 0) -> None:
    await calls.release(scene.holder)
    await calls.sync(scene.others[claimant], claims=2)


async def rival_claim(scene: Scene, calls: Calls) -> None:
    await claim(scene, calls, claimant=1)
    await calls.spill(scene.others[1], output(1, end=6, start=3))


async def collect(scene: Scene, calls: Calls) -> None:
    await calls.catalog.collect(calls.hook)


async def finish(scene: Scene, calls: Calls) -> None:
    await calls.sync(scene.holder, output(1, end=4, start=3, ended=True))
    await calls.finish(scene.holder, 1)


async def delete(scene: Scene, calls: Calls) -> None:
    await calls.delete(1)


async def purge(scene: Scene, calls: Calls) -> None:
    await calls.catalog.purge(tenant=0, hook=calls.hook)


async def interleavings(first: Action, second: Action, crash_after: int = 0) -> AsyncIterator[Scene]:
    """Yield the outcomes of `second` running before each request of `first`, which may crash some requests later."""
    for number in itertools.count(1):
        scene = await Scene.create()

        async def interrupt(scene: Scene = scene) -> None:
            with suppress(*REFUSALS):
                await second(scene, scene.calls)

        race = BeforeRequest(number, interrupt)
        death = BeforeRequest(number + crash_after, crash)

        async def hook(race: BeforeRequest = race, death: BeforeRequest = death) -> None:
            await race()
            if crash_after:
                await death()

        with suppress(SimulatedCrash, *REFUSALS):
            await first(scene, scene.calls.hooked(hook))
        if not race.fired:
            assert number > 2, "the first action made hardly any requests"
            return
        yield scene


WRITES = (append, spill, claim)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("first", "second", "crash_after"),
    [*itertools.product(WRITES, (*WRITES, rival_claim, collect), (0, 1)), (collect, spill, 0), (collect, claim, 0)],
)
async def test_output_that_was_read_stays_and_has_one_leaseholder(
    first: Action, second: Action, crash_after: int
) -> None:
    seen = b""

    async def second_then_read(scene: Scene, calls: Calls) -> None:
        nonlocal seen
        with suppress(*REFUSALS):
            await second(scene, calls)
        seen = await calls.tokens(1)

    async for scene in interleavings(first, second_then_read, crash_after):
        calls = scene.calls
        now = await calls.tokens(1)
        # Either write may win. The output only grows, from the three stored tokens to at most six.
        assert tokens(1, end=6).startswith(now) and now.startswith(seen) and seen.startswith(tokens(1, end=3))
        assert sorted(number for held in (await scene.settle()).values() for number in held) == [1, 2]
        await calls.catalog.collect()
        assert await calls.tokens(1) == now and len(calls.keys("journals/")) == 1


async def test_a_sync_is_refused_if_the_lease_ends_before_its_commit() -> None:
    at_release = b""

    async def release(scene: Scene, calls: Calls) -> None:
        nonlocal at_release
        await calls.release(scene.holder)
        at_release = await calls.tokens(1)

    outcomes = set()
    async for scene in interleavings(spill, release):
        assert await scene.calls.tokens(1) == at_release and len(scene.calls.spills()) == 1
        outcomes.add(at_release)
    # The lease has ended both before and after the commit.
    assert outcomes == {tokens(1, end=3), tokens(1, end=5)}


@pytest.mark.parametrize("second", [spill, rival_claim])
@pytest.mark.parametrize("others", [0, MAX_OPERATIONS])
async def test_a_read_during_a_write_has_all_output_or_none(second: Action, others: int) -> None:
    async def read(scene: Scene, calls: Calls) -> None:
        reply = await calls.read(*range(10, 10 + others), 1)
        assert response_id(1) not in reply.ended_ids
        assert all(found.tokens.startswith(tokens(1, end=3)) for found in reply.outputs)

    assert [scene async for scene in interleavings(read, second)]


async def test_a_cancellation_survives_a_claim() -> None:
    async def cancel(scene: Scene, calls: Calls) -> None:
        await calls.cancel(1)
        await calls.cancel(2)

    for first, second in ((cancel, claim), (claim, cancel)):
        async for scene in interleavings(first, second):
            held = await scene.calls.sync(scene.others[0], claims=2)
            assert held[1].cancelled and held[2].cancelled


async def test_a_start_that_loses_its_lease_stores_nothing() -> None:
    refused = False

    async def start(scene: Scene, calls: Calls) -> None:
        nonlocal refused
        refused = True
        await calls.start(scene.holder, 3)
        refused = False

    async for scene in interleavings(start, claim):
        assert refused and not scene.calls.traces_of(3)
        await scene.calls.assert_bytes_are_counted()


async def test_a_start_succeeds_whenever_its_repeat_overtakes_it() -> None:
    for number in itertools.count(1):
        calls = await new_cluster()
        holder = await calls.new_leaseholder()
        repeat = BeforeRequest(number, partial(calls.start, holder, 1))
        await calls.hooked(repeat).start(holder, 1)
        if not repeat.fired:
            break
        assert set(await calls.sync(holder)) == {1}
        await calls.assert_bytes_are_counted()
    assert number > 3


async def test_a_start_that_crashed_at_any_point_can_be_repeated() -> None:
    for number in itertools.count(1):
        calls = await new_cluster()
        holder = await calls.new_leaseholder()
        hook = BeforeRequest(number, crash)
        with suppress(SimulatedCrash):
            await calls.hooked(hook).start(holder, 1)
        await calls.start(holder, 1)
        assert set(await calls.sync(holder)) == {1}
        await calls.catalog.collect()  # A crash may leave the count too high until then.
        await calls.assert_bytes_are_counted()
        if not hook.fired:
            break
    assert number > 3


async def test_a_delayed_start_does_not_overwrite_the_result_of_its_repeat() -> None:
    async def start_and_finish(calls: Calls, holder: str) -> None:
        await calls.start(holder, 1)
        await calls.finish(holder, 1)

    for number in itertools.count(1):
        calls = await new_cluster()
        holder = await calls.new_leaseholder()
        repeat = BeforeRequest(number, partial(start_and_finish, calls, holder))
        await calls.hooked(repeat).start(holder, 1)
        if not repeat.fired:
            break
        assert await calls.body(1) == FINISHED
        await calls.assert_bytes_are_counted()
    assert number > 3


async def test_of_two_starts_with_one_id_only_one_gets_the_response() -> None:
    async def start(scene: Scene, calls: Calls) -> None:
        is_second = calls is scene.calls  # The first action gets calls with a hook.
        await calls.start(scene.others[1 if is_second else 0], 3)

    async for scene in interleavings(start, start):
        assert sum(3 in held for held in (await scene.settle()).values()) == 1


@pytest.mark.parametrize("crash_after", [1, 2, 3])
async def test_the_next_leaseholder_completes_a_finish_that_crashed(crash_after: int) -> None:
    async for scene in interleavings(finish, claim, crash_after):
        calls = scene.calls
        claimant = scene.others[0]
        await calls.sync(claimant, output(1, end=4, start=3, ended=True))
        await calls.finish(claimant, 1)
        await scene.settle()
        await calls.catalog.collect()
        assert await calls.body(1) == FINISHED and len(calls.traces_of(1)) == 1
        await calls.assert_bytes_are_counted()


@pytest.mark.matrix
@pytest.mark.parametrize("removal", [delete, purge])
@pytest.mark.parametrize("write", [spill, claim, finish])
@pytest.mark.parametrize(("write_first", "crash_after"), [(True, 0), (True, 1), (True, 2), (False, 0)])
async def test_a_removed_response_leaves_no_trace(
    removal: Action, write: Action, write_first: bool, crash_after: int
) -> None:
    first, second = (write, removal) if write_first else (removal, write)
    async for scene in interleavings(first, second, crash_after):
        calls = scene.calls
        assert not any(1 in held for held in (await scene.settle()).values())
        if not crash_after:  # A crash can leave any object to the collection. Otherwise only spills can be left.
            assert not calls.traces_of(1) - calls.spills()
        await calls.catalog.collect()
        assert not calls.traces_of(1)
        await calls.assert_bytes_are_counted()


@pytest.mark.parametrize("removal", [delete, purge])
async def test_a_removed_response_that_a_crash_has_stored_again_is_never_served(removal: Action) -> None:
    stored_again = 0
    async for scene in interleavings(finish, removal, crash_after=1):
        calls = scene.calls
        etcd = scene.calls.catalog.etcd
        if not calls.keys("responses/") & calls.traces_of(1) - calls.spills():
            continue
        stored_again += 1
        etcd.expire_leases()  # No collection runs for hours.
        for head_only in (False, True):
            with pytest.raises(UnknownResponseError):
                await calls.process.responses.get(
                    GetResponseRequest(owner=OWNER, id=response_id(1), head_only=head_only)
                )
        await calls.catalog.collect()
        assert not calls.keys("responses/") & calls.traces_of(1)
        etcd.expire_leases()
        assert not any(response_id(1).encode() in key for key in etcd.keys)
    assert stored_again


@pytest.mark.parametrize("removal", [delete, purge])
async def test_a_stalled_finish_does_not_restore_what_the_next_leaseholder_finished(removal: Action) -> None:
    async def finish_and_remove(scene: Scene, calls: Calls) -> None:
        await claim(scene, calls)
        await calls.sync(scene.others[0], output(1, end=4, start=3, ended=True))
        await calls.finish(scene.others[0], 1)
        await removal(scene, calls)

    async for scene in interleavings(finish, finish_and_remove):
        assert not scene.calls.keys("responses/") & scene.calls.traces_of(1)


@pytest.mark.matrix
@pytest.mark.parametrize("seed", range(6))
async def test_random_interleavings_and_crashes_never_change_output(seed: int) -> None:
    """Each leaseholder generates different tokens, as workers can in bf16, and has two overlapping syncs."""
    rng = random.Random(seed)
    steady = await new_cluster()
    numbers = range(4)
    seen = dict.fromkeys(numbers, b"")
    writers = set()

    async def disturb() -> None:
        for _ in range(rng.choice([0, 1, 1, 2, 30])):
            await asyncio.sleep(0)
        if rng.random() < 0.02:
            raise SimulatedCrash

    async def check(calls: Calls) -> None:
        before = dict(seen)
        reply = await calls.read(*numbers)
        assert not reply.ended_ids
        for found in reply.outputs:
            number = int(found.id[-1])
            shorter, seen[number] = sorted((seen[number], found.tokens), key=len)
            assert found.tokens.startswith(before[number]) and seen[number].startswith(shorter)

    async def write(holder: str) -> None:
        held: list[int] = []
        for _ in range(6):
            outputs = [output(number, end=0) for number in held]
            for number, new in zip(held, outputs, strict=True):
                new.start = len(seen[number]) // 4
                new.tokens = holder[:4].encode() * 2
            steady.catalog.now_ms += SPILL_MS // 3
            with suppress(SimulatedCrash, *REFUSALS):
                held = list(await disturbed.sync(holder, *outputs, claims=2))
                writers.update([holder] if outputs else [])
            await check(steady)

    async def meddle(victim: str) -> None:
        with suppress(SimulatedCrash):
            await check(disturbed)
        await steady.catalog.collect(lambda: asyncio.sleep(0))
        await steady.release(victim)
        with suppress(SimulatedCrash):
            await check(disturbed)

    disturbed = steady.hooked(disturb)
    holders = [await steady.new_leaseholder(*numbers)]
    for _ in range(4):
        holders += [await steady.new_leaseholder() for _ in range(3 - len(holders))]
        await asyncio.gather(*map(write, holders * 2), meddle(holders.pop(0)))
    await check(steady)
    assert [await steady.tokens(number) for number in numbers] == list(seen.values())
    assert len(writers) > 1 and steady.spills()
