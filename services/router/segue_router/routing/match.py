"""Prefix matching: find where the KV cache of one prompt already exists. This is the planner's first step.

`match_prefix` looks the prompt's chunk hashes up in three places:

- `Fleet.prefix_index`, for the workers' device pages and running prefills;
- `Fleet.tier_index`, for the workers' RAM and SSDs;
- the catalog's entries, which the caller has put in the `HashedPrompt`, for S3.

With chunks of 256 tokens and a prompt of 1,100:

    tokens     0        256      512      768      1024   1100
    worker a   | device | device | SSD    |        |      |
    worker b   | device |        |        | RAM    |      |

Worker a can reuse 512 tokens, restore 512 (from its SSD and from its peer b) and prefill 76. The match only records
the copies. `candidates` decides whether a restore is faster than a prefill.

>>> from segue.protocol.worker_messages import Heartbeat, LocalObjects, Resident, short_hash
>>> model = Model("ab" * 32, groups=(LayerGroup("full", layers=(0,), window=0),), chunk_tokens=256)
>>> request = GenerationRequest("r", "m", tokens=range(1_100), output_start=1_100, max_new_tokens=16)
>>> prompt = hash_prompt(model, request)
>>> chunks = prompt.chain.chunks
>>> fleet = Fleet()
>>> def report(worker, on_device, tier, stored):
...     resident = tuple(Resident(chunk.hash, chunk.end, Tier.GPU, model.fingerprint) for chunk in on_device)
...     local_objects = (LocalObjects(tier, "full", added=(short_hash(stored.hash),)),)
...     heartbeat = Heartbeat(worker, epoch=1, sequence=1, resident=resident, local_objects=local_objects)
...     fleet.prefix_index.apply(heartbeat, now_ms=0, reset=True)
...     fleet.tier_index.apply(heartbeat)
>>> report("a", on_device=chunks[:2], tier=Tier.SSD, stored=chunks[2])
>>> report("b", on_device=chunks[:1], tier=Tier.RAM, stored=chunks[3])
>>> match = match_prefix(request, prompt, fleet)
>>> match.gpu_tokens("a"), match.gpu_tokens("b"), match.stored_tokens
(512, 256, 1024)

A restore can end only where every sparse layer group is stored. If the example's model had such a group, stored at 768
but not at 1024, then `stored_tokens` would be 768. The full length of 1,024 would be kept as `shared_tokens`. The offer
passes that on to the worker, because the end of a shared prefix is a good boundary at which to store the sparse groups.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import NamedTuple

from segue.continuation import chain as chains
from segue.continuation.chunking import Chunking
from segue.continuation.layout import restorable_chunks
from segue.protocol.catalog_facts import Chunk, ChunkEntry, LayerGroup, Model
from segue.protocol.common import GenerationRequest, Tier
from segue_router.routing.fleet import Fleet
from segue_router.routing.prefix_index import PrefixIndex
from segue_router.routing.tier_index import TierIndex

_NO_TENANT_SALT = "0" * 64
_MAX_PAGE_SEARCHES = 4  # Matches of whole chunks that are extended page by page, at the cost of one hash per page.
_MAX_INFLIGHT_MATCHES = 4  # The longest in-flight prefixes that are considered per worker.


@dataclass(frozen=True, slots=True)
class HashedPrompt:
    """A prompt's chunk hashes under one model variant, and the catalog's entries for those chunks.

    The hashes cover the variant's fingerprint, so a request has one `HashedPrompt` for each variant of its model.

    Attributes:
        model: The variant.
        chain: The hash chain over all input tokens but the last, which is always computed. `chain.chunks` are the whole
            chunks, each with its `hash` and the position of its `end`. `chain.head` and `chain.full_end` are those of
            the last whole chunk, and `chain.base` is the hash of the empty prefix.
        entries: The catalog's entries for the leading chunks of the chain. Empty until the caller has looked them up.
        tail: The catalog's entry for a partial chunk directly after `entries`.
        stored_from: The token position, at a chunk boundary, from which RAM and SSD are searched. It is normally 0. A
            caller that has found a long prefix on a device (`fast_path`) sets it to save the lookups of that prefix's
            chunks, and must then leave `entries` empty.
    """

    model: Model
    chain: chains.Chain
    entries: tuple[ChunkEntry, ...] = ()
    tail: ChunkEntry | None = None
    stored_from: int = 0


def hash_prompt(model: Model, request: GenerationRequest) -> HashedPrompt:
    """Hash a request's prompt for one model variant.

    Raises:
        IdentityError: If the tenant salt or the fingerprint is malformed.
    """
    chunking = model.chunking
    root = chains.root(model.fingerprint, request.prefix_salt or _NO_TENANT_SALT, chunking)
    return HashedPrompt(model, chains.build_chain(root, request.tokens[: request.max_cached_tokens], chunking))


class Prefix(NamedTuple):
    """The first `tokens` tokens of the prompt. For a running prefill, `ready_ms` is when it should get that far."""

    tokens: int
    hash: str
    ready_ms: float = 0.0


NO_PREFIX = Prefix(0, "")


@dataclass(slots=True)
class Copies:
    """Where one layer group of one chunk is stored.

    Attributes:
        size: The size of the group's object, in bytes.
        ram: The workers that have the object in RAM.
        ssd: The workers that have it on SSD.
        in_object_store: Whether S3 has it.
    """

    group: LayerGroup
    size: int
    ram: Collection[str]
    ssd: Collection[str]
    in_object_store: bool


@dataclass(slots=True)
class StoredChunk:
    """One chunk of the prompt, and its copies outside device pages.

    Attributes:
        entry: The chunk. If only workers have it, the entry lists no object in S3.
        copies: One item for each layer group. Consecutive chunks with equal copies share the same list, so a loop over
            a long prompt can skip repeated work by comparing the lists with `is`.
    """

    entry: ChunkEntry
    copies: list[Copies]

    def has(self, group: str) -> bool:
        """Return whether any tier has the object of this layer group."""
        return any(part.ram or part.ssd or part.in_object_store for part in self.copies if part.group.name == group)


@dataclass(slots=True)
class PrefixMatch:
    """All cached copies of one request's prompt, for one model variant. `match_prefix` builds it.

    Attributes:
        prompt: The request's prompt, hashed for the model variant.
        prompt_tokens: The length of the input.
        reserved_output_tokens: The output tokens that a worker reserves together with the input.
        gpu: Each worker's longest prefix in device pages.
        inflight: Each worker's longest prefixes in running prefills, longest first. Empty with sparse groups.
        stored: The prompt's consecutive chunks, from position `prompt.stored_from` to the last one that is in RAM, on
            SSD or in S3 and at which a restore can end. An earlier chunk may have no copy. The last may be a tail.
        local_tokens: The position at which each worker's last chunk or page ends, on its own device, in its RAM or on
            its SSD. It is not a count of cached tokens, because the worker may lack earlier chunks.
        shared_tokens: With sparse groups, the longest prefix that any worker has computed or is computing, whether or
            not it can be reused. Otherwise 0.
        bytes_per_token: The KV cache of one token, in the layer groups that are not sparse.
        sparse_bytes: The bytes that the sparse groups add to a restore: one window or recurrent state for each group.
    """

    request: GenerationRequest
    prompt: HashedPrompt
    fingerprint: str
    prompt_tokens: int
    reserved_output_tokens: int
    gpu: dict[str, Prefix]
    inflight: dict[str, list[Prefix]]
    stored: list[StoredChunk]
    local_tokens: dict[str, int]
    shared_tokens: int
    bytes_per_token: int
    sparse_bytes: int

    @property
    def stored_tokens(self) -> int:
        """The position in the prompt at which the last stored chunk ends. Earlier chunks may have no copy."""
        return _end_of(self.stored)

    @property
    def only_source(self) -> str:
        """The worker that has the last stored chunk in RAM or on SSD, or "" unless exactly one worker has it.

        Restores from a peer must then all read from that worker, so `candidates` lets them share its bandwidth.
        """
        groups = self.stored[-1].copies if self.stored else []
        workers = {worker for copies in groups for worker in (*copies.ram, *copies.ssd)}
        return workers.pop() if len(workers) == 1 else ""

    def restore_bytes(self, tokens: int) -> int:
        """Estimate the bytes that a restore of this many tokens reads. It reads the sparse groups only at its end."""
        return tokens * self.bytes_per_token + self.sparse_bytes

    def gpu_tokens(self, worker: str) -> int:
        """Return the length of the worker's longest prefix in device pages."""
        return self.gpu.get(worker, NO_PREFIX).tokens

    def inflight_tokens(self, worker: str) -> int:
        """Return the length of the longest prefix that the worker is prefilling."""
        return self.inflight[worker][0].tokens if worker in self.inflight else 0

    def resident_prefix(self, worker: str) -> Prefix:
        """Return the longest prefix that the worker has in device pages or is prefilling."""
        gpu = self.gpu.get(worker, NO_PREFIX)
        inflight = self.inflight.get(worker)
        return inflight[0] if inflight and inflight[0].tokens > gpu.tokens else gpu


def match_prefix(request: GenerationRequest, prompt: HashedPrompt, fleet: Fleet) -> PrefixMatch:
    """Find every cached copy of a prompt. The module's docstring has an example."""
    gpu = _match_device_pages(request, prompt.chain, fleet.prefix_index)
    inflight = _match_running_prefills(prompt.chain, fleet.prefix_index)
    stored = _match_stored_chunks(request, prompt, fleet.tier_index)

    # With sparse groups, note how much of the prompt is shared, and then keep only the matches that can be reused.
    sparse = prompt.model.sparse_groups
    shared_tokens = 0
    if sparse:
        on_devices = [prefix.tokens for prefix in gpu.values()]
        in_prefill = [prefixes[0].tokens for prefixes in inflight.values()]
        shared_tokens = max([_end_of(stored), *on_devices, *in_prefill])
        inflight = {}  # A running prefill keeps its windows at few positions, and does not report which.
        restorable = restorable_chunks(sparse, len(stored), is_stored=lambda index, group: stored[index].has(group))
        stored = stored[:restorable]

    # These workers have declined the request because they had evicted a prefix that the index still listed.
    for worker in fleet.workers_with_evicted_prefix(request.request_id):
        gpu.pop(worker, None)
        inflight.pop(worker, None)

    groups = prompt.model.groups
    return PrefixMatch(
        request=request,
        prompt=prompt,
        fingerprint=prompt.model.fingerprint,
        prompt_tokens=len(request.tokens),
        reserved_output_tokens=request.initial_reserved_tokens(),
        gpu=gpu,
        inflight=inflight,
        stored=stored,
        local_tokens=_local_tokens(gpu, stored, sparse),
        shared_tokens=shared_tokens,
        bytes_per_token=sum(group.bytes_per_token for group in groups if group.name not in sparse),
        sparse_bytes=sum(group.stored_bytes(group.window) for group in groups if group.name in sparse),
    )


# --- Devices ---


def match_whole_chunks(chain: chains.Chain, index: PrefixIndex) -> dict[str, Prefix]:
    """Return each worker's longest prefix in device pages that ends with a whole chunk."""
    # Match from the end of the prompt, so that a worker's first match is its longest.
    longest: dict[str, Prefix] = {}
    for workers, chunks in index.group_by_workers(chain.chunks[::-1]):
        matches_here = dict.fromkeys(workers, Prefix(chunks[0].end, chunks[0].hash))
        longest = matches_here | longest  # A worker that is in `longest` keeps its longer match.
    return longest


def _match_device_pages(request: GenerationRequest, chain: chains.Chain, index: PrefixIndex) -> dict[str, Prefix]:
    """Return each worker's longest prefix in device pages."""
    longest = match_whole_chunks(chain, index)

    # A match may continue for some pages into the next chunk. Each search costs hashes, so search only after the
    # prompt's last whole chunk, after the best few matches, and at the start of the prompt.
    best_matches = sorted(set(longest.values()), key=lambda prefix: prefix.tokens, reverse=True)[:_MAX_PAGE_SEARCHES]
    parents = [Prefix(chain.full_end, chain.head), *best_matches, Prefix(0, chain.base)]
    for parent in dict.fromkeys(parents):  # Without duplicates.
        for prefix in page_prefixes(request, parent, chain.chunking, index):
            for worker in index.in_gpu(prefix.hash):
                if longest.get(worker, NO_PREFIX).tokens < prefix.tokens:
                    longest[worker] = prefix
    return longest


def _match_running_prefills(chain: chains.Chain, index: PrefixIndex) -> dict[str, list[Prefix]]:
    """Return the longest prefixes that each worker is prefilling, longest first. Workers report only whole chunks."""
    by_worker: dict[str, list[Prefix]] = {}
    for chunk in reversed(index.arriving(chain.chunks)):
        for worker, ready_ms in index.arrivals(chunk.hash).items():
            prefixes = by_worker.setdefault(worker, [])
            if len(prefixes) < _MAX_INFLIGHT_MATCHES:
                prefixes.append(Prefix(chunk.end, chunk.hash, ready_ms))
    return by_worker


def page_prefixes(request: GenerationRequest, parent: Prefix, chunking: Chunking, index: PrefixIndex) -> list[Prefix]:
    """Return the prompt's prefixes on any device that end at a page inside the chunk after `parent`, longest first.

    With pages of 16 tokens, a parent of 256 and a prompt of 300, the possible lengths are 288 and 272.
    To save hashes, a length is skipped unless some prefix on some device has that length (`index.ends`).
    """
    start = parent.tokens
    # A prefix that ends inside a chunk is hashed as a tail, so workers report it only at multiples of `tail_tokens`.
    # If the model has no tails, that is a whole chunk and the result is empty.
    page_tokens = chunking.tail_tokens
    limit = min(request.max_cached_tokens, start + chunking.chunk_tokens - 1)
    ends = [end for end in reversed(range(start + page_tokens, limit + 1, page_tokens)) if end in index.ends]
    if not ends:
        return []
    hashes = chains.node_hashes(parent.hash, request.tokens[start:limit], [end - start for end in ends])
    return [Prefix(end, page_hash) for end, page_hash in zip(ends, hashes, strict=True) if index.in_gpu(page_hash)]


# --- RAM, SSD and S3 ---


def _match_stored_chunks(request: GenerationRequest, prompt: HashedPrompt, index: TierIndex) -> list[StoredChunk]:
    """Return the prompt's chunks up to the last one that the catalog or a worker has, and the longest tail after it."""
    entries = _whole_chunk_entries(prompt, index)
    last_chunk = entries[-1].chunk if entries else None
    tail = _longest_tail(request, prompt, last_chunk, index)
    if tail:
        entries.append(tail)

    # Consecutive chunks are usually in the same places, so reuse the previous chunk's workers and copies.
    stored: list[StoredChunk] = []
    previous_locations = None
    stored_on = index.workers_at(())
    for entry in entries:
        locations = index.find(entry.chunk.hash)
        if locations != previous_locations:
            previous_locations = locations
            stored_on = index.workers_at(locations)
        copies = [_copies(entry.chunk, group, stored_on) for group in prompt.model.groups]
        if stored and stored[-1].copies == copies:
            copies = stored[-1].copies
        stored.append(StoredChunk(entry, copies))
    return stored


def _whole_chunk_entries(prompt: HashedPrompt, index: TierIndex) -> list[ChunkEntry]:
    """Return an entry for each whole chunk from `stored_from` to the last one that the catalog or a worker has.

    Workers may have chunks that the catalog does not list, for example while they are still uploading them:

        chunk        0          1          2            3            4
        found in     catalog    catalog    nowhere      a worker     nowhere
        its entry    catalog's  catalog's  no objects   no objects   left out
    """
    first_chunk = prompt.stored_from // prompt.chain.chunking.chunk_tokens
    chunks = prompt.chain.chunks[first_chunk:]
    listed = prompt.entries[: len(chunks)]

    unlisted = list(chunks[len(listed) :])
    while unlisted and not index.find(unlisted[-1].hash):
        unlisted.pop()
    return [*listed, *map(_entry_without_objects, unlisted)]


def _longest_tail(
    request: GenerationRequest, prompt: HashedPrompt, parent: Chunk | None, index: TierIndex
) -> ChunkEntry | None:
    """Return the longest tail that the catalog or a worker has after `parent`, or at `stored_from` without a parent."""
    start = parent.end if parent else prompt.stored_from
    parent_hash = parent.hash if parent else prompt.chain.hash_at(start)

    catalog_tail = prompt.tail
    if catalog_tail is not None and catalog_tail.chunk.start != start:
        catalog_tail = None  # It does not continue `parent`.

    # Look for a longer tail on the workers.
    chunking = prompt.chain.chunking
    if index.has_locations and start % chunking.chunk_tokens == 0:
        tokens = request.tokens[start : min(request.max_cached_tokens, start + chunking.chunk_tokens)]
        for tail in reversed(chains.tails_after(parent_hash, tokens, start, chunking)):
            if catalog_tail is not None and catalog_tail.chunk.end >= tail.end:
                break
            if index.find(tail.hash):
                return _entry_without_objects(tail)
    return catalog_tail


def _local_tokens(gpu: Mapping[str, Prefix], stored: Sequence[StoredChunk], sparse: Collection[str]) -> dict[str, int]:
    """Return the end of each worker's last chunk or page on its own device, in its RAM or on its SSD."""
    ends: dict[str, int] = {}
    for chunk, next_chunk in zip_longest(stored, stored[1:]):
        if next_chunk is not None and next_chunk.copies is chunk.copies:
            continue  # The same workers have the next chunk.
        for copies in chunk.copies:
            # If the model has sparse groups, a chunk is a usable end only on a worker that has one of those groups.
            if not sparse or copies.group.name in sparse:
                ends.update(dict.fromkeys([*copies.ram, *copies.ssd], chunk.entry.chunk.end))

    for worker, prefix in gpu.items():
        ends[worker] = max(prefix.tokens, ends.get(worker, 0))
    return ends


def _end_of(stored: Sequence[StoredChunk]) -> int:
    return stored[-1].entry.chunk.end if stored else 0


def _entry_without_objects(node: chains.Node) -> ChunkEntry:
    """Return an entry like the catalog's for a chunk that is not known to be in S3."""
    return ChunkEntry(Chunk(node.hash, node.parent, node.start, node.end, tail=node.is_tail))


def _copies(chunk: Chunk, group: LayerGroup, stored_on: Mapping[tuple[Tier, str], Collection[str]]) -> Copies:
    """Return where one layer group of a chunk is stored. `stored_on` has the chunk's workers by tier and group name."""
    object_sizes = {receipt.group: receipt.size for receipt in chunk.receipts}  # One receipt for each object in S3.
    size = object_sizes.get(group.name) or group.stored_bytes(chunk.end - chunk.start)
    ram = stored_on.get((Tier.RAM, group.name), ())
    ssd = stored_on.get((Tier.SSD, group.name), ())
    return Copies(group, size, ram, ssd, in_object_store=group.name in object_sizes)
