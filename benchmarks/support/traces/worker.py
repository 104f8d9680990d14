"""A simulated worker with continuous batching, chunked prefill and a tiered KV cache.

When a job arrives, the worker chooses the fastest prefix to load, using its true costs. Loads run beside the device
and do not slow each other. A block that both a peer and the object store have comes from the one that is free first.
Once the load is done and a lane (a slot in the batch) is free, the prefix is copied to the device and the rest of the
prompt is prefilled, first come first served. The job then decodes one token per step.

As on a real worker, a job keeps the device pages that it matched on arrival. It can also share a prefix that an earlier
job is about to compute or restore.

To keep replays fast, a run of decode-only steps is simulated as one event, which lasts until the batch can change.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from heapq import heappop, heappush, nsmallest

from benchmarks.support.traces.cache import ClusterStorage, TieredCache
from benchmarks.support.traces.costs import Costs, TierSet, Transfer
from benchmarks.support.traces.trace_file import TraceRequest

_EPSILON = 1e-9


@dataclass(slots=True, eq=False)
class Job:
    """One request on one worker. `index` is its position in the trace. Timestamps are -1 until they are reached."""

    index: int
    request: TraceRequest
    arrived_ms: float = -1.0
    loaded_ms: float = -1.0
    started_ms: float = -1.0
    prefilled_ms: float = -1.0
    first_token_ms: float = -1.0
    finished_ms: float = -1.0

    # The load that was planned on arrival.
    resident_blocks: int = 0  # On the device, or shared with an earlier job.
    sources: list[str] = field(default_factory=list)  # The tier of each block after the resident ones.
    load_ms: float = 0.0

    # What happened when the job started; the cache may have changed since it arrived.
    hits: Counter[str] = field(default_factory=Counter)  # Cached tokens by tier.
    restored_tokens: int = 0
    computed_tokens: int = 0
    recomputed_tokens: int = 0  # Computed tokens that some worker had computed before.
    remaining_tokens: int = 0  # Prompt tokens not yet scheduled.

    @property
    def planned_blocks(self) -> int:
        """The number of leading blocks that were resident or chosen for loading on arrival."""
        return self.resident_blocks + len(self.sources)

    @property
    def planned_prefill_tokens(self) -> int:
        """The tokens to prefill according to the plan."""
        return self.request.input_tokens - self.request.prefix_tokens(self.planned_blocks)

    @property
    def planned_restore_tokens(self) -> int:
        """The tokens to copy to the device according to the plan."""
        return self.request.prefix_tokens(self.planned_blocks) - self.request.prefix_tokens(self.resident_blocks)


class Worker:
    """The caller passes jobs to `submit` and calls `step` whenever its clock reaches `next_step_ms`."""

    def __init__(self, costs: Costs, tiers: TierSet, storage: ClusterStorage) -> None:
        self.cache = TieredCache(costs)
        storage.caches.append(self.cache)
        self.next_step_ms = math.inf
        self.busy_ms = 0.0
        self._costs = costs
        self._tiers = tiers
        self._storage = storage
        self._waiting: list[Job] = []
        self._prefilling: list[Job] = []
        self._decoding: list[tuple[int, int, Job]] = []  # A heap of (final decode step, job index, job).
        self._awaiting_first_token: list[Job] = []
        self._decode_steps = 0
        self._step_started_ms = 0.0
        self._in_decode_run = False
        self._queued_prefill_tokens = 0
        self._queued_restore_tokens = 0

    @property
    def active(self) -> int:
        """The number of jobs that occupy a lane."""
        return len(self._decoding) + len(self._prefilling)

    def queue_ms(self, now_ms: float) -> float:
        """Estimate how long a new job would wait before its prefill starts."""
        costs = self._costs
        wait_ms = self._queued_prefill_tokens * self._prefill_ms_per_token()
        wait_ms += self._queued_restore_tokens * costs.restore_ms_per_token
        if self._in_decode_run:
            wait_ms += costs.decode_step_ms - (now_ms - self._step_started_ms) % costs.decode_step_ms
        elif self.active:
            wait_ms += max(0.0, self.next_step_ms - now_ms)
        lanes_short = self.active + len(self._waiting) + 1 - costs.lanes
        if lanes_short > 0 and self._decoding:
            final_step, _, _ = nsmallest(lanes_short, self._decoding)[-1]
            wait_ms += (final_step - self._decode_steps) * costs.decode_step_ms
        return wait_ms

    def submit(self, job: Job, now_ms: float) -> None:
        """Queue a job and start its load. This may bring `next_step_ms` forward."""
        job.arrived_ms = now_ms
        self._plan_load(job, now_ms)
        self._waiting.append(job)
        self._queued_prefill_tokens += job.planned_prefill_tokens
        self._queued_restore_tokens += job.planned_restore_tokens
        if not self.active:
            self.next_step_ms = min(self.next_step_ms, job.loaded_ms)
        elif self._in_decode_run:
            self._end_decode_run_at(job.loaded_ms)

    def step(self, now_ms: float) -> list[Job]:
        """Complete the current step or decode run, schedule the next one, and return the jobs that finished."""
        costs = self._costs
        finished = self._complete_step(now_ms)
        prefill_tokens, restore_tokens = self._schedule_prefill(now_ms)
        self._step_started_ms = now_ms
        self._in_decode_run = bool(self._decoding) and not self._prefilling
        if not self.active:
            self.next_step_ms = min((job.loaded_ms for job in self._waiting), default=math.inf)
            return finished

        step_ms = costs.prefill_ms_per_token * prefill_tokens + costs.restore_ms_per_token * restore_tokens
        if self._decoding:
            step_ms += costs.decode_step_ms
        self.next_step_ms = now_ms + step_ms
        for job in self._awaiting_first_token:
            job.first_token_ms = self.next_step_ms
        self._awaiting_first_token.clear()
        if self._in_decode_run:
            final_step, _, _ = self._decoding[0]
            self.next_step_ms = now_ms + (final_step - self._decode_steps) * step_ms
            if self._waiting and self.active < costs.lanes:
                self._end_decode_run_at(min(job.loaded_ms for job in self._waiting))
        return finished

    def _end_decode_run_at(self, time_ms: float) -> None:
        """Cut the decode run short after the step that is running at `time_ms`."""
        step_ms = self._costs.decode_step_ms
        steps = max(1, math.ceil((time_ms - self._step_started_ms) / step_ms - _EPSILON))
        self.next_step_ms = min(self.next_step_ms, self._step_started_ms + steps * step_ms)

    def _complete_step(self, now_ms: float) -> list[Job]:
        elapsed_ms = now_ms - self._step_started_ms
        if self.active:
            self.busy_ms += elapsed_ms
        if self._decoding:
            self._decode_steps += max(1, round(elapsed_ms / self._costs.decode_step_ms)) if self._in_decode_run else 1
        finished = []
        while self._decoding and self._decoding[0][0] <= self._decode_steps:
            _, _, job = heappop(self._decoding)
            job.finished_ms = now_ms
            finished.append(job)
        for job in self._prefilling:
            if not job.remaining_tokens:
                self._start_decoding(job, now_ms)
        self._prefilling = [job for job in self._prefilling if job.remaining_tokens]
        return finished

    def _start_decoding(self, job: Job, now_ms: float) -> None:
        job.prefilled_ms = now_ms
        blocks = job.request.blocks
        self.cache.touch(blocks)
        self._storage.computed.update(blocks)
        if self._tiers.has_object_store:
            for block in blocks:
                self._storage.uploaded_ms.setdefault(block, now_ms + self._costs.upload_delay_ms)
        heappush(self._decoding, (self._decode_steps + max(1, job.request.output_tokens), job.index, job))
        self._awaiting_first_token.append(job)

    def _schedule_prefill(self, now_ms: float) -> tuple[int, int]:
        """Fill the next step's token budget. Return the tokens that it prefills and restores."""
        budget = self._costs.max_num_batched_tokens
        prefill_tokens = restore_tokens = 0
        unfinished = iter(list(self._prefilling))
        while prefill_tokens < budget:
            job = next(unfinished, None)
            if job is None:
                job = self._pop_startable(now_ms)
                if job is None:
                    break
                # Other jobs' tokens earlier in the same step count as this job's queue time.
                self._start_prefill(job, now_ms + prefill_tokens * self._costs.prefill_ms_per_token)
                restore_tokens += job.restored_tokens
            tokens = min(job.remaining_tokens, budget - prefill_tokens)
            job.remaining_tokens -= tokens
            prefill_tokens += tokens
        self._queued_prefill_tokens -= prefill_tokens
        return prefill_tokens, restore_tokens

    def _pop_startable(self, now_ms: float) -> Job | None:
        """Take the first job whose load is done. A job thus starts after any job whose prefix it shares."""
        if self.active >= self._costs.lanes:
            return None
        for index, job in enumerate(self._waiting):
            if job.loaded_ms <= now_ms + _EPSILON:
                return self._waiting.pop(index)
        return None

    def _start_prefill(self, job: Job, started_ms: float) -> None:
        request = job.request
        job.started_ms = started_ms
        resident = max(job.resident_blocks, self.cache.device.matched_blocks(request.blocks))
        cached = max(resident, job.planned_blocks)
        job.hits["device"] = request.prefix_tokens(resident)
        for position in range(resident, cached):
            job.hits[job.sources[position - job.resident_blocks]] += _block_tokens(request, position)
        if cached > resident:
            self.cache.touch(request.blocks[:cached])
        job.restored_tokens = request.prefix_tokens(cached) - request.prefix_tokens(resident)
        job.remaining_tokens = job.computed_tokens = request.input_tokens - request.prefix_tokens(cached)
        for position in range(cached, len(request.blocks)):
            if request.blocks[position] not in self._storage.computed:
                break
            job.recomputed_tokens += _block_tokens(request, position)
        self._queued_prefill_tokens += job.computed_tokens - job.planned_prefill_tokens
        self._queued_restore_tokens -= job.planned_restore_tokens
        self._prefilling.append(job)

    def _plan_load(self, job: Job, now_ms: float) -> None:
        """Choose how many blocks to load. This is independent of the router's code, so that it favors no policy."""
        request = job.request
        queue_ms = self.queue_ms(now_ms)
        prefill_rate = self._prefill_ms_per_token()
        job.resident_blocks = self.cache.device.matched_blocks(request.blocks)
        resident_tokens = request.prefix_tokens(job.resident_blocks)

        # The first option is to load nothing, and prefill everything that is not on the device.
        best_ms = queue_ms + (request.input_tokens - resident_tokens) * prefill_rate

        # Try each longer prefix. Reads from RAM and the SSD add up, and those from a peer and the object store overlap.
        sources: list[str] = []
        best_count = 0
        busy_ms: dict[str, float] = {}  # By tier.
        for position in range(job.resident_blocks, len(request.blocks)):
            tokens = _block_tokens(request, position)
            options = [
                (busy_ms.get(tier, transfer.latency_ms) + tokens * transfer.per_token_ms, tier)
                for tier, transfer in self._nearest_sources(request.blocks[position], now_ms).items()
            ]
            if not options:
                break
            done_ms, tier = min(options)
            busy_ms[tier] = done_ms
            local_ms = busy_ms.get("ram", 0.0) + busy_ms.get("ssd", 0.0)
            load_ms = local_ms + max(busy_ms.get("peer", 0.0), busy_ms.get("object", 0.0))
            sources.append(tier)
            cached = request.prefix_tokens(position + 1)
            restore_ms = (cached - resident_tokens) * self._costs.restore_ms_per_token
            total_ms = max(queue_ms, load_ms) + restore_ms + (request.input_tokens - cached) * prefill_rate
            if total_ms < best_ms:
                best_ms = total_ms
                best_count = len(sources)
                job.load_ms = load_ms
        job.sources = sources[:best_count]
        job.loaded_ms = now_ms + job.load_ms

        # Waiting for an earlier job with the same prefix can be faster than any load.
        for earlier in (*self._prefilling, *self._waiting):
            shared = _shared_blocks(request, earlier.request)
            uncached = request.input_tokens - request.prefix_tokens(shared)
            total_ms = max(queue_ms, earlier.loaded_ms - now_ms) + uncached * prefill_rate
            if total_ms < best_ms:
                best_ms = total_ms
                job.resident_blocks = shared
                job.sources = []
                job.load_ms = 0.0
                job.loaded_ms = max(now_ms, earlier.loaded_ms)

    def _nearest_sources(self, block: int, now_ms: float) -> dict[str, Transfer]:
        """Return the nearest local tier that has a block, or else the remote ones."""
        costs = self._costs
        if block in self.cache.ram:
            return {"ram": costs.ram}
        if block in self.cache.ssd:
            return {"ssd": costs.ssd}
        remote = {}
        if self._tiers.has_peers:
            if any(block in cache.ram for cache in self._storage.caches):
                remote["peer"] = costs.ram + costs.peer
            elif any(block in cache.ssd for cache in self._storage.caches):
                remote["peer"] = costs.ssd + costs.peer
        if self._storage.uploaded_ms.get(block, math.inf) <= now_ms:
            remote["object"] = costs.object_store
        return remote

    def _prefill_ms_per_token(self) -> float:
        """Return the prefill rate, including the decode work that shares each step."""
        costs = self._costs
        decode_ms = costs.decode_step_ms / costs.max_num_batched_tokens if self._decoding else 0.0
        return costs.prefill_ms_per_token + decode_ms


def _shared_blocks(first: TraceRequest, second: TraceRequest) -> int:
    """Return the length of the common prefix. Equal block ids imply that all earlier blocks are equal too."""
    positions = range(min(len(first.blocks), len(second.blocks)))
    return bisect_left(positions, True, key=lambda position: first.blocks[position] != second.blocks[position])


def _block_tokens(request: TraceRequest, position: int) -> int:
    return request.prefix_tokens(position + 1) - request.prefix_tokens(position)
