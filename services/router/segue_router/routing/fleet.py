"""The router's view of its workers: their load, costs and cached prefixes. Times are ms on the router's clock.

The planner only reads the `Fleet`. Three sources update it: heartbeats (`observe`), replies to offers
(`observe_reply`), and the router machine's reports about its own attempts (`account`).

Heartbeats arrive about once a second, so many requests would pick the same idle worker before it reported any of them.
Like the Kubernetes scheduler, the router therefore assumes that an offer will be accepted, and adds the request's
prefill time, pages and prefixes to its worker at once. This `AssumedLoad` is dropped when the assignment ends, or when
a heartbeat arrives that must include it.

For example, an idle worker with 100 free pages gets an offer that needs 300 ms of prefill and 20 pages. The next plan
sees a queue of 300 ms and 80 free pages. The acceptance reports the pages, and a later heartbeat reports the rest.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from cachetools import LRUCache

from segue.protocol.common import AssignmentId, Candidate, GenerationRequest, Tier, WorkerProcess
from segue.protocol.worker_messages import Gone, Heartbeat, Load, OfferReply, Pace
from segue_router.routing.calibration import CostModel, is_duration
from segue_router.routing.config import ROUTING_CONFIG, RoutingConfig
from segue_router.routing.discovery import HeartbeatAccepted, WorkerRemoved
from segue_router.routing.feedback import (
    AttemptJudged,
    AttemptMeasured,
    Feedback,
    LoadAssumed,
    LoadReleased,
    OfferAccepted,
    PlannedPrompt,
)
from segue_router.routing.prefix_index import PrefixIndex
from segue_router.routing.suspension import Suspensions
from segue_router.routing.tier_index import TierIndex

_MAX_REQUESTS_WITH_EVICTED_PREFIX = 4_096
_MAX_REMEMBERED_PROCESSES = 4_096
# Offers are large, so a full worker that has not agreed to preempt for a tenant is asked again only after this long.
_PREEMPTION_BACKOFF_MS = 1_000.0
_OVERLOAD_QUEUE_MS = 5_000.0  # Timings taken behind a longer queue describe the overload and are not learned from.


@dataclass(slots=True)
class AssumedLoad:
    """The load of an assignment that its worker's heartbeats may not include yet.

    Attributes:
        work_ms: The device time of its restore and prefill.
        pages: The pages that it takes.
        prefixes: The hashes of the prefixes that it will bring onto the device.
        offered_ms: When the offer was sent.
        accepted_ms: When the acceptance arrived, or None until then.
    """

    work_ms: float
    pages: int
    prefixes: Sequence[str]
    offered_ms: float
    accepted_ms: float | None = None


@dataclass(frozen=True, slots=True)
class NetworkRestore:
    """A restore that reads from peers or the object store, and so takes bandwidth from other such restores."""

    worker: str  # The worker that restores.
    peer: str  # The worker that it reads from, or "" unless exactly one worker has the prefix.
    until_ms: float  # When the read is predicted to end.


class PreemptingOffer(NamedTuple):
    """An offer to a full worker, which can accept it only by preempting other answers."""

    assignment: AssignmentId
    backoff_until_ms: float


@dataclass(slots=True)
class PaceView:
    """The latest valid pace from a worker's heartbeats, for one kind of step."""

    step_ms: float = 0.0
    slowdown: float = 0.0
    timed_at_ms: float = -math.inf
    slowed_at_ms: float | None = None  # Since when it has been much slower than it used to be. `slow_workers` sets it.

    def update(self, pace: Pace, now_ms: float) -> None:
        if pace.step_ms and all(map(is_duration, (pace.step_ms, pace.slowdown, pace.age_ms))):
            self.step_ms = pace.step_ms
            self.slowdown = pace.if_current().slowdown
            self.timed_at_ms = now_ms - pace.age_ms


@dataclass(slots=True)
class WorkerView:
    """The state of one live worker process.

    The last six attributes are derived from the others. Call `refresh` after a change to the load or the assignments.

    Attributes:
        first_seen_ms: When the worker process's first heartbeat arrived, even if the router has lost it since.
        costs: Its calibrated costs.
        load: Queue and page counts from its latest heartbeat or offer reply. `load.active` counts all its assignments.
        load_received_ms: When `load` arrived.
        withheld: This router's tunnels to it take no new requests, for example because an operator has drained it.
        unlisted: It has been missing from the endpoint map for longer than the tunnel pool's grace period.
        unresponsive: It has missed a heartbeat or its engine is silent, and it may be lost.
        engine_expired: Its engine has been silent for so long that its requests should not wait for a handover.
        pace: Of its steps that only decode.
        prefill_pace: Of its other steps.
        assumed_loads: This router's recent assignments, in the order of their offers.
        assignments: The input tokens of each of this router's running assignments.
        own_input_tokens: Their sum.
        preempting_offers: By tenant tag, the last offer that asked the worker to preempt. It is removed when the worker
            accepts it, or at the first heartbeat after its backoff.
        other_assignments: The number of assignments from other routers.
        other_context_tokens: Their input, and the output so far of all assignments.
        idle_at_ms: When all reported and assumed prefill work should be done.
        free_pages: Reported free pages less assumed ones.
        step_ms: The time of a decode step over the current batch; 0 if the worker is idle.
        first_step_ms: The time of a decode step once one more request has joined the batch.
        rank_batch_size: The mean `batch_size` of its data-parallel ranks. A request shares its steps with only one.
        rank_context_tokens: The mean total length of a rank's sequences.
    """

    worker: str
    heartbeat: Heartbeat
    first_seen_ms: float
    costs: CostModel = field(default_factory=CostModel)
    load: Load = field(default_factory=Load)
    load_received_ms: float = 0.0
    withheld: bool = False
    unlisted: bool = False
    unresponsive: bool = False
    engine_expired: bool = False
    pace: PaceView = field(default_factory=PaceView)
    prefill_pace: PaceView = field(default_factory=PaceView)
    assumed_loads: dict[AssignmentId, AssumedLoad] = field(default_factory=dict)
    assignments: dict[AssignmentId, int] = field(default_factory=dict)
    own_input_tokens: int = 0
    preempting_offers: dict[str, PreemptingOffer] = field(default_factory=dict)
    other_assignments: int = 0
    other_context_tokens: int = 0
    idle_at_ms: float = 0.0
    free_pages: int = 0
    step_ms: float = 0.0
    first_step_ms: float = 0.0
    rank_batch_size: float = 0.0
    rank_context_tokens: float = 0.0

    @property
    def paces(self) -> tuple[PaceView, PaceView]:
        return self.pace, self.prefill_pace

    @property
    def slowdown(self) -> float:
        return max(self.pace.slowdown, self.prefill_pace.slowdown)

    @property
    def process(self) -> WorkerProcess:
        return WorkerProcess(self.worker, self.heartbeat.epoch)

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
        self.load = load if is_duration(load.queue_ms) else replace(load, queue_ms=self.queue_ms(now_ms))
        self.load_received_ms = now_ms
        self.other_assignments = max(0, load.active - len(self.assignments))
        self.other_context_tokens = max(0, load.context_tokens - self.own_input_tokens)
        self.refresh()

    def refresh(self) -> None:
        """Recompute the derived attributes, which every decision reads for every worker."""
        self.idle_at_ms = self.load_received_ms + self.load.queue_ms
        self.free_pages = self.load.pages.free
        for assumed in self.assumed_loads.values():
            self.idle_at_ms = max(self.idle_at_ms, assumed.offered_ms) + assumed.work_ms
            self.free_pages = max(0, self.free_pages - assumed.pages)
        self.step_ms = self.costs.decode_step_ms(self.batch_size)
        self.first_step_ms = self.costs.decode_step_ms(self.batch_size + 1)
        ranks = self.heartbeat.ranks or 1
        self.rank_batch_size = self.batch_size / ranks
        # The output of an assignment that has just ended is in `other_context_tokens` until the next report.
        context_tokens = self.other_context_tokens + self.own_input_tokens if self.batch_size else 0
        self.rank_context_tokens = context_tokens / ranks


@dataclass(frozen=True, slots=True)
class LeavingWorkers:
    """The worker processes whose streams should be handed over. Each report to the router machine replaces the last."""

    draining_or_slow: tuple[WorkerProcess, ...] = ()  # Their streams still get tokens.
    unresponsive: tuple[WorkerProcess, ...] = ()
    staying_workers: int = 0  # The number of workers that take requests.
    # A part of `unresponsive`, limited to variants with a staying worker.
    engine_expired: tuple[WorkerProcess, ...] = ()
    slow: tuple[WorkerProcess, ...] = ()  # The part of `draining_or_slow` that is not draining.

    @property
    def processes(self) -> tuple[WorkerProcess, ...]:
        """All of them. The unresponsive ones come first, because their streams are stalled."""
        return tuple(dict.fromkeys(self.unresponsive + self.draining_or_slow))

    def cause(self, process: WorkerProcess) -> str:
        """Return why one of them is leaving, as `Failover.handover_cause` in decisions.proto."""
        if process in self.unresponsive:
            return "unresponsive"
        return "slow" if process in self.slow else "draining"

    def __contains__(self, process: WorkerProcess | None) -> bool:
        return process in self.draining_or_slow or process in self.unresponsive


class Fleet:
    """All live workers.

    Args:
        config: The parameters of routing.
        on_suspension: Called with a worker and whether it is now suspended.

    Attributes:
        suspensions: The workers that get no requests, because they fail too many or are slow.
        prefix_index: The prefixes on the workers' devices.
        tier_index: The chunks in their RAM and on their SSDs.
    """

    def __init__(
        self, config: RoutingConfig = ROUTING_CONFIG, on_suspension: Callable[[str, bool], None] = lambda *_: None
    ) -> None:
        self.config = config
        self.suspensions = Suspensions(self._ready_models, self._engine_timeout_ms, on_suspension)
        self.prefix_index = PrefixIndex()
        self.tier_index = TierIndex()
        self._views: dict[str, WorkerView] = {}
        self._first_seen_ms: LRUCache[WorkerProcess, float] = LRUCache(_MAX_REMEMBERED_PROCESSES)
        self._assigned: dict[AssignmentId, WorkerView] = {}  # The worker of each running assignment.
        self._network_restores: dict[AssignmentId, NetworkRestore] = {}
        # By request id, the result of `workers_with_evicted_prefix`.
        self._evicted_on: LRUCache[str, frozenset[str]] = LRUCache(_MAX_REQUESTS_WITH_EVICTED_PREFIX)

    def view(self, worker: str) -> WorkerView | None:
        """Return a worker's state, or None if it is not live."""
        return self._views.get(worker)

    def views(self) -> Mapping[str, WorkerView]:
        """Return all live workers by id."""
        return self._views

    def network_restores(self, now_ms: float) -> list[NetworkRestore]:
        """Return this router's restores that should still be reading from peers or the object store."""
        return [restore for restore in self._network_restores.values() if now_ms < restore.until_ms]

    def takes_requests(self, view: WorkerView) -> bool:
        """Return whether a worker's capacity counts, because it is not draining, unresponsive or suspended."""
        return not (view.draining or view.unresponsive or view.worker in self.suspensions.suspended)

    def leaving(self) -> LeavingWorkers:
        """Return the worker processes that are draining, suspended for being slow, or unresponsive.

        An unlisted worker counts as draining.
        """
        views = self._views.values()
        slow = set(self.suspensions.slow).intersection(self.suspensions.suspended)
        draining_or_slow = [view for view in views if view.heartbeat.draining or view.unlisted or view.worker in slow]
        staying = [view for view in views if self.takes_requests(view)]
        served = {fingerprint for view in staying for fingerprint in view.heartbeat.models}
        expired = [view for view in views if view.engine_expired and served.intersection(view.heartbeat.models)]
        return LeavingWorkers(
            draining_or_slow=tuple(view.process for view in draining_or_slow),
            unresponsive=tuple(view.process for view in views if view.unresponsive),
            staying_workers=len(staying),
            engine_expired=tuple(view.process for view in expired),
            slow=tuple(view.process for view in draining_or_slow if not (view.heartbeat.draining or view.unlisted)),
        )

    def workers_that_may_preempt(self, request: GenerationRequest, now_ms: float) -> set[str]:
        """Return the workers that may accept a request although they are full, by preempting other answers.

        A worker preempts in two cases, but never for a prefetch:

        - Another tenant has the largest share of the worker (`load.dominant_tenant`, which is "" for none).
        - The request is interactive, and its own tenant has background work there (`load.background_tenants`).
        """
        if request.prefetch:
            return set()

        tenant = request.tenant_tag
        is_interactive = not request.is_background
        workers = set()
        for worker, view in self._views.items():
            another_tenant_dominates = view.load.dominant_tenant not in ("", tenant)
            if another_tenant_dominates or (is_interactive and tenant in view.load.background_tenants):
                last_offer = view.preempting_offers.get(tenant)
                if last_offer is None or now_ms >= last_offer.backoff_until_ms:
                    workers.add(worker)
        return workers

    def observe(self, accepted: HeartbeatAccepted, now_ms: float) -> None:
        """Apply a heartbeat. A new epoch means a restarted process, about which nothing is known yet."""
        heartbeat = accepted.heartbeat
        worker = heartbeat.worker
        view = self._view_of_process(worker, heartbeat.epoch)
        if view is None:
            view = self._add_process(heartbeat, now_ms)
            readiness_changed = True
        else:
            previous = view.heartbeat
            readiness_changed = previous.draining != heartbeat.draining or previous.models != heartbeat.models

        # A heartbeat normally lists only the changes to the device's prefixes. If it lists all of them, or follows lost
        # heartbeats, `reset` discards the known ones. After a loss, `apply_resident` is False until all are listed.
        if accepted.apply_resident:
            self.prefix_index.apply(heartbeat, now_ms, accepted.reset)
        elif accepted.reset:
            self.prefix_index.forget(worker)
        self.tier_index.apply(heartbeat)

        for assignment, assumed in list(view.assumed_loads.items()):
            if self._is_reported_by_now(assumed, now_ms):
                self._drop_assumed_load(view, assignment)
        view.preempting_offers = {
            tenant: offer for tenant, offer in view.preempting_offers.items() if now_ms < offer.backoff_until_ms
        }

        view.heartbeat = heartbeat
        view.unresponsive = accepted.unresponsive
        view.engine_expired = accepted.unresponsive and accepted.engine_expired
        view.costs.update(heartbeat)
        view.set_load(heartbeat.load, now_ms)
        view.pace.update(heartbeat.pace, now_ms)
        view.prefill_pace.update(heartbeat.prefill_pace, now_ms)
        if readiness_changed:  # The number of ready workers limits how many may be suspended.
            self.suspensions.update()

    def observe_reply(self, worker: str, reply: OfferReply, now_ms: float) -> None:
        """Apply the load in an offer reply, and stop assuming the parts of it that the reply includes.

        A reply includes the prefill time of earlier accepted assignments, and the pages of this one if it is accepted.
        It lists no prefixes, so assumed prefixes stay until the next heartbeat.
        """
        view = self._view_of_process(worker, reply.epoch)
        if view is None:
            return
        for assignment, assumed in view.assumed_loads.items():
            if assumed.accepted_ms is not None:
                assumed.work_ms = 0.0
            is_accepted_now = reply.accepted and assignment == reply.assignment
            if is_accepted_now or self._is_reported_by_now(assumed, now_ms):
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
        self.tier_index.unresponsive_workers = workers

    def forget(self, removed: WorkerRemoved) -> None:
        """Remove a worker process that is gone."""
        view = self._view_of_process(removed.worker, removed.epoch)
        if view:
            self._remove(view)

    def invalidate_prefix(self, request_id: str, candidate: Candidate) -> None:
        """Drop a candidate's prefix from the index after its worker has declined with PREFIX_GONE."""
        if self._view_of_process(candidate.worker, candidate.epoch):
            tier = Tier.INFLIGHT if candidate.tier is Tier.INFLIGHT else Tier.GPU
            self.prefix_index.drop(candidate.worker, Gone(candidate.prefix_hash, tier))
            earlier = self.workers_with_evicted_prefix(request_id)
            self._evicted_on[request_id] = earlier | {candidate.worker}

    def workers_with_evicted_prefix(self, request_id: str) -> frozenset[str]:
        """Return the workers that declined a request with PREFIX_GONE. Its plans ignore their device pages.

        Until the next heartbeat, the index still lists every shorter prefix of the evicted sequence. Offering each of
        those would use up the request's attempts, and dropping them all would forget the ones that are still cached.
        The set is cleared when one of the request's offers is accepted.
        """
        return self._evicted_on.get(request_id, frozenset())

    def account(self, feedback: Feedback, now_ms: float) -> None:
        """Apply the router machine's feedback about one assignment.

        A successful attempt produces these in order: `LoadAssumed` (its offer is sent), `OfferAccepted`,
        `AttemptMeasured` (its times, for calibration), `AttemptJudged` (it completed or failed) and `LoadReleased` (it
        has ended).
        """
        assignment = feedback.assignment
        if isinstance(feedback, LoadAssumed):
            self._assume_load(assignment, feedback.candidate, feedback.prompt, now_ms)
            return
        view = self._assigned.get(assignment)
        if view is None:
            return
        match feedback:
            case OfferAccepted():
                self._evicted_on.pop(assignment.request_id, None)
                view.preempting_offers = {
                    tenant: offer for tenant, offer in view.preempting_offers.items() if offer.assignment != assignment
                }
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
            case LoadReleased():
                del self._assigned[assignment]
                view.own_input_tokens -= view.assignments.pop(assignment)
                self._network_restores.pop(assignment, None)
                self._drop_assumed_load(view, assignment)
                view.refresh()

    def _assume_load(
        self, assignment: AssignmentId, candidate: Candidate, prompt: PlannedPrompt, now_ms: float
    ) -> None:
        """Record an offer as if its worker had already accepted it."""
        view = self._view_of_process(candidate.worker, candidate.epoch)
        if view is None:
            return

        self.suspensions.offered(view.worker, now_ms)
        if prompt.preempting_tenant is not None:  # The workers were full, so this offer asks for a preemption.
            backoff_until_ms = now_ms + _PREEMPTION_BACKOFF_MS
            view.preempting_offers[prompt.preempting_tenant] = PreemptingOffer(assignment, backoff_until_ms)
        if prompt.device_prefix:
            self.prefix_index.record_use(prompt.device_prefix, view.worker, is_retry=assignment.attempt > 1)
        if candidate.tier in (Tier.PEER, Tier.OBJECT):
            self._network_restores = {
                key: restore for key, restore in self._network_restores.items() if now_ms < restore.until_ms
            }
            self._network_restores[assignment] = NetworkRestore(
                view.worker, prompt.only_peer, now_ms + candidate.load_ms
            )

        # Predict when each chunk will be on the device, so that later requests with this prefix can wait for it.
        prefill_start_ms = now_ms + max(candidate.queue_ms, candidate.load_ms) + candidate.restore_ms
        ready_ms_by_hash = {
            chunk.hash: prefill_start_ms + max(0, chunk.end - candidate.cached_tokens) * candidate.prefill_ms_per_token
            for workers, chunks in self.prefix_index.group_by_workers(prompt.chunks.get(candidate.fingerprint, ()))
            if view.worker not in workers
            for chunk in chunks
        }
        prefixes = self.prefix_index.assume(view.worker, ready_ms_by_hash)

        # The first decode step is shared with the rest of the batch, so it does not lengthen the queue.
        work_ms = candidate.restore_ms + candidate.compute_tokens * candidate.prefill_ms_per_token
        view.assumed_loads[assignment] = AssumedLoad(work_ms, candidate.needed_pages, prefixes, now_ms)
        input_tokens = candidate.cached_tokens + candidate.compute_tokens
        view.assignments[assignment] = input_tokens
        view.own_input_tokens += input_tokens
        self._assigned[assignment] = view
        view.refresh()

    def _drop_assumed_load(self, view: WorkerView, assignment: AssignmentId) -> None:
        assumed = view.assumed_loads.pop(assignment, None)
        if assumed:
            self.prefix_index.unassume(view.worker, assumed.prefixes)

    def _is_reported_by_now(self, assumed: AssumedLoad, now_ms: float) -> bool:
        """Return whether a report that arrives now must include the assignment, because it was accepted earlier.

        A report that the worker sent before it accepted can arrive just after the acceptance. A report therefore counts
        only if it arrives at least `settle_ms` after the acceptance.
        """
        return assumed.accepted_ms is not None and now_ms >= assumed.accepted_ms + self.config.settle_ms

    def _engine_timeout_ms(self, worker: str) -> int:
        return self._views[worker].heartbeat.engine_timeout_ms

    def _ready_models(self) -> dict[str, Sequence[str]]:
        return {worker: view.heartbeat.models for worker, view in self._views.items() if not view.draining}

    def _view_of_process(self, worker: str, epoch: int) -> WorkerView | None:
        """Return a worker's state unless it has been removed or restarted since that epoch."""
        view = self._views.get(worker)
        return view if view is not None and view.heartbeat.epoch == epoch else None

    def _add_process(self, heartbeat: Heartbeat, now_ms: float) -> WorkerView:
        """Create the state of the process that sent a heartbeat, in place of its worker's previous process."""
        worker = heartbeat.worker
        if worker in self._views:
            self._remove(self._views[worker])
        # A process that returns after a timeout or a broken link keeps its time, so that it does not look restarted.
        first_seen_ms = self._first_seen_ms.setdefault(WorkerProcess(worker, heartbeat.epoch), now_ms)
        view = WorkerView(worker, heartbeat, first_seen_ms)
        self._views[worker] = view
        return view

    def _remove(self, view: WorkerView) -> None:
        del self._views[view.worker]
        for assignment in view.assignments:
            self._assigned.pop(assignment, None)
            self._network_restores.pop(assignment, None)
            self._drop_assumed_load(view, assignment)
        self.suspensions.forget(view.worker)
        self.tier_index.forget(view.worker)
        self.prefix_index.forget(view.worker)
