"""A hedged read returns the right bytes or a failure, and leaks no buffer, whatever its sources do."""

import asyncio
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from segue.chunks.cost import CostMeter, ReadCost
from segue.chunks.errors import AbortedError, MissingObjectError, UnreachableError
from segue.chunks.tiers.base import OwnedBuffer, TierKind
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.metrics import RestoreCounts
from segue_worker.kv_transfer.restore.hedged_read import FetchedObject, FetchFailure, HedgedRead, ReadPool
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, ReadCandidate
from tests.libs.chunks.samples import sample
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.support.faults import corrupt
from tests.services.worker.kv_transfer.support.harness import RESTORE, TIMEOUT_S

ENCODED, EXPECTED = sample(1)
DATA = ENCODED.to_bytes()
REQUEST = ObjectRequest(EXPECTED.metadata, EXPECTED.group, tuple(EXPECTED.tokens), EXPECTED.content)


class TrackedBuffer(OwnedBuffer):
    released = False

    def release(self) -> None:
        self.released = True


@dataclass(eq=False)
class FakeSource:
    """A source that ignores timeouts.

    After `delay_s`, a read is "good", "missing", "corrupt" or "failed". A "stalled" read lasts until it is cancelled.
    A "late" read also waits for its cancellation, but then delivers anyway.
    """

    kind: TierKind
    behaviour: str
    delay_s: float = 0.0
    reads: int = 0
    buffers: list[TrackedBuffer] = field(default_factory=list)
    meter: CostMeter = field(default_factory=lambda: CostMeter(ReadCost(1.0, 1e6)))

    def get(self, key, size, *, timeout_s, abort):
        self.reads += 1
        cancelled = abort.wait(2 * TIMEOUT_S if self.behaviour in ("stalled", "late") else self.delay_s)
        if cancelled and self.behaviour != "late":
            raise AbortedError("cancelled")
        if self.behaviour == "missing":
            raise MissingObjectError("missing", remedy="")
        if self.behaviour == "failed":
            raise UnreachableError("failed", remedy="")
        abort.add_received(len(DATA))
        buffer = TrackedBuffer(memoryview(corrupt(DATA) if self.behaviour == "corrupt" else DATA))
        self.buffers.append(buffer)
        return buffer

    def reject(self, key, error) -> None:
        pass


def make_pool(**overrides) -> ReadPool:
    return ReadPool(replace(RESTORE, min_hedge_delay_ms=5.0, **overrides), RestoreCounts())


def make_read(pool, sources) -> HedgedRead:
    return HedgedRead(pool, REQUEST, [ReadCandidate(source, EXPECTED) for source in sources])


async def read_and_close(pool, sources):
    """Run one read, check its bytes, close the pool, and check that everything was released."""
    result = await asyncio.wait_for(make_read(pool, sources).run(), TIMEOUT_S)
    if isinstance(result, FetchedObject):
        identical = result.verified.view.data == DATA
        assert identical and not result.verified.buffer.released
        result.verified.release()
    await pool.aclose()
    assert all(buffer.released for source in sources for buffer in source.buffers)
    assert pool.counts.hedging == 0
    return result


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    # Sources of one kind share a cooldown, so each kind appears at most once.
    script=st.dictionaries(
        st.sampled_from(TierKind),
        st.tuples(
            st.sampled_from(["good", "missing", "corrupt", "failed", "stalled"]), st.sampled_from([0.0, 0.004, 0.02])
        ),
    ),
    max_hedges=st.integers(0, 2),
)
def test_a_reachable_good_source_always_wins(script, max_hedges):
    sources = [FakeSource(kind, *steps) for kind, steps in script.items()]
    behaviours = [source.behaviour for source in sources]
    # Passing a stalled source takes one hedge.
    reachable = "good" in behaviours and behaviours[: behaviours.index("good")].count("stalled") <= max_hedges
    times_out = "stalled" in behaviours and not reachable
    pool = make_pool(max_hedges=max_hedges, fetch_timeout_s=0.01 if times_out else TIMEOUT_S)

    result = asyncio.run(read_and_close(pool, sources))

    if reachable:
        assert isinstance(result, FetchedObject)
    elif pool.counts.corrupt if times_out else "corrupt" in behaviours:
        assert result.reason is RestoreEnd.CORRUPT
    else:
        assert result.reason is (RestoreEnd.UNAVAILABLE if times_out or "failed" in behaviours else RestoreEnd.GONE)


@pytest.mark.parametrize(("behaviour", "wasted_buffers"), [("stalled", 0), ("late", 1)])
async def test_a_source_that_loses_to_a_hedge_is_cancelled_and_cools_down(behaviour, wasted_buffers):
    slow, fast = FakeSource(TierKind.PEER, behaviour), FakeSource(TierKind.OBJECT, "good")
    pool = make_pool(max_hedges=1)
    assert (await read_and_close(pool, [slow, fast])).kind is TierKind.OBJECT
    assert pool.counts == RestoreCounts(hedged=1)
    assert (slow.reads, len(slow.buffers)) == (1, wasted_buffers)
    assert pool.in_cooldown(slow) and not pool.in_cooldown(fast)


async def test_without_hedging_a_slow_source_is_awaited():
    slow, fast = FakeSource(TierKind.PEER, "good", delay_s=0.1), FakeSource(TierKind.OBJECT, "good")
    assert (await read_and_close(make_pool(max_hedges=0), [slow, fast])).kind is TierKind.PEER
    assert fast.reads == 0


async def test_reads_share_the_hedge_limit_and_end_when_cancelled():
    sources = [FakeSource(TierKind.PEER, "late"), FakeSource(TierKind.OBJECT, "stalled")]
    pool = make_pool(max_hedges=1)
    reads = [make_read(pool, sources) for _ in range(4)]
    results = asyncio.gather(*(read.run() for read in reads))
    await until(lambda: pool.counts.hedged)
    await asyncio.sleep(0.05)  # By now all four reads are due for a hedge.
    hedged = pool.counts.hedged
    for read in reads:
        read.cancel()
    assert all(isinstance(result, FetchFailure) for result in await asyncio.wait_for(results, TIMEOUT_S))
    await pool.aclose()
    assert (hedged, pool.counts.hedging) == (1, 0)
    assert [buffer.released for buffer in sources[0].buffers] == [True] * 4
