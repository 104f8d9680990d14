"""Find out which KV cache chunks of a prompt are in the object store, without delaying the request for long.

The planner passes a `HashedPrompt`, and gets back a copy with the catalog's entries.

Chunks are immutable, so their catalog entries are cached, and only the rest of the prompt is fetched:

    chunks    | cached | cached | cached | not cached | not cached | tail |
    fetched                              |------------------------------->|

A fetch ends at `request.max_cached_tokens`. It begins earlier than shown in two cases:

- A chunk can be deleted. The whole chain is therefore fetched again once any of its entries is too old (stale).
- A chunk's sliding windows or recurrent state can be stored later than the rest of it. For a model that has them, the
  fetch therefore begins after the last chunk that is known to have them. The entries up to that chunk are the
  restorable ones. For any other model, all cached entries are restorable.

Concurrent requests with a common prefix share one fetch. A failing catalog is in one of two states:

- It is down if calls fail quickly even after retries. Requests still call it, but without retries until one succeeds.
- It is hung if calls stay unanswered. Requests skip their lookups, and one small call is repeated until it is answered.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace

import grpc

from segue.continuation import tenancy
from segue.continuation.chain import tails_after
from segue.contracts.v1 import catalog_pb2_grpc, chunks_pb2
from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.common import GenerationRequest
from segue.protocol.wire.convert import from_proto
from segue.protocol.wire.packed import append_tokens
from segue.service.logs import get_logger
from segue_router.clock import Spawn, now_ms
from segue_router.metrics import RouterMetrics
from segue_router.routing.fact_cache import FactCache, KnownPrefix
from segue_router.routing.match import HashedPrompt

_RPC_TIMEOUT_S = 2.0  # Or the request's budget, if that is longer.
_HANG_MS = 500.0
"""The catalog counts as hung once it has left every lookup unanswered for this long, and for a request's budget."""
_RETRY_DELAYS_S = (0.0, 0.02, 0.3)  # The last one outlasts the channel's first redials after a replica has died.
_MAX_IN_FLIGHT = 256
"""Beyond this many concurrent lookups, requests are planned from the cache alone."""

log = get_logger(__name__)


@dataclass(slots=True)
class _Fetch:
    """A Lookup RPC with its retries. If it succeeds, its task fills the cache and sets `revision`."""

    timeout_s: float
    task: asyncio.Task[None] = field(init=False)
    revision: int = 0  # The etcd revision at which the catalog read the entries. These begin at 1.

    @property
    def succeeded(self) -> bool:
        return self.revision != 0


@dataclass(frozen=True, slots=True)
class LookupResult:
    """A prompt with its known chunks. `revision` is the etcd revision, or 0 if only the cache was used."""

    prompt: HashedPrompt
    revision: int = 0


class ChunkLookup:
    """A caching client of `Catalog.Lookup`."""

    def __init__(self, channel: grpc.aio.Channel, cache: FactCache, metrics: RouterMetrics, spawn: Spawn) -> None:
        self.cache = cache
        self._stub = catalog_pb2_grpc.CatalogStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
        self._metrics = metrics
        self._spawn = spawn
        self._fetches_in_flight = 0
        # The start of the first call since the catalog's last answer, or None if there has been no such call.
        # The catalog is hung while this is too long ago (`_is_hung`), and so stops being hung with its next answer.
        self._unanswered_since_ms: float | None = None
        self._is_down = False  # A lookup has used up its retries, and none has succeeded since.
        self._joinable: dict[str, _Fetch] = {}  # Fetches that others may share, by `_join_key`.

    def from_cache(self, prompt: HashedPrompt, request: GenerationRequest) -> HashedPrompt:
        """Return a copy of `prompt` with its cached chunk entries filled in."""
        entries = self._cached_prefix(prompt).entries
        return replace(prompt, entries=entries, tail=self._cached_tail(prompt, request, _end_of(entries)))

    async def has_more(self, prompt: HashedPrompt, request: GenerationRequest, tokens: int, budget_s: float) -> bool:
        """Return whether the catalog is known to have more than `tokens` of the prompt.

        This lets the planner avoid a full `lookup` if a worker has `tokens` on its device already. The catalog is asked
        about one chunk only. For 600 tokens and chunks of 256, that is positions [512, 768). The answer is yes if that
        chunk is stored, or a tail that begins at 512 and ends after 600.
        """
        if not prompt.model.groups:  # Without layer groups, its engine stores no KV cache.
            return False

        # Ask about the chunk that contains the next token.
        size = prompt.chain.chunking.chunk_tokens
        start = tokens - tokens % size
        if self._is_hung(budget_s) or self._fetches_in_flight >= _MAX_IN_FLIGHT:
            self._metrics.record_lookup("skipped")
        else:
            fetch = self._start_fetch(prompt, request, start, start + size, budget_s)
            await self._wait(fetch, budget_s)

        # A successful fetch has filled the cache. `hash_at` gives the hash of the chunk that ends at a position.
        if self.cache.entry(prompt.model.fingerprint, prompt.chain.hash_at(start + size)):
            return True
        tail = self._cached_tail(prompt, request, start)
        return tail is not None and tail.chunk.end > tokens

    async def lookup(
        self, prompt: HashedPrompt, request: GenerationRequest, budget_s: float, *, force_refresh: bool = False
    ) -> LookupResult:
        """Fetch the prompt's missing chunk entries. A slow or unavailable catalog leaves just the cached ones.

        The first of these cases that applies ends the call:

        1. The model or the tenant stores no KV cache in the bucket.
        2. The catalog is hung.
        3. Another request's fetch is joined, and leaves nothing more to ask for.
        4. The cache has fresh, restorable entries for the whole prompt.
        5. Too many fetches are in flight.
        6. This request makes a fetch of its own.

        Args:
            prompt: The prompt, hashed for one model variant.
            budget_s: Maximum wait. A later response still fills the cache for the next request.
            force_refresh: Fetch the whole chain, skipping cases 2 to 4. This is for the planner's `explain`, which
                should show the catalog's present state, and delays no client's request by waiting.
        """
        if not prompt.model.groups or request.memory_only:  # A model without groups stores no KV cache.
            return LookupResult(prompt)
        if not force_refresh and self._is_hung(budget_s):
            self._metrics.record_lookup("skipped")
            return LookupResult(self.from_cache(prompt, request))
        restorable = self._restorable_prefix(prompt)

        # Join another request's fetch for the first chunk that is not restorable, which both prompts share.
        shared = None if force_refresh else self._fetch_to_join(prompt, restorable)
        if shared is not None:
            started_ms = now_ms()
            shared_chunk_index = len(restorable.entries)
            self._metrics.record_lookup("shared")
            await asyncio.wait({shared.task}, timeout=budget_s)
            restorable = self._restorable_prefix(prompt)

            # If the shared chunk is not even cached now, the fetch was late or failed, or the catalog lacks that chunk
            # and thus all later ones. A second fetch would not help. If it is cached, whether restorable or not, the
            # two prompts may differ after it, and only this request's own fetch can find its later chunks and windows.
            has_shared_chunk = shared_chunk_index < len(self._cached_prefix(prompt).entries)
            if not has_shared_chunk or self._is_fully_cached(prompt, restorable.entries, request):
                return LookupResult(self.from_cache(prompt, request), shared.revision)
            budget_s = max(0.0, budget_s - (now_ms() - started_ms) / 1_000)

        refresh_all = force_refresh or restorable.stale
        if not refresh_all and self._is_fully_cached(prompt, restorable.entries, request):
            return LookupResult(self.from_cache(prompt, request))
        if self._fetches_in_flight >= _MAX_IN_FLIGHT:
            self._metrics.record_lookup("skipped")
            return LookupResult(self.from_cache(prompt, request))

        # Fetch the rest, and let other requests join.
        start = 0 if refresh_all else _end_of(restorable.entries)
        fetch = self._start_fetch(prompt, request, start, request.max_cached_tokens, budget_s)
        key = _join_key(prompt, restorable.entries)
        if key is not None and key not in self._joinable:
            self._joinable[key] = fetch
            fetch.task.add_done_callback(lambda _: self._joinable.pop(key))
        await self._wait(fetch, budget_s)
        return LookupResult(self.from_cache(prompt, request), fetch.revision)

    def _fetch_to_join(self, prompt: HashedPrompt, restorable: KnownPrefix) -> _Fetch | None:
        key = _join_key(prompt, restorable.entries)
        return None if key is None else self._joinable.get(key)

    def _start_fetch(
        self, prompt: HashedPrompt, request: GenerationRequest, start: int, end: int, budget_s: float
    ) -> _Fetch:
        fetch = _Fetch(timeout_s=max(_RPC_TIMEOUT_S, budget_s))
        self._fetches_in_flight += 1
        fetch.task = self._spawn(self._run_fetch(prompt, request, start, end, fetch), "chunk lookup")
        return fetch

    async def _wait(self, fetch: _Fetch, budget_s: float) -> None:
        done, _ = await asyncio.wait({fetch.task}, timeout=budget_s)
        if not done:
            self._metrics.record_lookup("late")
        elif fetch.succeeded:
            self._metrics.record_lookup("in_time")

    def _is_hung(self, budget_s: float) -> bool:
        """Return whether the catalog has answered nothing for so long that a request with this budget skips it."""
        since_ms = self._unanswered_since_ms
        return since_ms is not None and now_ms() - since_ms > max(_HANG_MS, budget_s * 1_000)

    def _restorable_prefix(self, prompt: HashedPrompt) -> KnownPrefix:
        """Return the cached entries up to the last boundary at which a restore can end.

        That is all of them, unless the model has sliding windows or recurrent state that only some chunks store.
        """
        cached = self._cached_prefix(prompt)
        restorable_count = prompt.model.restorable(cached.entries)
        return KnownPrefix(entries=cached.entries[:restorable_count], stale=cached.stale)

    def _cached_prefix(self, prompt: HashedPrompt) -> KnownPrefix:
        """Return the cached entries of the prompt's chunks up to the first gap, and whether any of them is stale."""
        return self.cache.known(prompt.model.fingerprint, [node.hash for node in prompt.chain.chunks], now_ms())

    def _cached_tail(self, prompt: HashedPrompt, request: GenerationRequest, start: int) -> ChunkEntry | None:
        """Return the longest cached tail that begins at `start`, which is the end of a full chunk or 0."""
        chain = prompt.chain
        rest = request.tokens[start : min(request.max_cached_tokens, start + chain.chunking.chunk_tokens)]
        longest_first = reversed(tails_after(chain.hash_at(start), rest, start, chain.chunking))
        for tail in longest_first:
            entry = self.cache.entry(prompt.model.fingerprint, tail.hash)
            if entry is not None:
                return entry
        return None

    def _is_fully_cached(
        self, prompt: HashedPrompt, entries: tuple[ChunkEntry, ...], request: GenerationRequest
    ) -> bool:
        """Return whether every full chunk and the longest possible tail are cached."""
        if len(entries) < len(prompt.chain.chunks):
            return False

        # A tail's length is a multiple of `tail_tokens`. If that is 16, and 87 reusable tokens follow the last full
        # chunk (which ends at `full_end`), the longest tail has 80.
        rest_tokens = request.max_cached_tokens - prompt.chain.full_end
        longest = rest_tokens - rest_tokens % prompt.chain.chunking.tail_tokens
        if not longest:
            return True
        tail = self._cached_tail(prompt, request, _end_of(entries))
        return tail is not None and tail.chunk.end == prompt.chain.full_end + longest

    async def _run_fetch(
        self, prompt: HashedPrompt, request: GenerationRequest, start: int, end: int, fetch: _Fetch
    ) -> None:
        """Look up the prompt's positions [start, end), and cache the result."""
        fingerprint = prompt.model.fingerprint
        after = prompt.chain.hash_at(start)  # The root or chunk from which the catalog continues hashing.
        query = chunks_pb2.LookupRequest(
            fingerprint=fingerprint, owner=tenancy.owner(request.tenant_salt), after=after, start=start
        )
        append_tokens(query, request.tokens[start:end])

        try:
            response = await self._call(query, fetch.timeout_s)
            if response is None:
                self._metrics.record_lookup("failed")
                await self._probe_while_hung(query, prompt.chain.chunking.chunk_tokens)
                return
        finally:
            self._fetches_in_flight -= 1

        entries = [from_proto(ChunkEntry, entry) for entry in response.entries]
        # Forget the chunks that the response omits, which may have been deleted. If chunks 2 to 5 were asked for and
        # one entry came back, those are chunks 3 to 5.
        size = prompt.chain.chunking.chunk_tokens
        omitted = prompt.chain.chunks[start // size + len(entries) : end // size]
        self.cache.forget(fingerprint, (node.hash for node in omitted))
        if response.HasField("tail"):
            entries.append(from_proto(ChunkEntry, response.tail))
        self.cache.put(fingerprint, entries, now_ms())
        fetch.revision = int(response.revision)

    async def _probe_while_hung(self, query: chunks_pb2.LookupRequest, chunk_tokens: int) -> None:
        """Repeat a failed query for its first chunk until the catalog answers, if no other fetch is in flight.

        Requests start no lookups during a hang, so the last fetch in flight must find out when the hang ends.
        """
        del query.tokens[chunk_tokens:]
        while self._fetches_in_flight == 1 and self._unanswered_since_ms is not None:
            await self._call(query, _RPC_TIMEOUT_S)

    async def _call(self, query: chunks_pb2.LookupRequest, timeout_s: float) -> chunks_pb2.LookupResponse | None:
        """Return the response, or None after an error. Only quick UNAVAILABLE errors are retried.

        Each try also updates the state by which the catalog counts as hung or down.
        """
        for delay_s in (*_RETRY_DELAYS_S, None):  # The delay after each try. None marks the last try.
            started_ms = now_ms()
            if self._unanswered_since_ms is None:
                self._unanswered_since_ms = started_ms
            try:
                response: chunks_pb2.LookupResponse = await self._stub.Lookup(query, timeout=timeout_s)
            except grpc.aio.AioRpcError as error:
                log.debug("chunk lookup failed", code=error.code().name, detail=error.details())
                if now_ms() - started_ms >= _HANG_MS:  # A slow error leaves the catalog counted as not answering.
                    return None
                self._unanswered_since_ms = None  # A quick error delays no request, so it counts as an answer.
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    return None
            else:
                self._unanswered_since_ms = None
                self._is_down = False
                return response

            if delay_s is None or self._is_down:
                break
            await asyncio.sleep(delay_s)
        self._is_down = True
        return None


def _end_of(entries: tuple[ChunkEntry, ...]) -> int:
    """Return the number of tokens that a prompt's leading entries cover."""
    return entries[-1].chunk.end if entries else 0


def _join_key(prompt: HashedPrompt, restorable: tuple[ChunkEntry, ...]) -> str | None:
    """Return the hash of the first full chunk after the restorable entries, or None if there is no such chunk.

    That is the first chunk that a lookup must ask about, so lookups with the same key can share a fetch.
    """
    chunks = prompt.chain.chunks
    return chunks[len(restorable)].hash if len(restorable) < len(chunks) else None
