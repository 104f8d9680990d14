"""The cost of restoring a prompt's KV cache to one worker from RAM, SSD, peers or the object store.

Chunks are stored per layer group, and each group is read from the cheapest tier that has it. Peers and the object
store are read together. A prefix can be restored if every full-attention group has all its chunks and every
sliding-window group has the chunks inside its window. Recurrent state is a window of one token, so only the last chunk
needs it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, partial
from heapq import heappop, heappush, nsmallest

from segue.protocol.catalog_facts import ChunkEntry, Replica
from segue.protocol.messages import Tier
from segue.protocol.restore_costs import remote_read_ms
from segue_router.routing.fleet import WorkerView
from segue_router.routing.match import Copies, PrefixMatch
from segue_router.routing.pick import rendezvous_hash

_MAX_PEERS = 3  # Named in an offer for each object.
_MISSING = Tier.NONE
_BOTH_REMOTE = Tier.UNSPECIFIED  # An object that is read from a peer or the object store, whichever is free.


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
    if resident_tokens < match.variant.stored_from or not match.stored:
        return
    costs = view.costs
    peer = costs.tier_cost(Tier.PEER, peer_readers)
    store = costs.tier_cost(Tier.OBJECT)
    cheaper_remote = next(tier for tier in costs.source_tiers if tier >= Tier.PEER)
    bytes_by_tier: dict[Tier, int] = {}
    windowed: list[tuple[int, Tier, int]] = []  # A heap of (prefix length that no longer needs the read, tier, bytes).
    groups: list[Copies] = []
    reads: list[tuple[Tier, int, int]] = []
    for stored in match.stored[_chunks_up_to(match, resident_tokens) :]:
        chunk = stored.entry.chunk
        if stored.copies is not groups:
            groups = stored.copies
            reads = [(_cheapest_source(copies, view), copies.size, copies.group.window) for copies in groups]
        for tier, size, window in reads:
            if window:
                heappush(windowed, (chunk.end + window, tier, size))
            elif tier is _MISSING:
                return
            bytes_by_tier[tier] = bytes_by_tier.get(tier, 0) + size
        while windowed and windowed[0][0] <= chunk.end:
            _, tier, size = heappop(windowed)
            bytes_by_tier[tier] -= size
            if not bytes_by_tier[tier]:
                del bytes_by_tier[tier]
        if bytes_by_tier and _MISSING not in bytes_by_tier and chunk.end < match.prompt_tokens:
            load_ms = 0.0
            total_size = peer_bytes = store_bytes = both_bytes = 0
            farthest = Tier.UNSPECIFIED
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
    in_ram = view.worker in copies.ram
    on_ssd = view.worker in copies.ssd
    available = {
        Tier.RAM: in_ram,
        Tier.SSD: on_ssd,
        Tier.PEER: len(copies.ram) + len(copies.ssd) > in_ram + on_ssd,
        Tier.OBJECT: copies.in_object_store,
    }
    tiers = [tier for tier in view.costs.source_tiers if available[tier]]
    if not tiers:
        return _MISSING
    if tiers[0] >= Tier.PEER and Tier.PEER in tiers and Tier.OBJECT in tiers:
        return _BOTH_REMOTE
    return tiers[0]


class OfferChains:
    """Builds the list of chunks that an offer tells its worker to restore, with the workers that hold them."""

    def __init__(self, match: PrefixMatch) -> None:
        self._match = match
        self._peers: dict[int, list[list[Replica]]] = {}  # For each layer group, by the identity of a list of copies.
        self._draw = cache(partial(rendezvous_hash, match.request.request_id))

    def build(self, worker: str, resident_tokens: int, cached_tokens: int) -> tuple[ChunkEntry, ...]:
        """Return the entries that extend a prefix of `resident_tokens` to `cached_tokens`."""
        match = self._match
        entries = []
        groups: list[Copies] = []
        replicas: tuple[Replica, ...] = ()
        for stored in match.stored[_chunks_up_to(match, resident_tokens) : _chunks_up_to(match, cached_tokens)]:
            if stored.copies is not groups:
                groups = stored.copies
                replicas = tuple(self._replicas(stored.copies, worker))
            entries.append(ChunkEntry(stored.entry.chunk, replicas) if replicas else stored.entry)
        return tuple(entries)

    def _replicas(self, groups: list[Copies], worker: str) -> Iterator[Replica]:
        """Yield, for each layer group, the worker itself if it is a holder, and then a few of its peers."""
        if id(groups) not in self._peers:
            self._peers[id(groups)] = [self._choose_holders(copies) for copies in groups]
        for copies, holders in zip(groups, self._peers[id(groups)], strict=True):
            if worker in copies.ram or worker in copies.ssd:
                yield Replica(worker, copies.group.name)
            yield from [holder for holder in holders if holder.worker != worker][:_MAX_PEERS]

    def _choose_holders(self, copies: Copies) -> list[Replica]:
        """Prefer holders in RAM. The order differs between requests, which spreads the reads of a popular prefix."""
        chosen = nsmallest(
            _MAX_PEERS + 1,
            {*copies.ram, *copies.ssd},
            key=lambda holder: (holder not in copies.ram, self._draw(holder)),
        )
        return [Replica(holder, copies.group.name) for holder in chosen]


def _chunks_up_to(match: PrefixMatch, tokens: int) -> int:
    """Return the number of stored chunks that end at or before this position."""
    return bisect_right(match.stored, tokens, key=lambda stored: stored.entry.chunk.end)
