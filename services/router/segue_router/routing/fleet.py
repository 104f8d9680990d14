"""The router's view of its workers: load, costs and cached prefixes. Times are ms on the router's clock.

Heartbeats arrive about once a second, which is too slow to reflect a run of routing decisions. So each offer adds
*assumed load* to its worker at once: its prefill time, its pages and the prefixes it will compute. Assumed load is
dropped when the assignment ends or when a heartbeat arrives that must include it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from cachetools import LRUCache

from segue.continuation import chain as chains
from segue.protocol.messages import (
    AssignmentId,
    Candidate,
    GenerationRequest,
    Gone,
    Heartbeat,
    Load,
    OfferReply,
    Process,
    Tier,
)
from segue_router.routing.calibration import CostModel, OverheadEstimator
from segue_router.routing.config import ROUTING_CONFIG, RoutingConfig
from segue_router.routing.discovery import HeartbeatAccepted, WorkerRemoved
from segue_router.routing.feedback import (
    AttemptJudged,
    AttemptMeasured,
    Burst,
    Feedback,
    LoadAssumed,
    LoadReleased,
    OfferAccepted,
    PlannedPrompt,
)
from segue_router.routing.prefix_index import PrefixIndex
from segue_router.routing.suspension import Suspensions
from segue_router.routing.tier_index import TierIndex

_MAX_REQUESTS_WITH_STALE_WORKERS = 4_096
_MAX_BURSTS = 4_096
_MAX_REMEMBERED_PROCESSES = 4_096
_CLAIM_BACKOFF_MS = 1_000.0  # An offer carries the whole prompt, so a declined claim is not repeated sooner.
_OVERLOAD_QUEUE_MS = 5_000.0  # Timings taken behind a longer queue describe the overload and are not learned from.


@dataclass(slots=True)
class AssumedLoad:
    """The load of an assignment that its worker's heartbeats may not include yet."""

    work_ms: float
    pages: int
    prefixes: Sequence[str]
    offered_ms: float
    accepted_ms: float | None = None


@dataclass(frozen=True, slots=True)
class RemoteLoad:
    """A restore from peers or the object store that should end at `until_ms`. `peer` is its only peer, or empty."""

    worker: str
    peer: str
    until_ms: float


@dataclass(slots=True)
class WorkerView:
    """The state of one live worker process.

    Attributes:
        worker: The worker's id.
        heartbeat: Its latest heartbeat.
        first_seen_ms: When its process's first heartbeat arrived, even if the router has lost it since.
        costs: Its calibrated costs.
        load: Queue and page counts from its latest heartbeat or offer reply.
        load_received_ms: When `load` arrived.
        withheld: An operator has drained the worker at this router.
        expired: It has been missing from the endpoint map for longer than its grace period.
        unresponsive: It has missed a heartbeat, and may be lost.
        assumed_loads: This router's recent assignments, in the order of their offers.
        assignments: All of this router's running assignments, each with its predicted first decode step in ms.
        claims: By tenant tag, the last offer that was sent although the worker was full, unless it was accepted.
        other_assignments: The number of assignments from other routers.
        idle_at_ms: When all reported and assumed prefill work should be done.
        free_pages: Reported free pages less assumed ones.
        step_ms: The time of a decode step over the current batch; 0 if the worker is idle.
        first_step_ms: The time of a decode step once one more request has joined the batch.
    """

    worker: str
    heartbeat: Heartbeat
    first_seen_ms: float
    costs: CostModel = field(default_factory=CostModel)
    load: Load = field(default_factory=Load)
    load_received_ms: float = 0.0
    withheld: bool = False
    expired: bool = False
    unresponsive: bool = False
    assumed_loads: dict[AssignmentId, AssumedLoad] = field(default_factory=dict)
    assignments: dict[AssignmentId, float] = field(default_factory=dict)
    claims: dict[str, tuple[AssignmentId, float]] = field(default_factory=dict)
    other_assignments: int = 0
    idle_at_ms: float = 0.0
    free_pages: int = 0
    step_ms: float = 0.0
    first_step_ms: float = 0.0

    @property
    def draining(self) -> bool:
        """Whether the worker must not get new requests."""
        return self.heartbeat.draining or self.withheld

    @property
    def batch_size(self) -> int:
        """The number of sequences that will be decoding when a new request samples its first token."""
        return self.other_assignments + len(self.assignments)

    def queue_ms(self, now_ms: float) -> float:
        """Return the prefill work ahead of a new request."""
        return max(0.0, self.idle_at_ms - now_ms)

    def set_load(self, load: Load, now_ms: float) -> None:
        """Store the counts that the worker has just reported."""
        self.load = load
        self.load_received_ms = now_ms
        self.other_assignments = max(0, load.active - len(self.assignments))
        self.refresh()

    def refresh(self) -> None:
        """Recompute the last four attributes, which are stored because every decision reads them for every worker."""
        self.idle_at_ms = self.load_received_ms + self.load.queue_ms
        self.free_pages = self.load.pages.free
        for assumed in self.assumed_loads.values():
            self.idle_at_ms = max(self.idle_at_ms, assumed.offered_ms) + assumed.work_ms
            self.free_pages = max(0, self.free_pages - assumed.pages)
        self.step_ms = self.costs.decode_step_ms(self.batch_size)
        self.first_step_ms = self.costs.decode_step_ms(self.batch_size + 1)


@dataclass(frozen=True, slots=True)
class LeavingWorkers:
    """The worker processes whose streams should be handed over. Each report to the router machine replaces the last."""

    draining: tuple[Process, ...] = ()
    unresponsive: tuple[Process, ...] = ()
    staying_workers: int = 0  # The workers that take requests.

    @property
    def processes(self) -> tuple[Process, ...]:
        """All of them. The unresponsive ones come first, because their streams are stalled."""
        return tuple(dict.fromkeys(self.unresponsive + self.draining))

    def __contains__(self, process: Process | None) -> bool:
        return process in self.draining or process in self.unresponsive


class Fleet:
    """All live workers. It is updated by discovery, by offer replies and by feedback from the router machine.

    `on_suspension` is called with a worker and whether it is now suspended.
    """

    def __init__(
        self, config: RoutingConfig = ROUTING_CONFIG, on_suspension: Callable[[str, bool], None] = lambda *_: None
    ) -> None:
        self.config = config
        self.suspensions = Suspensions(self._ready_models, self._engine_timeout_ms, on_suspension)
        self.index = PrefixIndex()
        self.held = TierIndex()
        self.overhead = OverheadEstimator()
        self._views: dict[str, WorkerView] = {}
        self._first_seen_ms: LRUCache[Process, float] = LRUCache(_MAX_REMEMBERED_PROCESSES)
        self._assigned: dict[AssignmentId, WorkerView] = {}
        self._remote_loads: dict[AssignmentId, RemoteLoad] = {}
        self._stale_workers: LRUCache[str, frozenset[str]] = LRUCache(_MAX_REQUESTS_WITH_STALE_WORKERS)
        self._bursts: dict[str, Burst] = {}  # oldest first

    def view(self, worker: str) -> WorkerView | None:
        """Return a worker's state, or None if it is not live."""
        return self._views.get(worker)

    def views(self) -> Mapping[str, WorkerView]:
        """Return all live workers by id."""
        return self._views

    def remote_loads(self, now_ms: float) -> list[RemoteLoad]:
        """Return this router's restores that should still be reading from peers or the object store."""
        return [load for load in self._remote_loads.values() if now_ms < load.until_ms]

    def takes_requests(self, view: WorkerView) -> bool:
        """Return whether a worker's capacity counts, because it is not draining, unresponsive or suspended."""
        return not (view.draining or view.unresponsive or view.worker in self.suspensions.suspended)

    def leaving(self) -> LeavingWorkers:
        """Return the worker processes that are draining or unresponsive. An expired one counts as draining."""
        views = self._views.values()
        draining = [view for view in views if view.heartbeat.draining or view.expired]
        return LeavingWorkers(
            draining=tuple((view.worker, view.heartbeat.epoch) for view in draining),
            unresponsive=tuple((view.worker, view.heartbeat.epoch) for view in views if view.unresponsive),
            staying_workers=sum(map(self.takes_requests, views)),
        )

    def claimable_workers(self, request: GenerationRequest, now_ms: float) -> set[str]:
        """Return the workers that may preempt answers for a request, unless they just declined its tenant.

        On those, another tenant holds the most, or the request's own tenant has background work that yields to it.
        A prefetch preempts no answer.
        """
        if request.prefetch:
            return set()
        tenant = request.tenant_tag
        is_interactive = not request.is_background
        return {
            worker
            for worker, view in self._views.items()
            if (
                view.load.dominant_tenant not in ("", tenant)
                or (is_interactive and tenant in view.load.background_tenants)
            )
            and (tenant not in view.claims or now_ms >= view.claims[tenant][1] + _CLAIM_BACKOFF_MS)
        }

    def active_burst(self, chunks: Sequence[chains.Node], now_ms: float) -> Burst | None:
        """Return the unexpired burst to which a prompt with these chunks belongs."""
        for chunk in chunks:
            burst = self._bursts.get(chunk.hash)
            if burst is not None and now_ms < burst.expires_ms:
                return burst
        return None

    def observe(self, accepted: HeartbeatAccepted, now_ms: float) -> None:
        """Apply a heartbeat. A new epoch means a restarted process, about which nothing is known yet."""
        heartbeat = accepted.heartbeat
        worker = accepted.heartbeat.worker
        view = self._process(worker, heartbeat.epoch)
        before = view and (view.heartbeat.draining, view.heartbeat.models)
        if view is None:
            if worker in self._views:
                self._remove(self._views[worker])
            # A process that returns from a silence or a broken link must not pass for a restarted one.
            first_seen_ms = self._first_seen_ms.setdefault((worker, heartbeat.epoch), now_ms)
            view = self._views[worker] = WorkerView(worker, heartbeat, first_seen_ms)
        if accepted.apply_resident:
            self.index.apply(heartbeat, now_ms, accepted.reset)
        elif accepted.reset:
            self.index.forget(worker)
        self.held.apply(heartbeat)
        for assignment, assumed in list(view.assumed_loads.items()):
            if self._is_settled(assumed, now_ms):
                self._drop_assumed_load(view, assignment)
        view.claims = {tenant: claim for tenant, claim in view.claims.items() if now_ms < claim[1] + _CLAIM_BACKOFF_MS}
        view.heartbeat = heartbeat
        view.unresponsive = False
        view.costs.update(heartbeat)
        view.set_load(heartbeat.load, now_ms)
        if before != (heartbeat.draining, heartbeat.models):
            self.suspensions.update()

    def observe_reply(self, worker: str, reply: OfferReply, now_ms: float) -> None:
        """Apply the counts in an offer reply.

        They include earlier accepted assignments, and the pages but not the prefill time of this one. A reply lists no
        prefixes, so assumed prefixes stay until the next heartbeat.
        """
        view = self._process(worker, reply.epoch)
        if view is None:
            return
        for assignment, assumed in view.assumed_loads.items():
            if assumed.accepted_ms is not None:
                assumed.work_ms = 0.0
            if self._is_settled(assumed, now_ms) or (reply.accepted and assignment == reply.assignment):
                assumed.pages = 0
        view.set_load(reply.load, now_ms)

    def withhold(self, worker: str, withheld: bool) -> None:
        """Stop or resume offers to a worker from this router, whatever its heartbeats report."""
        view = self._views.get(worker)
        if view and view.withheld != withheld:
            view.withheld = withheld
            self.suspensions.update()

    def set_unresponsive(self, workers: Collection[str]) -> None:
        """Avoid exactly these workers, both for requests and as peers from which to restore."""
        for worker, view in self._views.items():
            view.unresponsive = worker in workers
        self.held.hidden = workers

    def forget(self, removed: WorkerRemoved) -> None:
        """Remove a worker process that is gone."""
        view = self._process(removed.worker, removed.epoch)
        if view:
            self._remove(view)

    def invalidate_prefix(self, request_id: str, candidate: Candidate) -> None:
        """Drop a candidate's prefix from the index after its worker has declined with PREFIX_GONE."""
        if self._process(candidate.worker, candidate.epoch):
            tier = Tier.INFLIGHT if candidate.tier is Tier.INFLIGHT else Tier.GPU
            self.index.drop(candidate.worker, Gone(candidate.prefix_hash, tier))
            self._stale_workers[request_id] = self.stale_workers(request_id) | {candidate.worker}

    def stale_workers(self, request_id: str) -> frozenset[str]:
        """Return the workers whose device pages a request must not count on, until one of its offers is accepted.

        The index lists an evicted sequence at every chunk until the next heartbeat. Trying each shorter prefix in turn
        would use up the request's attempts, and dropping them all would forget those that are still cached.
        """
        return self._stale_workers.get(request_id, frozenset())

    def account(self, feedback: Feedback, now_ms: float) -> None:
        """Apply the router machine's feedback about one assignment."""
        assignment = feedback.assignment
        if isinstance(feedback, LoadAssumed):
            self._assume_load(assignment, feedback.candidate, feedback.prompt, now_ms)
            return
        view = self._assigned.get(assignment)
        if view is None:
            return
        match feedback:
            case OfferAccepted():
                self._stale_workers.pop(assignment.request_id, None)
                view.claims = {tenant: claim for tenant, claim in view.claims.items() if claim[0] != assignment}
                assumed = view.assumed_loads.get(assignment)
                if assumed:
                    assumed.accepted_ms = now_ms
            case AttemptJudged(completed=True):
                self.suspensions.completed(view.worker, assignment.request_id, feedback.tenant, now_ms)
            case AttemptJudged():
                self.suspensions.failed(view.worker, assignment.request_id, now_ms)
            case AttemptMeasured():
                if feedback.candidate.queue_ms <= _OVERLOAD_QUEUE_MS:
                    view.costs.learn(feedback.candidate, feedback.timings)
                    self.overhead.learn(feedback.candidate, feedback.timings, view.assignments[assignment])
            case LoadReleased():
                del self._assigned[assignment], view.assignments[assignment]
                self._remote_loads.pop(assignment, None)
                self._drop_assumed_load(view, assignment)
                view.refresh()

    def _assume_load(
        self, assignment: AssignmentId, candidate: Candidate, prompt: PlannedPrompt, now_ms: float
    ) -> None:
        view = self._process(candidate.worker, candidate.epoch)
        if view is None:
            return
        self.suspensions.offered(view.worker, now_ms)
        if prompt.claimant is not None:
            view.claims[prompt.claimant] = (assignment, now_ms)
        if prompt.burst is not None:
            self._register_burst(prompt.burst, now_ms).record(assignment.request_id, view.worker)
        if candidate.tier in (Tier.PEER, Tier.OBJECT):
            self._remote_loads = {key: load for key, load in self._remote_loads.items() if now_ms < load.until_ms}
            self._remote_loads[assignment] = RemoteLoad(view.worker, prompt.only_peer, now_ms + candidate.load_ms)
        prefill_start_ms = now_ms + max(candidate.queue_ms, candidate.load_ms) + candidate.restore_ms
        arrivals = {
            chunk.hash: prefill_start_ms + max(0, chunk.end - candidate.cached_tokens) * candidate.prefill_ms_per_token
            for chunk in prompt.chunks.get(candidate.fingerprint, ())
            if view.worker not in self.index.in_gpu(chunk.hash)
        }
        prefixes = self.index.assume(view.worker, arrivals)
        # The first decode step is shared with the rest of the batch, so it does not lengthen the queue.
        work_ms = candidate.restore_ms + candidate.compute_tokens * candidate.prefill_ms_per_token
        view.assumed_loads[assignment] = AssumedLoad(work_ms, candidate.needed_pages, prefixes, now_ms)
        view.assignments[assignment] = view.first_step_ms
        self._assigned[assignment] = view
        view.refresh()

    def _register_burst(self, burst: Burst, now_ms: float) -> Burst:
        """Drop expired bursts, add this one unless its key is taken, and return the registered burst."""
        while self._bursts:
            oldest = next(iter(self._bursts.values()))
            if now_ms < oldest.expires_ms and len(self._bursts) < _MAX_BURSTS:
                break
            del self._bursts[oldest.key]
        return self._bursts.setdefault(burst.key, burst) if now_ms < burst.expires_ms else burst

    def _drop_assumed_load(self, view: WorkerView, assignment: AssignmentId) -> None:
        assumed = view.assumed_loads.pop(assignment, None)
        if assumed:
            self.index.unassume(view.worker, assumed.prefixes)

    def _is_settled(self, assumed: AssumedLoad, now_ms: float) -> bool:
        """Return whether counts that arrive now must include the assignment."""
        return assumed.accepted_ms is not None and now_ms >= assumed.accepted_ms + self.config.settle_ms

    def _engine_timeout_ms(self, worker: str) -> int:
        return self._views[worker].heartbeat.engine_timeout_ms

    def _ready_models(self) -> dict[str, Sequence[str]]:
        return {worker: view.heartbeat.models for worker, view in self._views.items() if not view.draining}

    def _process(self, worker: str, epoch: int) -> WorkerView | None:
        """Return a worker's state unless it has been removed or restarted since that epoch."""
        view = self._views.get(worker)
        return view if view is not None and view.heartbeat.epoch == epoch else None

    def _remove(self, view: WorkerView) -> None:
        del self._views[view.worker]
        for assignment in view.assignments:
            self._assigned.pop(assignment, None)
            self._remote_loads.pop(assignment, None)
            self._drop_assumed_load(view, assignment)
        self.suspensions.forget(view.worker)
        self.held.forget(view.worker)
        self.index.forget(view.worker)
