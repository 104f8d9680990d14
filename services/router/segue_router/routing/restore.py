"""The cost of restoring a prompt's KV cache to one worker from RAM, SSD, peers or the object store (S3).

Each of a chunk's objects is read from the cheapest tier that has it. A prefix can be restored if every full-attention
group has all its chunks, and every sliding-window group has the chunks inside its window. For example, with chunks of
256 and a window of 300 tokens:

    chunk ends at    256    512    768    1024
    full attention   RAM    RAM    SSD    S3
    window           -      RAM    SSD    S3
    can end here     no     no     yes    yes

A restore of 768 tokens reads three full-attention objects and the last two window objects.

Tiers compare by their distance from the device: RAM < SSD < PEER < OBJECT.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, cached_property, partial
from heapq import heappop, heappush, nsmallest

from segue.protocol.catalog_facts import ChunkEntry, Replica
from segue.protocol.common import Tier
from segue.protocol.restore_costs import remote_read_ms
from segue_router.routing.fleet import WorkerView
from segue_router.routing.match import Copies, PrefixMatch
from segue_router.routing.pick import rendezvous_hash

_MAX_PEERS = 3  # The peers that an offer names for each object.
# Two sources that are not real tiers:
_MISSING = Tier.NONE  # The worker cannot read the object from anywhere.
_BOTH_REMOTE = Tier.UNSPECIFIED  # It reads the object from a peer or the object store, whichever is free first.


@dataclass(slots=True)
class Restore:
    """One way to extend a worker's prefix from storage.

    Attributes:
        tokens: Length of the prefix after the restore.
        prefix_hash: Hash of its last chunk.
        tier: The farthest tier that is read.
        size: Bytes to read.
        load_ms: Time to bring them into host memory.
    """

    tokens: int
    prefix_hash: str
    tier: Tier
    size: int
    load_ms: float


def possible_restores(
    match: PrefixMatch, view: WorkerView, resident_tokens: int, peer_readers: int
) -> Iterator[Restore]:
    """Yield every prefix that the worker can restore on top of `resident_tokens` in its pages, shortest first.

    `peer_readers` is the number of workers that would share the peer's bandwidth, including this one.
    """
    if resident_tokens < match.prompt.stored_from or not match.stored:
        return  # Nothing is stored, or `match.stored` starts after the worker's prefix ends, which would leave a gap.
    costs = view.costs
    peer = costs.tier_cost(Tier.PEER, peer_readers)
    store = costs.tier_cost(Tier.OBJECT)
    cheaper_remote = next(tier for tier in costs.source_tiers if tier in (Tier.PEER, Tier.OBJECT))

    # Extend the prefix chunk by chunk, and keep a running total of the bytes to read from each tier. This runs for
    # every chunk on every shortlisted worker, so it uses plain tuples and calls few functions.
    bytes_by_tier: dict[Tier, int] = {}
    window_reads: list[tuple[int, Tier, int]] = []  # A heap of (prefix length that no longer needs it, tier, bytes).
    groups: list[Copies] = []
    reads: list[tuple[Tier, int, int]] = []  # The current chunk's (tier, bytes, window) for each layer group.
    for stored in match.stored[_chunks_up_to(match, resident_tokens) :]:
        chunk = stored.entry.chunk

        # Add this chunk's objects.
        if stored.copies is not groups:  # Chunks with equal copies share one list, and so have the same reads.
            groups = stored.copies
            reads = [(_cheapest_source(copies, view), copies.size, copies.group.window) for copies in groups]
        for tier, size, window in reads:
            if window:
                heappush(window_reads, (chunk.end + window, tier, size))
            elif tier is _MISSING:
                return  # Every longer prefix needs this full-attention object too.
            bytes_by_tier[tier] = bytes_by_tier.get(tier, 0) + size

        # Subtract the objects that have slid out of their window. In the module's example, the window object that ends
        # at 256 is needed by prefixes shorter than 256 + 300, so it is subtracted at 768.
        while window_reads and window_reads[0][0] <= chunk.end:
            _, tier, size = heappop(window_reads)
            bytes_by_tier[tier] -= size
            if not bytes_by_tier[tier]:
                del bytes_by_tier[tier]

        # A restore can end here if no object is missing and at least one token is left to compute.
        if not bytes_by_tier or _MISSING in bytes_by_tier or chunk.end >= match.prompt_tokens:
            continue

        # The times of the local tiers add up. Peers and the object store are read at once, so they are priced together.
        load_ms = 0.0
        total_size = peer_bytes = store_bytes = both_bytes = 0
        farthest = Tier.UNSPECIFIED  # Tiers are ordered from the nearest to the farthest.
        for tier, size in bytes_by_tier.items():
            total_size += size
            if tier is _BOTH_REMOTE:
                both_bytes = size
            elif tier is Tier.PEER:
                peer_bytes = size
            elif tier is Tier.OBJECT:
                store_bytes = size
            else:
                load_ms += costs.transfer_ms(tier, size)
            reported_tier = cheaper_remote if tier is _BOTH_REMOTE else tier
            if reported_tier > farthest:
                farthest = reported_tier
        if farthest >= Tier.PEER:
            load_ms += remote_read_ms(
                peer, store, peer_bytes=peer_bytes, store_bytes=store_bytes, both_bytes=both_bytes
            )
        yield Restore(chunk.end, chunk.hash, farthest, total_size, load_ms)


def _cheapest_source(copies: Copies, view: WorkerView) -> Tier:
    """Return the tier from which the worker would read one object, or else `_BOTH_REMOTE` or `_MISSING`."""
    in_ram = view.worker in copies.ram
    on_ssd = view.worker in copies.ssd
    available = {
        Tier.RAM: in_ram,
        Tier.SSD: on_ssd,
        Tier.PEER: len(copies.ram) + len(copies.ssd) > in_ram + on_ssd,  # There are more copies than the worker's own.
        Tier.OBJECT: copies.in_object_store,
    }
    tiers = [tier for tier in view.costs.source_tiers if available[tier]]  # Cheapest first.
    if not tiers:
        return _MISSING
    if tiers[0] >= Tier.PEER and Tier.PEER in tiers and Tier.OBJECT in tiers:
        return _BOTH_REMOTE  # The cheapest tier is remote, and the other remote tier has the object too.
    return tiers[0]


class OfferChains:
    """Builds the list of chunks that an offer tells its worker to restore, with the workers that have them."""

    def __init__(self, match: PrefixMatch) -> None:
        self._match = match
        # The replicas of each layer group, by the `id` of a list of copies. Consecutive chunks share such a list.
        self._peers: dict[int, list[list[Replica]]] = {}

    @cached_property
    def _hash_of_worker(self) -> Callable[[str], int]:
        """Built on first use, because most plans restore nothing."""
        return cache(partial(rendezvous_hash, self._match.request.request_id))

    def build(self, worker: str, resident_tokens: int, cached_tokens: int) -> tuple[ChunkEntry, ...]:
        """Return the entries that extend a prefix of `resident_tokens` to `cached_tokens`."""
        match = self._match
        entries = []
        groups: list[Copies] = []
        replicas: tuple[Replica, ...] = ()
        first = _chunks_up_to(match, resident_tokens)
        end = _chunks_up_to(match, cached_tokens)
        for stored in match.stored[first:end]:
            if stored.copies is not groups:
                groups = stored.copies
                replicas = tuple(self._replicas(stored.copies, worker))
            entries.append(ChunkEntry(stored.entry.chunk, replicas) if replicas else stored.entry)
        return tuple(entries)

    def _replicas(self, groups: list[Copies], worker: str) -> Iterator[Replica]:
        """Yield, for each layer group, the worker itself if it has a copy, and then a few of its peers."""
        if id(groups) not in self._peers:
            self._peers[id(groups)] = [self._choose_replicas(copies) for copies in groups]
        for copies, chosen in zip(groups, self._peers[id(groups)], strict=True):
            if worker in copies.ram or worker in copies.ssd:
                yield Replica(worker, copies.group.name)
            yield from [replica for replica in chosen if replica.worker != worker][:_MAX_PEERS]

    def _choose_replicas(self, copies: Copies) -> list[Replica]:
        """Prefer copies in RAM. The order differs between requests, which spreads the reads of a popular prefix."""
        chosen = nsmallest(
            _MAX_PEERS + 1,  # One of them may be the worker that gets the offer.
            {*copies.ram, *copies.ssd},
            key=lambda worker: (worker not in copies.ram, self._hash_of_worker(worker)),
        )
        return [Replica(worker, copies.group.name) for worker in chosen]


def _chunks_up_to(match: PrefixMatch, tokens: int) -> int:
    """Return the number of stored chunks that end at or before this position."""
    return bisect_right(match.stored, tokens, key=lambda stored: stored.entry.chunk.end)
