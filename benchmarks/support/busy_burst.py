"""A burst of requests with a new shared prefix, on simulated workers that are already busy with chat traffic.

Neither simulator can measure the prefix hold alone. In the fault simulator, a prefill does not delay the other requests
on its worker, which is the cost that the hold avoids. Trace replay has that contention, but never holds a request. This
module adds to trace replay what matters in a burst: the router's hold, the workers' coalescing of equal prefixes, their
early heartbeats, and the limited bandwidth of a peer.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean

from segue.controller.routing.bursts import updated_prefixes
from segue.controller.routing.plan import HeldPrefix, Hold
from segue.simulation.traces.cache import BlockCache, ClusterStorage, TieredCache
from segue.simulation.traces.cluster import Cluster, ReplayConfig
from segue.simulation.traces.costs import Costs, ReportError, TierSet, Transfer
from segue.simulation.traces.generator import CHAT, generate_trace
from segue.simulation.traces.policies.base import WorkerReport
from segue.simulation.traces.policies.segue import SeguePolicy
from segue.simulation.traces.replay import PolicyName, quantile
from segue.simulation.traces.trace_file import BLOCK_TOKENS, TraceRequest
from segue.simulation.traces.worker import Job, Worker

WORKERS = 8
BURST_REQUESTS = 32
_PREFILL_MS_PER_TOKEN = 1_000 / 25_000  # An 8B model on an H100 (docs/sizing.md).
_DURATION_MS = 30_000.0
_BURST_START_MS = 15_000.0  # Earlier requests only fill the queues and caches.
_FIRST_BURST_BLOCK = 1_000_000  # Above every block id of the background traffic.
_EARLY_HEARTBEAT_MS = 20.0


@dataclass(frozen=True)
class BurstCase:
    """One kind of burst.

    Attributes:
        prefix_tokens: Length of the shared prefix. Each request adds 500 tokens of its own and generates 200.
        arrival_window_ms: The requests arrive at random times within this period.
        fetch_speedup: How many times faster a prefix is restored from a peer than prefilled.
    """

    prefix_tokens: int
    arrival_window_ms: float
    fetch_speedup: float


def run_burst(case: BurstCase, load: float, seed: int) -> dict[str, float]:
    """Simulate one burst, and return TTFT in ms for the requests that arrive from its start onwards.

    Args:
        case: The burst.
        load: The share of the workers' capacity that the background traffic needs if it reuses every cached prefix.
            The result's `background_load` is the share that it did use.
        seed: Determines all requests and their arrival times.
    """
    costs, rng = _costs(case.fetch_speedup), random.Random(seed)
    requests = [*_background_requests(load, costs, seed, rng), *_burst_requests(case, rng)]
    config = ReplayConfig(PolicyName.SEGUE, TierSet.PEER, ReportError.NONE, seed, WORKERS, costs)
    cluster = _HoldingCluster(config)
    finished = cluster.run(sorted(requests, key=lambda request: request.arrival_ms)).finished

    burst = [each for each in finished if each.job.request.blocks[0] == _FIRST_BURST_BLOCK]
    background = [each for each in finished if each.job.request.blocks[0] != _FIRST_BURST_BLOCK]
    result = {
        "prefills": sum(each.job.computed_tokens > case.prefix_tokens / 2 for each in burst),
        "held": len(cluster.hold_deadlines_ms),
        "background_load": sum(each.work_ms for each in background) / (WORKERS * _DURATION_MS),
    }
    for name, group in (("burst", burst), ("background", background), ("all", finished)):
        ttfts_ms = sorted(each.ttft_ms for each in group if each.job.request.arrival_ms >= _BURST_START_MS)
        result[f"{name}_mean_ms"], result[f"{name}_p99_ms"] = fmean(ttfts_ms), quantile(ttfts_ms, 0.99)
    return result


def _costs(fetch_speedup: float) -> Costs:
    """Return the costs of a GPU worker. Nine tenths of a fetch are the network, and the rest is the device copy."""
    fetch_ms_per_token = _PREFILL_MS_PER_TOKEN / fetch_speedup
    local_read = Transfer(fetch_ms_per_token / 10_000, 0.1)  # Negligible, but routing divides by it.
    return Costs(
        lanes=32,
        prefill_ms_per_token=_PREFILL_MS_PER_TOKEN,
        restore_ms_per_token=0.1 * fetch_ms_per_token,
        ram=local_read,
        ssd=local_read,
        peer=Transfer(0.9 * fetch_ms_per_token, 2.0),
        device_blocks=900,
        heartbeat_ms=1_000.0,
        report_delay_ms=1.0,
    )


def _background_requests(load: float, costs: Costs, seed: int, rng: random.Random) -> list[TraceRequest]:
    """Return as many chat requests as make up the load, with Poisson arrivals."""
    requests, cache = [], BlockCache(math.inf)
    remaining_ms = load * WORKERS * _DURATION_MS
    for request in generate_trace(CHAT, 2_000, seed):
        if remaining_ms <= 0:
            break
        uncached = request.input_tokens - request.prefix_tokens(cache.matched_blocks(request.blocks))
        remaining_ms -= costs.work_ms(uncached, 0, request.output_tokens)
        cache.touch(request.blocks)
        requests.append(request)
    arrivals_ms = sorted(rng.uniform(0, _DURATION_MS) for _ in requests)
    return [replace(request, arrival_ms=at_ms) for request, at_ms in zip(requests, arrivals_ms, strict=True)]


def _burst_requests(case: BurstCase, rng: random.Random) -> list[TraceRequest]:
    shared = range(_FIRST_BURST_BLOCK, _FIRST_BURST_BLOCK + case.prefix_tokens // BLOCK_TOKENS)
    input_tokens = len(shared) * BLOCK_TOKENS + 500
    return [
        TraceRequest(_BURST_START_MS + rng.uniform(0, case.arrival_window_ms), input_tokens, 200, (*shared, own_block))
        for own_block in range(shared.stop, shared.stop + BURST_REQUESTS)
    ]


@dataclass
class _SharedNetworkStorage(ClusterStorage):
    """Also records, for each worker's cache, when it will have sent every prefix that peers have asked for."""

    sending_until_ms: dict[TieredCache, float] = field(default_factory=dict)


class _SharedNetworkWorker(Worker):
    """A worker that sends one prefix at a time, and fetches a prefix only once however long its sender takes."""

    _storage: _SharedNetworkStorage

    def _plan_load(self, job: Job, now_ms: float) -> None:
        super()._plan_load(job, now_ms)
        if "peer" not in job.sources:
            return
        last_block, until_ms = job.request.blocks[job.planned_blocks - 1], self._storage.sending_until_ms
        if leader := next((other for other in self._waiting if last_block in other.request.blocks), None):
            job.resident_blocks, job.sources, job.load_ms = job.planned_blocks, [], 0.0
            job.loaded_ms = max(now_ms, leader.loaded_ms)
        else:
            holders = [cache for cache in self._storage.caches if last_block in cache.ssd]
            sender = min(holders, key=lambda cache: until_ms.get(cache, 0.0))
            job.loaded_ms = until_ms[sender] = max(now_ms, until_ms.get(sender, 0.0)) + job.load_ms

    @property
    def is_ending_prefill(self) -> bool:
        """Whether the current step ends a prefill."""
        return any(not job.remaining_tokens for job in self._prefilling)


class _HoldingCluster(Cluster):
    """Holds a request as the router machine does: until a leader reports its prefix, or the hold expires.

    Attributes:
        hold_deadlines_ms: For each job that was ever held, the time by which all its holds must end.
    """

    worker_class = _SharedNetworkWorker
    _policy: SeguePolicy

    def __init__(self, config: ReplayConfig) -> None:
        storage = _SharedNetworkStorage()
        super().__init__(config, SeguePolicy(config.workers, config.seed, config.costs, config.tiers, storage), storage)
        self.hold_deadlines_ms: dict[Job, float] = {}
        self._holds: dict[Job, Hold] = {}

    def _route(self, job: Job, now_ms: float, held: HeldPrefix | None = None) -> None:
        plan = self._policy.plan(job.index, job.request, now_ms, held)
        if plan.hold is None:
            worker = self._policy.assign(job.index, plan, now_ms)
            self._schedule(now_ms + self._costs.network_ms, partial(self._submit, worker, job))
            return
        self.hold_deadlines_ms.setdefault(job, now_ms + plan.hold.max_wait_ms)
        self._holds[job] = plan.hold
        self._schedule(now_ms + plan.hold.wait_ms, partial(self._end_hold, job, plan.hold))

    def _end_hold(self, job: Job, hold: Hold, now_ms: float) -> None:
        if self._holds.get(job) is hold:
            del self._holds[job]
            self._route(
                job, now_ms, HeldPrefix(hold.prefix, hold.tokens, max(0.0, self.hold_deadlines_ms[job] - now_ms))
            )

    def _step(self, worker: int, now_ms: float) -> None:
        engine = self._workers[worker]
        assert isinstance(engine, _SharedNetworkWorker)
        if engine.next_step_ms == now_ms and engine.is_ending_prefill:
            self._schedule(now_ms + _EARLY_HEARTBEAT_MS, partial(self._report_once, worker))
        super()._step(worker, now_ms)

    def _receive_report(self, report: WorkerReport, now_ms: float) -> None:
        super()._receive_report(report, now_ms)
        if not self._holds:
            return
        heartbeat = self._policy.heartbeat(report)
        updated = updated_prefixes(heartbeat, {hold.prefix for hold in self._holds.values()})
        for job, hold in list(self._holds.items()):
            if hold.prefix in updated and (heartbeat.worker, heartbeat.epoch) in hold.leaders:
                self._end_hold(job, hold, now_ms)
