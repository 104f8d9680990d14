"""Prefix matching: find where the KV cache of one prompt already exists.

A prompt is hashed into a chain of chunks, whose length depends on the model. Each hash covers all tokens before it, so
equal hashes mean equal prefixes. The prefix index supplies the matches in GPU pages and running prefills, and the tier
index those in RAM and on SSD. The catalog's entries add the object store; the other tiers do not depend on them.

A model with sparse layer groups can continue only where their windows were kept. Its other matches show how much of the
prompt is shared with earlier requests, and so where a window is worth storing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import zip_longest
from typing import NamedTuple

from segue.continuation import chain as chains
from segue.continuation.chunking import Chunking
from segue.continuation.layout import restorable_chunks
from segue.protocol.catalog_facts import Chunk, ChunkEntry, LayerGroup, Model
from segue.protocol.messages import GenerationRequest, Tier
from segue_router.routing.fleet import Fleet
from segue_router.routing.prefix_index import PrefixIndex
from segue_router.routing.tier_index import TierIndex

_NO_TENANT_SALT = "0" * 64
_MAX_TAIL_SEARCHES = 4  # Chunk-level matches that are extended page by page; each costs up to 15 hashes.
_MAX_INFLIGHT_MATCHES = 4  # The longest in-flight prefixes that are considered per worker.


@dataclass(frozen=True, slots=True)
class Variant:
    """A prompt hashed for one variant of a served model. Variants differ in fingerprint and share no KV cache.

    Attributes:
        model: The variant.
        chain: The hash chain over all input tokens but the last, which is always computed.
        entries: The catalog's entries for the leading chunks of the chain.
        tail: The catalog's entry for a partial chunk directly after `entries`.
        stored_from: The start of a chunk. Before it, only device pages are matched, and `entries` must be empty.
    """

    model: Model
    chain: chains.Chain
    entries: tuple[ChunkEntry, ...] = ()
    tail: ChunkEntry | None = None
    stored_from: int = 0


def make_variant(model: Model, request: GenerationRequest) -> Variant:
    """Hash a request's prompt for one model variant.

    Raises:
        IdentityError: If the tenant salt or the fingerprint is malformed.
    """
    chunking = model.chunking
    root = chains.root(model.fingerprint, request.tenant_salt or _NO_TENANT_SALT, chunking)
    return Variant(model, chains.plan(root, request.tokens[: request.processed], chunking))


class Prefix(NamedTuple):
    """The first `tokens` tokens of the prompt. For a running prefill, `ready_ms` is when it should get that far."""

    tokens: int
    hash: str
    ready_ms: float = 0.0


NO_PREFIX = Prefix(0, "")


@dataclass(slots=True)
class Copies:
    """Where one layer group of one chunk is stored. `size` is in bytes; `ram` and `ssd` hold worker ids."""

    group: LayerGroup
    size: int
    ram: Collection[str]
    ssd: Collection[str]
    in_object_store: bool


@dataclass(slots=True)
class StoredChunk:
    """One chunk of the prompt, with the copies of each layer group. Neighbours with equal copies share one list."""

    entry: ChunkEntry
    copies: list[Copies]

    def has(self, group: str) -> bool:
        """Return whether any tier has the object of this layer group."""
        return any(part.ram or part.ssd or part.in_object_store for part in self.copies if part.group.name == group)


class PrefixMatch:
    """A request together with all cached copies of its prompt; the input to the filters and to scoring.

    Attributes:
        prompt_tokens: Length of the input.
        first_step: The output tokens that a worker reserves with the input.
        stored: The prompt's chunks, up to the last one that has a copy outside GPU pages and whole sparse windows.
        gpu: Each worker's longest prefix in device pages.
        inflight: Each worker's longest prefixes in running prefills, longest first. Empty with sparse groups.
        local_tokens: The end of each worker's last chunk or page in its own GPU, RAM or SSD.
        shared_tokens: For a model with sparse groups, the longest prefix that any worker has computed or is
            computing, whether or not it can be reused. Otherwise 0.
        claimable: Workers that count as having room, because they may preempt other answers or save room.
        suspended: Suspended workers that this request may not probe.
        failed: Workers that have failed this request.
        draining_holders: Draining workers that may still take the request. The planner sets this.
    """

    def __init__(
        self,
        request: GenerationRequest,
        variant: Variant,
        fleet: Fleet,
        claimable: Collection[str] = (),
        suspended: Collection[str] = (),
    ) -> None:
        self.request = request
        self.claimable = claimable
        self.suspended = suspended
        self.failed = fleet.suspensions.failed_workers(request)
        self.draining_holders: Collection[str] = ()
        self.variant = variant
        self.fingerprint = variant.model.fingerprint
        self.prompt_tokens = len(request.tokens)
        self.first_step = request.first_step()
        groups = variant.model.groups
        sparse = variant.model.sparse_groups
        self._bytes_per_token = sum(group.bytes_per_token for group in groups if group.name not in sparse)
        self._window_bytes = sum(group.stored_bytes(group.window) for group in groups if group.name in sparse)
        self.stored = _stored_chunks(request, variant, fleet.held)
        self.gpu: dict[str, Prefix] = {}
        self.inflight: dict[str, list[Prefix]] = {}
        self.local_tokens: dict[str, int] = {}
        self._match_device_pages(fleet.index)
        self.shared_tokens = 0
        if sparse:
            on_devices = [*map(self.gpu_tokens, self.gpu), *map(self.inflight_tokens, self.inflight)]
            self.shared_tokens = max([self.stored_tokens, *on_devices])
            self.inflight.clear()  # A running prefill leaves windows at few positions, and does not report which.
            del self.stored[restorable_chunks(sparse, len(self.stored), lambda at, name: self.stored[at].has(name)) :]
        for worker in fleet.stale_workers(request.request_id):
            self.gpu.pop(worker, None)
            self.inflight.pop(worker, None)
        for stored, following in zip_longest(self.stored, self.stored[1:]):
            if following is not None and following.copies is stored.copies:
                continue
            for copies in stored.copies:
                if copies.group.name in sparse or not sparse:
                    self.local_tokens.update(dict.fromkeys([*copies.ram, *copies.ssd], stored.entry.chunk.end))
        for worker, prefix in self.gpu.items():
            self.local_tokens[worker] = max(prefix.tokens, self.local_tokens.get(worker, 0))

    @property
    def stored_tokens(self) -> int:
        """The end of the last stored chunk."""
        return self.stored[-1].entry.chunk.end if self.stored else 0

    @property
    def only_holder(self) -> str:
        """The worker that has the last stored chunk in RAM or on SSD if exactly one does, such as a draining one."""
        groups = self.stored[-1].copies if self.stored else []
        holders = {worker for copies in groups for worker in (*copies.ram, *copies.ssd)}
        return holders.pop() if len(holders) == 1 else ""

    def restore_bytes(self, tokens: int) -> int:
        """Estimate the bytes that restoring this many tokens reads. Only sparse groups count as windows."""
        return tokens * self._bytes_per_token + self._window_bytes

    def gpu_tokens(self, worker: str) -> int:
        """Return the length of the worker's longest prefix in device pages."""
        return self.gpu.get(worker, NO_PREFIX).tokens

    def inflight_tokens(self, worker: str) -> int:
        """Return the length of the longest prefix that the worker is prefilling."""
        return self.inflight[worker][0].tokens if worker in self.inflight else 0

    def _match_device_pages(self, index: PrefixIndex) -> None:
        chain = self.variant.chain
        previous: Collection[str] = ()
        for chunk in reversed(chain.chunks):
            holders = index.in_gpu(chunk.hash)
            if holders != previous:
                previous = holders
                self.gpu = dict.fromkeys(holders, Prefix(chunk.end, chunk.hash)) | self.gpu
            for worker, ready_ms in index.arrivals(chunk.hash).items():
                prefixes = self.inflight.setdefault(worker, [])
                if len(prefixes) < _MAX_INFLIGHT_MATCHES:
                    prefixes.append(Prefix(chunk.end, chunk.hash, ready_ms))
        # A match may continue for some pages into the next chunk. Running prefills report only whole chunks.
        longest = sorted(set(self.gpu.values()), reverse=True)[:_MAX_TAIL_SEARCHES]
        for parent in dict.fromkeys([Prefix(chain.full_end, chain.head), *longest, Prefix(0, chain.base)]):
            for prefix in page_prefixes(self.request, parent, chain.chunking, index):
                for worker in index.in_gpu(prefix.hash):
                    if self.gpu.get(worker, NO_PREFIX) < prefix:
                        self.gpu[worker] = prefix


def page_prefixes(
    request: GenerationRequest, parent: Prefix, chunking: Chunking, index: PrefixIndex
) -> Iterator[Prefix]:
    """Yield the prefixes that end inside the chunk after `parent`, at lengths that some worker advertises."""
    start = parent.tokens
    limit = min(request.processed, start + chunking.chunk_tokens - 1)
    for end in reversed(range(start + chunking.tail_tokens, limit + 1, chunking.tail_tokens)):
        if end in index.ends:
            yield Prefix(end, chains.node_hash(parent.hash, request.tokens[start:end], chunking))


def _stored_chunks(request: GenerationRequest, variant: Variant, index: TierIndex) -> list[StoredChunk]:
    """Return the prompt's chunks up to the last one that the catalog or a worker has, and the longest tail after it."""
    chunks = variant.chain.chunks[variant.stored_from // variant.chain.chunking.chunk_tokens :]
    entries = list(variant.entries[: len(chunks)])
    shelves = [index.find(chunk.hash) for chunk in chunks]
    while len(shelves) > len(entries) and not shelves[-1]:
        shelves.pop()
    entries += map(_unlisted_entry, chunks[len(entries) : len(shelves)])
    tail = _longest_tail(request, variant, entries[-1].chunk if entries else None, index)
    if tail:
        entries.append(tail)
        shelves.append(index.find(tail.chunk.hash))

    stored: list[StoredChunk] = []
    previous = None
    holders = index.holders(())
    for entry, found in zip(entries, shelves, strict=True):
        if found != previous:
            previous = found
            holders = index.holders(found)
        copies = [_copies(entry.chunk, group, holders) for group in variant.model.groups]
        if stored and stored[-1].copies == copies:
            copies = stored[-1].copies
        stored.append(StoredChunk(entry, copies))
    return stored


def _longest_tail(
    request: GenerationRequest, variant: Variant, parent: Chunk | None, index: TierIndex
) -> ChunkEntry | None:
    """Return the longest tail after `parent`, or else at `stored_from`, that the catalog or a worker has."""
    start = parent.end if parent else variant.stored_from
    parent_hash = parent.hash if parent else variant.chain.hash_at(start)
    listed = variant.tail if variant.tail is not None and variant.tail.chunk.start == start else None
    chunking = variant.chain.chunking
    if index and start % chunking.chunk_tokens == 0:
        tokens = request.tokens[start : min(request.processed, start + chunking.chunk_tokens)]
        for tail in reversed(chains.tails_after(parent_hash, tokens, start, chunking)):
            if listed is not None and listed.chunk.end >= tail.end:
                break
            if index.find(tail.hash):
                return _unlisted_entry(tail)
    return listed


def _unlisted_entry(node: chains.Node) -> ChunkEntry:
    return ChunkEntry(Chunk(node.hash, node.parent, node.start, node.end, tail=node.is_tail))


def _copies(chunk: Chunk, group: LayerGroup, holders: Mapping[tuple[Tier, str], Collection[str]]) -> Copies:
    object_sizes = {receipt.group: receipt.size for receipt in chunk.receipts}
    size = object_sizes.get(group.name) or group.stored_bytes(chunk.end - chunk.start)
    ram = holders.get((Tier.RAM, group.name), ())
    ssd = holders.get((Tier.SSD, group.name), ())
    return Copies(group, size, ram, ssd, group.name in object_sizes)
