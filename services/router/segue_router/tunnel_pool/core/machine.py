"""The tunnel pool's state machine. It takes an event and the time, returns effects, and performs no I/O.

The pool keeps writers open to worker endpoints so that every cell stays reachable. It fills each endpoint up to its
floor, moves each writer from Warm to Active to Draining, and swaps generations.

The machine is level-triggered, like a Kubernetes controller. An event updates only the state that it is about. Then
`_reconcile` compares the whole state with the policy, in the same order of steps for every event. Opening and closing
a route are the hot path: they only change a count, unless they wake an idle cell or empty a draining writer.

A reconciliation takes time in proportion to the number of endpoints, and a start or a swap causes several events per
endpoint. In a large pool, events about single writers therefore share a reconciliation. Meanwhile, the dials that the
last one could not start yet take the places of those that finish.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable

from segue_router.tunnel_pool.core.endpoints import DesiredMap, EndpointSet, MapChanges, MapDebouncer
from segue_router.tunnel_pool.core.events import (
    BeginShutdown,
    BindHeld,
    CloseWriter,
    CommitGeneration,
    Connected,
    DialAbandoned,
    DialFailed,
    DrainWorker,
    Effects,
    EndReason,
    HealthChanged,
    HeartbeatReceived,
    Identified,
    MapRead,
    Notice,
    NoticeKind,
    PoolEvent,
    ProbeEnded,
    RouteBound,
    RouteUnbound,
    SetPolicy,
    SwapGeneration,
    Tick,
    WriterEnded,
)
from segue_router.tunnel_pool.core.floor import Floors, FloorTarget, add_stand_ins
from segue_router.tunnel_pool.core.generation import (
    Assessment,
    CommitObstacle,
    GenerationKey,
    Generations,
    PendingGeneration,
    Trigger,
    assess,
    is_fresh,
    is_replaced,
    uncovered,
)
from segue_router.tunnel_pool.core.inventory import (
    Contour,
    Coverage,
    Inventory,
    Transition,
    WriterRecord,
    cells_of,
    count_coverage,
    fallback_can_end,
    groups_of,
    sole_endpoints,
    sweep_draining,
)
from segue_router.tunnel_pool.core.model import (
    Cell,
    Endpoint,
    EndpointKey,
    PoolBugError,
    RandomSource,
    WorkerTarget,
    WriterId,
)
from segue_router.tunnel_pool.core.policy import PoolPolicy, StaleMode
from segue_router.tunnel_pool.core.readiness import Readiness, ReadinessGate, Shutdown, ShutdownStage
from segue_router.tunnel_pool.core.refill import UNREACHABLE_FAILURES, Dial, DialRequest, Probes, Refill
from segue_router.tunnel_pool.core.replacement import ReplacementPhase, Replacements, Rotation
from segue_router.tunnel_pool.core.selection import LoadOf, WriterSelector

TICK_S = 1.0
"""The default maximum time between two reconciliations."""
REINIT_JITTER = 0.1
"""The maximum random deviation from `reinit_interval_s`, as a fraction. It keeps routers from swapping together."""
STALE_TTL_S = 90.0
"""The time for which old writers fill a new generation's gaps when `stale_mode` is "ttl"."""
ENDPOINTS_PER_DEFERRED_EVENT = 4
"""For each this many endpoints, one event about a single writer may wait for a later reconciliation."""
DEFERRAL_PER_ENDPOINT_S = 0.001
"""An event about a single writer waits at most this long, times the number of endpoints, for a reconciliation."""

_WRITER_EVENTS = (Connected, DialFailed, DialAbandoned, WriterEnded, HealthChanged, Identified, RouteUnbound)


class PoolCore:
    """Decides which tunnels to dial, use, drain and close.

    Not reentrant. Times are the caller's monotonic seconds. The components are public so that telemetry can read them.
    """

    def __init__(
        self, policy: PoolPolicy, rng: RandomSource, now: float = 0.0, tick_s: float = TICK_S, cpus: int = 1
    ) -> None:
        self.policy = policy
        self.debouncer = MapDebouncer()
        self.endpoints = EndpointSet()
        self.inventory = Inventory()
        self.floors = Floors(cpus)
        self.targets: dict[EndpointKey, FloorTarget] = {}
        self.refill = Refill()
        self.probes = Probes()
        self.replacements = Replacements()
        self.generations = Generations()
        self.selector = WriterSelector()
        self.shutdown = Shutdown()
        self._rotation = Rotation()
        self._gate = ReadinessGate()
        self._rng = rng
        self._tick_s = tick_s
        self._wake_at = now
        self._deferred_events = 0
        self._waiting_dials: dict[tuple[Cell, ...], deque[DialRequest]] = {}  # By the endpoint's cells.
        # The time and the effects of the event that is being handled.
        self._now = now
        self._effects = Effects()

    # --- Queries ---

    @property
    def readiness(self) -> Readiness:
        """Whether the pool should receive traffic."""
        return self._gate.current

    @property
    def running(self) -> bool:
        """Whether shutdown has not begun."""
        return self.shutdown.stage is ShutdownStage.RUNNING

    def candidates(self, target: WorkerTarget, load_of: LoadOf) -> list[WriterRecord]:
        """Return the writers that can carry a new route to `target`, best first."""
        if not self.running:
            return []
        return self.selector.rank(self.inventory, target, load_of)

    def drained(self, worker: str) -> frozenset[str]:
        """Return the worker's addresses that an operator has drained."""
        return frozenset(
            entry.endpoint.address for entry in self.endpoints if entry.drained and entry.endpoint.worker == worker
        )

    def has_endpoint(self, worker: str) -> bool:
        """Return whether any of the worker's writers leads to an endpoint that is listed or in its grace period."""
        return any(self.endpoints.get(record.key) is not None for record in self.inventory.of_worker(worker))

    def expected_workers(self) -> frozenset[str]:
        """Return the listed workers that have an endpoint which is neither drained nor failing."""
        return frozenset(endpoint.worker for endpoint in self.endpoints.listed() if not self._has_failed(endpoint.key))

    def coverage(self) -> Coverage:
        """Count the writers that currently accept routes."""
        return count_coverage(self.inventory)

    def served_cells(self) -> frozenset[Cell]:
        """Return the cells that must stay covered: those of all endpoints that are not drained."""
        return cells_of(self.endpoints.dialable())

    def assess_pending(self) -> Assessment | None:
        """Measure the pending generation's coverage, or return None if no generation is pending."""
        pending = self.generations.pending
        if pending is None:
            return None
        used = {endpoint.key for endpoint in self.endpoints.listed()}
        return assess(pending, tuple(self.inventory), used, self.endpoints.dialable(), self.policy)

    def _has_failed(self, key: EndpointKey) -> bool:
        return self.refill.failures(key) > 0 or self.refill.quarantined(key, self._now)

    def _active_writers(self, key: EndpointKey) -> list[WriterRecord]:
        return [record for record in self.inventory.of_endpoint(key) if record.active]

    def _unreserved_writers(self, key: EndpointKey) -> list[WriterRecord]:
        """Return the endpoint's Active writers that are not being replaced."""
        active = self._active_writers(key)
        return [record for record in active if self.replacements.phase(record.writer) is ReplacementPhase.OPEN]

    def _outage_endpoints(self) -> frozenset[EndpointKey]:
        """Return the endpoints to redial urgently: the only endpoint of a cell, and all of a cell without writers."""
        counts = self.coverage().cells
        endpoints = self.endpoints.dialable()
        in_empty_cell = {endpoint.key for endpoint in endpoints if not all(counts[cell] for cell in endpoint.cells)}
        return sole_endpoints(endpoints) | in_empty_cell

    # --- Event handling ---

    def handle(self, event: PoolEvent, now: float) -> Effects:
        """Apply one event and return the actions that the caller must take.

        Raises:
            PoolBugError: If the state is inconsistent afterwards.
        """
        self._now = now
        self._effects = Effects()
        if self._dispatch(event) and not self._defer(event):
            self._reconcile()
            self.check_integrity()
        return self._effects

    def _defer(self, event: PoolEvent) -> bool:
        """Leave the event's consequences to a later reconciliation if that is allowed, and return whether it was."""
        size = len(self.targets)
        if not isinstance(event, _WRITER_EVENTS) or self._deferred_events >= size // ENDPOINTS_PER_DEFERRED_EVENT:
            return False
        self._deferred_events += 1
        self._effects.wake_at = self._wake_at = min(self._wake_at, self._now + size * DEFERRAL_PER_ENDPOINT_S)
        if self.running and isinstance(event, Connected | DialFailed):
            self._start_waiting_dials()
        return True

    def _dispatch(self, event: PoolEvent) -> bool:
        """Apply the event itself. Return whether a reconciliation is needed."""
        match event:
            case RouteBound():
                return self._on_route_bound(event)
            case RouteUnbound():
                return self._on_route_unbound(event)
            case HeartbeatReceived():
                for writer in self.inventory.of_worker(event.worker):
                    self.endpoints.extend_grace(writer.key, self._now)
                return False
            case BindHeld():
                self._on_bind_held(event.target)
            case Tick():
                pass
            case MapRead():
                self.debouncer.read(DesiredMap.of(self.endpoints.fence(event.endpoints), event.revision), self._now)
            case Connected():
                self._on_connected(event.writer)
            case DialFailed():
                self._on_dial_failed(event.writer, event.reason)
            case DialAbandoned():
                self._end_dial(event.writer)
            case ProbeEnded():
                self.probes.ended(event.endpoint)
                if event.succeeded:
                    self.refill.reset(event.endpoint)
            case WriterEnded():
                self._on_writer_ended(event.writer, event.reason)
            case HealthChanged():
                record = self.inventory.get(event.writer)
                if record is not None:
                    self.inventory.set_degraded(record, event.reasons)
            case Identified():
                self._on_identified(event.writer, event.epoch)
            case DrainWorker():
                self._on_drain_worker(event)
            case SwapGeneration():
                self._request_generation(Trigger.OPERATOR)
            case CommitGeneration():
                self._commit_generation(event.key)
            case SetPolicy():
                self._set_policy(event.policy)
            case BeginShutdown():
                self._begin_shutdown(event.grace_s)
        return True

    def _reconcile(self) -> None:
        """Bring the whole state in line with the policy and schedule the next wake-up."""
        wake_times = [self._now + self._tick_s, self.shutdown.deadline]
        if self.running:
            self._accept_stable_map()
            self._remove_superseded_endpoints()
            self._expire_vanished_endpoints()
            self._update_floors()
            self._run_generation_timers()
            self._promote_needed_writers()
            self._shrink_to_floors()
            self._sweep_draining_writers()
            self._cancel_obsolete_dials()
            wake_times.append(self._start_dials())
            self._start_probes()
            self._propose_commit()
            wake_times.append(self.debouncer.wake_at())
            wake_times.extend(entry.expires_at(self.policy) for entry in self.endpoints)
        else:
            self._sweep_draining_writers()
            self._advance_shutdown()
        has_map = self.debouncer.accepted is not None
        if self._gate.update(self.policy, self.served_cells(), self.coverage(), has_map, self._now):
            self._effects.readiness = self.readiness
        self._effects.wake_at = self._wake_at = min(at for at in wake_times if at is not None and at > self._now)
        self._deferred_events = 0

    def _set_policy(self, policy: PoolPolicy) -> None:
        previous = self.policy
        self.policy = policy
        if policy.reinit_interval_s != previous.reinit_interval_s:
            self.generations.reinit_at = None

    def _notify(self, kind: NoticeKind, detail: object) -> None:
        self._effects.notices.append(Notice(kind, str(detail)))

    # --- Routes ---

    def _on_route_bound(self, event: RouteBound) -> bool:
        record = self.inventory.get(event.writer)
        if record is None:
            return False
        self.inventory.count_bound(record, 1, self._now)
        return self.floors.record_demand(record.endpoint.cells, self._now)

    def _on_route_unbound(self, event: RouteUnbound) -> bool:
        record = self.inventory.get(event.writer)
        if record is None:
            return False
        self.inventory.count_bound(record, -1, self._now)
        return not record.bound and record.contour is Contour.DRAINING

    def _on_bind_held(self, target: WorkerTarget) -> None:
        cells = cells_of(endpoint for endpoint in self.endpoints.dialable() if endpoint.worker == target.worker)
        self.floors.record_demand(cells, self._now)

    # --- Writer transitions ---

    def _activate(self, record: WriterRecord, reason: Transition) -> None:
        self.inventory.transition(record, reason, self._now)
        self._effects.retry_binds = True

    def _drain(self, record: WriterRecord, reason: Transition) -> None:
        self.inventory.transition(record, reason, self._now)

    def _close(self, record: WriterRecord, reason: Transition) -> None:
        self.inventory.close(record, reason)
        self._effects.closes.append(CloseWriter(record.writer, reason))

    def _retire(self, record: WriterRecord, reason: Transition) -> None:
        """Drain an Active writer, or close a Warm one, which has no routes to finish."""
        self._restore_deadline(record)
        if record.active:
            self._drain(record, reason)
        elif record.live and record.contour is Contour.WARM:
            self._close(record, Transition.ABANDONED)

    def _restore_deadline(self, record: WriterRecord) -> None:
        """Apply the force-close deadline to a writer that is now retired for more than a routine reason."""
        if record.routine:
            record.since = self._now
        record.routine = False

    def _withdraw(self, record: WriterRecord, reason: Transition) -> None:
        """Retire a writer and stop using it even as a fallback."""
        self._retire(record, reason)
        if record.fallback:
            self.inventory.set_fallback(record, False)

    def _evict(self, record: WriterRecord, reason: Transition) -> None:
        """Close a writer without waiting for its routes."""
        self._retire(record, reason)
        if record.live:
            self._close(record, Transition.EVICTED)

    # --- Dial results and lost tunnels ---

    def _on_connected(self, writer: WriterId) -> None:
        """Publish a new writer, and retire the writer that it replaces in the same step."""
        dial = self.refill.end(writer)
        if dial is None or not self._dial_is_current(dial):
            self.replacements.release(writer)
            self._effects.refused.append(writer)
            return
        key = dial.endpoint.key
        self.refill.connected(key)
        self.endpoints.mark_reachable(key)
        entry = self.endpoints.get(key)
        assert entry is not None
        # The endpoint's cells may have changed during the dial, so use the current entry.
        record = WriterRecord(writer, entry.endpoint, dial.generation, self._now, dial.endpoint.epoch)
        replaced = self._retire_predecessor(dial)
        self.inventory.add(record, self._now)
        if replaced or record.generation == self.generations.active:
            self._activate(record, Transition.COMMITTED)

    def _dial_is_current(self, dial: Dial) -> bool:
        """Return whether the endpoint, worker process and generation that a dial was started for are still valid."""
        entry = self.endpoints.get(dial.endpoint.key)
        if not self.running or entry is None or entry.drained or dial.endpoint.epoch < entry.endpoint.epoch:
            return False
        if dial.generation == self.generations.active:
            return True
        pending = self.generations.pending
        return (
            pending is not None
            and dial.generation == pending.key.generation
            and dial.endpoint.key in pending.map.by_key
        )

    def _retire_predecessor(self, dial: Dial) -> bool:
        """Drain the writer that this dial replaces, if it is still reserved. Return whether it was."""
        if dial.replaces is None:
            return False
        victim = self.inventory.get(dial.replaces)
        if victim is None or not victim.active:
            self.replacements.release(dial.writer)
            return False
        if self.replacements.commit(dial.writer) != victim.writer:
            return False
        self._drain(victim, Transition.REPLACED)
        victim.routine = True
        return True

    def _end_dial(self, writer: WriterId) -> Dial | None:
        self.replacements.release(writer)
        return self.refill.end(writer)

    def _on_dial_failed(self, writer: WriterId, reason: str) -> None:
        dial = self._end_dial(writer)
        if dial is None:
            return
        key = dial.endpoint.key
        entry = self.endpoints.get(key)
        if entry is None:
            return
        if self.refill.failed(key, self.policy, key in self._outage_endpoints(), self._rng, self._now):
            self._notify_quarantined(key)
        is_departing = entry.leaving or not entry.listed
        if self.refill.failures(key) == UNREACHABLE_FAILURES and not is_departing:
            self._notify(NoticeKind.UNREACHABLE, f"{key}: {reason}")

    def _on_writer_ended(self, writer: WriterId, reason: EndReason) -> None:
        record = self.inventory.remove(writer)
        if record is None:
            return
        self.replacements.writer_removed(writer)
        key = record.key
        entry = self.endpoints.get(key)
        if entry is None:
            return
        if record.closing is not None:
            return  # The pool closed it, which says nothing about the endpoint's health.
        if reason is EndReason.LEAVING:
            self.refill.worker_left(key, self._now)
            if self.endpoints.mark_leaving(key):
                self._release_endpoint(key)
        elif reason is EndReason.LOST and not entry.drained:
            outage = key in self._outage_endpoints()
            if self.refill.writer_lost(key, record.opened_at, self.policy, outage, self._rng, self._now):
                self._notify_quarantined(key)

    def _notify_quarantined(self, key: EndpointKey) -> None:
        self._notify(NoticeKind.QUARANTINED, f"{key} for {self.policy.quarantine_s:g} s")

    def _on_identified(self, writer: WriterId, epoch: int) -> None:
        record = self.inventory.get(writer)
        if record is None or epoch <= 0:
            return
        self.inventory.identify(record, epoch)
        entry = self.endpoints.get(record.key)
        if entry is not None:
            self._evict_superseded(entry.endpoint)

    def _evict_superseded(self, endpoint: Endpoint) -> None:
        """Close the writers that are known to lead to an older process than the one in the map."""
        for record in self.inventory.of_endpoint(endpoint.key):
            if record.epoch_confirmed and record.epoch < endpoint.epoch:
                record.superseded = True
                self._evict(record, Transition.REPLACED)

    # --- Endpoint map ---

    def _accept_stable_map(self) -> None:
        changed_at = self.debouncer.unsettled_since  # Waiting for a stable map must not lengthen a grace period.
        accepted = self.debouncer.settle(self._now)
        if accepted is not None:
            assert changed_at is not None
            self._apply_map_changes(self.endpoints.apply(accepted, changed_at))
            self._update_generation_for(accepted)

    def _apply_map_changes(self, changes: MapChanges) -> None:
        for endpoint in changes.changed:
            self.inventory.update_endpoint(endpoint)
            self._evict_superseded(endpoint)
        for key in changes.restarted:
            self.refill.reset(key)
        for key in changes.returned:
            self.refill.reset(key)
            self._notify(NoticeKind.ENDPOINT_RETURNED, key)
        for key in changes.vanished:
            self._notify(NoticeKind.ENDPOINT_VANISHED, key)
        for key in changes.removed:
            self._release_endpoint(key)

    def _remove_superseded_endpoints(self) -> None:
        """End the grace period of a process whose worker has restarted at another address, and close its writers."""
        if self.debouncer.candidate is not None:
            return  # The next map may list the new process at the same address.
        for key in self.endpoints.superseded():
            self.endpoints.expire(key)
            for record in self.inventory.of_endpoint(key):
                if self.endpoints.is_superseded(key.worker, record.epoch):
                    record.superseded = True
                    self._evict(record, Transition.REPLACED)
            self._release_endpoint(key)

    def _expire_vanished_endpoints(self) -> None:
        """Remove the endpoints whose grace period is over, even if that leaves a cell without writers."""
        for key in self.endpoints.overdue(self.policy, self._now):
            self.endpoints.expire(key)
            self._notify(NoticeKind.ENDPOINT_EXPIRED, key)
            self._release_endpoint(key)

    def _on_drain_worker(self, event: DrainWorker) -> None:
        """Apply an operator's drain, even if it leaves a cell without writers."""
        for entry in self.endpoints:
            key = entry.endpoint.key
            if key.worker != event.worker or event.address not in ("", key.address):
                continue
            self.endpoints.set_drained(key, event.drained)
            if not event.drained:
                self.refill.reset(key)
                continue
            self._cancel_dials(self.refill.of_endpoint(key))
            for record in self.inventory.of_endpoint(key):
                self._withdraw(record, Transition.OPERATOR)
            if self.endpoints.get(key) is None:
                self._release_endpoint(key)

    def _release_endpoint(self, key: EndpointKey) -> None:
        """Cancel the dials, retire the writers and drop the history of an endpoint that is no longer tracked."""
        self._cancel_dials(self.refill.of_endpoint(key))
        for record in self.inventory.of_endpoint(key):
            self._withdraw(record, Transition.ENDPOINT_GONE)
        self.refill.reset(key)
        self._rotation.forget(key)

    # --- Floors and draining ---

    def _update_floors(self) -> None:
        endpoints = self.endpoints.dialable()
        busy = cells_of(record.endpoint for record in self.inventory if record.bound)
        self.floors.update(self.served_cells(), busy, self._now)
        self.targets = self.floors.targets(self.policy, endpoints, sole_endpoints(endpoints), self._now)
        unreachable = {}
        for key, target in self.targets.items():
            deficit = target.count - len(self._active_writers(key))
            if deficit > 0 and self.refill.failing(key, self._now):
                unreachable[key] = deficit
        self.floors.set_unreachable(unreachable, endpoints, self._now)
        self.targets = add_stand_ins(self.targets, endpoints, unreachable)

    def _promote_needed_writers(self) -> None:
        """Activate Warm writers ahead of their generation's commit if their endpoint, group or cell lacks coverage."""
        warm = [record for record in self.inventory if record.contour is Contour.WARM and record.live]
        if not warm:
            return
        coverage = self.coverage()
        for record in warm:
            needed = not coverage.endpoints[record.key] or any(
                not coverage.groups[group] or coverage.cells[group.cell] < self.policy.survivability_min
                for group in record.endpoint.groups
            )
            if needed:
                self._activate(record, Transition.LACKED_COVERAGE)
                coverage.add(record)

    def _shrink_to_floors(self) -> None:
        """Drain surplus writers. Only writers without routes are chosen, so shrinking never interrupts a request."""
        coverage: Coverage | None = None  # Computed only if some endpoint has a surplus.
        required = self.served_cells()
        for endpoint in self.endpoints.dialable():
            surplus = len(self._active_writers(endpoint.key)) - self.targets[endpoint.key].count
            if surplus <= 0 or not self.floors.past_grace(endpoint.cells, self._now):
                continue
            if coverage is None:
                coverage = self.coverage()
            idle = [record for record in self._unreserved_writers(endpoint.key) if not record.bound]
            # Drain degraded writers first, then the newest, because old tunnels have proven stable.
            for record in sorted(idle, key=lambda record: (not record.degraded, -record.writer))[:surplus]:
                if coverage.can_spare((record,), required, self.policy.survivability_min):
                    coverage.add(record, -1)
                    self._drain(record, Transition.SHRUNK)

    def _sweep_draining_writers(self) -> None:
        self._end_unneeded_fallbacks()
        sweep = sweep_draining(tuple(self.inventory), self.policy, self._now)
        for record in sweep.warn:
            record.warned = True
            self._notify(NoticeKind.DRAIN_TTL, f"writer {record.writer} to {record.key.worker}, {record.bound} routes")
        for record, reason in sweep.close:
            self._close(record, reason)

    def _end_unneeded_fallbacks(self) -> None:
        fallbacks = [record for record in self.inventory if record.fallback]
        if not fallbacks and not self.generations.missing_at_commit:
            return
        required = groups_of(self.endpoints.dialable())
        listed = {endpoint.key for endpoint in self.endpoints.listed()}
        active = count_coverage(self.inventory, lambda record: record.active)
        serving = self.coverage()
        for record in fallbacks:
            if fallback_can_end(record, active, serving, listed, required, self.policy, self._now):
                self.inventory.set_fallback(record, False)
                serving.add(record, -1)
        self.generations.missing_at_commit = uncovered(self.generations.missing_at_commit & required, active)

    # --- Dials and probes ---

    def _cancel_dials(self, dials: Iterable[Dial]) -> None:
        self._effects.cancels.extend(dial.writer for dial in dials)

    def _cancel_obsolete_dials(self) -> None:
        """Cancel dials whose generation was discarded or whose predecessor no longer needs replacing."""
        current = self.generations.current
        successors = {successor for successor, _victim in self.replacements}
        self._cancel_dials(
            dial
            for dial in self.refill.dials.values()
            if dial.generation not in current or (dial.replaces is not None and dial.writer not in successors)
        )

    def _start_dials(self) -> float | None:
        """Start the dials that are needed and allowed. Return when the next backoff ends, if a dial waits for one."""
        requests = [*self._active_generation_dials(), *self._pending_generation_dials(), *self._replacement_dials()]
        self._waiting_dials = {}
        if not requests:
            return None
        requests = self._in_dial_order(requests)
        allowed, wake_at = self.refill.allowed(requests, self._now, self._outage_endpoints())
        started = Counter(allowed)
        for request in requests:
            if started[request]:
                started[request] -= 1
            elif request.replaces is None and not self.refill.failures(request.endpoint.key):
                self._waiting_dials.setdefault(request.endpoint.cells, deque()).append(request)
        self._begin_dials(allowed)
        return wake_at

    def _in_dial_order(self, requests: list[DialRequest]) -> list[DialRequest]:
        """Order requests so that every endpoint gets its first writer before any endpoint gets a second.

        Endpoints that have failed come last, because a dial to a hung worker holds its place until it times out.
        """
        counts = Counter(record.key for record in self.inventory if record.in_generation)
        counts.update(dial.endpoint.key for dial in self.refill.dials.values())

        def rank(request: DialRequest) -> tuple[int, int]:
            key = request.endpoint.key
            counts[key] += 1
            return self.refill.failures(key), counts[key]

        return sorted(requests, key=rank)

    def _start_waiting_dials(self) -> None:
        """Start dials that the last reconciliation left over. The next one finds any that are dropped here."""
        for cells, waiting in self._waiting_dials.items():
            while waiting and self.refill.has_capacity(cells):
                request = waiting.popleft()
                if self.endpoints.get(request.endpoint.key) is not None:
                    self._begin_dials(self.refill.allowed([request], self._now)[0])

    def _begin_dials(self, requests: Iterable[DialRequest]) -> None:
        for request in requests:
            dial = self.refill.begin(request)
            if dial.replaces is not None:
                self.replacements.reserve(dial.replaces, dial.writer)
                self._rotation.record_started(dial.endpoint.key, self._now)
            self._effects.dials.append(dial)

    def _active_generation_dials(self) -> list[DialRequest]:
        """Return the dials that bring committed endpoints, and vanished ones in their grace period, to their floor."""
        number = self.generations.active
        committed = self.generations.committed.by_key if self.generations.committed is not None else {}
        requests = []
        for entry in self.endpoints:
            key = entry.endpoint.key
            if entry.drained or (entry.listed and key not in committed):
                continue
            in_flight = sum(
                dial.generation == number and dial.replaces is None for dial in self.refill.of_endpoint(key)
            )
            deficit = self.targets[key].count - len(self._active_writers(key)) - in_flight
            requests += [DialRequest(entry.endpoint, number)] * max(0, deficit)
        return requests

    def _pending_generation_dials(self) -> list[DialRequest]:
        """Return the dials that bring the pending generation to every endpoint's floor."""
        pending = self.generations.pending
        if pending is None:
            return []
        number = pending.key.generation
        counted_generations = {number} if pending.replace_all else {number, self.generations.active}
        requests = []
        for endpoint in self.endpoints.listed():
            if endpoint.key not in pending.map.by_key:
                continue
            fresh = sum(is_fresh(record, pending) for record in self.inventory.of_endpoint(endpoint.key))
            in_flight = sum(
                dial.generation in counted_generations
                and dial.replaces is None
                and dial.endpoint.epoch >= endpoint.epoch
                for dial in self.refill.of_endpoint(endpoint.key)
            )
            deficit = self.targets[endpoint.key].count - fresh - in_flight
            requests += [DialRequest(endpoint, number)] * max(0, deficit)
        return requests

    def _replacement_dials(self) -> list[DialRequest]:
        """Return the dials for successors of rotated writers, at most one at a time per endpoint."""
        if not self.policy.shadow_writers:
            return []
        sole = sole_endpoints(self.endpoints.dialable())
        preparing = {self.refill.dials[successor].endpoint.key for successor, _victim in self.replacements}
        requests = []
        for endpoint in self.endpoints.listed():
            key = endpoint.key
            if key in preparing:
                continue
            victim = self._rotation.choose_victim(
                self.policy, key, self._unreserved_writers(key), key in sole, self._now
            )
            if victim is not None:
                requests.append(DialRequest(endpoint, self.generations.active, victim.writer))
        return requests

    def _start_probes(self) -> None:
        unused = {
            endpoint.key: endpoint
            for endpoint in self.endpoints.dialable()
            if not any(record.live for record in self.inventory.of_endpoint(endpoint.key))
            and not self.refill.of_endpoint(endpoint.key)
            and self.refill.quarantined(endpoint.key, self._now)
        }
        self._effects.probes.extend(unused[key] for key in self.probes.due(unused, self._now))

    # --- Generations ---

    def _update_generation_for(self, accepted: DesiredMap) -> None:
        committed = self.generations.committed
        pending = self.generations.pending
        if committed is None:
            if accepted.endpoints:
                self.generations.bootstrap(accepted)
        elif committed.hash != accepted.hash or (pending is not None and pending.replace_all):
            self._request_generation(Trigger.MAP)
        elif pending is not None:  # The map changed back before its generation was committed.
            self.generations.drop()
            self._reassign_writers(pending, successor=None)

    def _request_generation(self, trigger: Trigger) -> None:
        accepted = self.debouncer.accepted
        if accepted is None or not self.generations.active:
            self._notify(NoticeKind.SWAP_REFUSED, "there is no endpoint map yet")
            return
        superseded = self.generations.request(trigger, accepted, self._now)
        if superseded is not None:
            self._reassign_writers(superseded, successor=self.generations.pending)

    def _reassign_writers(self, discarded: PendingGeneration, successor: PendingGeneration | None) -> None:
        """Move the writers of a discarded generation to its successor where possible.

        Of the others, those that are already Active join the active generation, and Warm ones are closed.
        """
        for record in self.inventory:
            if record.generation != discarded.key.generation or not record.in_generation:
                continue
            if successor is not None and successor.lists(record):
                record.generation = successor.key.generation
            elif record.active:
                record.generation = self.generations.active
            else:
                self._close(record, Transition.ABANDONED)

    def _run_generation_timers(self) -> None:
        """Expire a pending generation that is too old, and request the periodic generation when it is due."""
        generations = self.generations
        if generations.has_expired(self._now):
            expired = generations.expire(self._now)
            self._notify(NoticeKind.PENDING_EXPIRED, f"generation {expired.key.generation}")
            self._reassign_writers(expired, successor=None)
        if not self.policy.reinit_interval_s or not generations.active:
            generations.reinit_at = None
        elif generations.reinit_at is None:
            self._schedule_reinit()
        elif self._now >= generations.reinit_at:
            self._schedule_reinit()
            if any(record.serving for record in self.inventory):
                self._request_generation(Trigger.PERIODIC)

    def _schedule_reinit(self) -> None:
        jitter_s = self.policy.reinit_interval_s * REINIT_JITTER
        self.generations.reinit_at = self._now + self.policy.reinit_interval_s + self._rng.uniform(-jitter_s, jitter_s)

    def _propose_commit(self) -> None:
        pending = self.generations.pending
        assessment = self.assess_pending()
        if pending is None or assessment is None or assessment.obstacle is not CommitObstacle.NONE:
            return
        # A periodic swap is in no hurry, so it does not leave an endpoint uncovered before it has tried to dial it.
        if pending.triggers != {Trigger.PERIODIC} or all(map(self._has_failed, assessment.missing_endpoints)):
            self._effects.commit = pending.key

    def _commit_generation(self, key: GenerationKey) -> None:
        """Switch all writers to the pending generation, or change nothing if it no longer qualifies."""
        # The state may have changed while the caller waited for the publication guard.
        if not self.generations.is_valid(key, self.debouncer.accepted, self._now):
            return
        pending = self.generations.pending
        assessment = self.assess_pending()
        if pending is None or assessment is None or assessment.obstacle is not CommitObstacle.NONE:
            return
        for record in self.inventory:
            if record.in_generation:
                self._commit_writer(record, pending, assessment)
            elif Trigger.OPERATOR in pending.triggers:
                self._restore_deadline(record)
        missing = assessment.missing_groups
        self.generations.commit(missing)
        if missing or assessment.missing_endpoints:
            names = ", ".join(f"{group.cell}/{group.family}" for group in sorted(missing))
            with_fallback = missing & groups_of(record.endpoint for record in self.inventory if record.fallback)
            suffix = f", {len(with_fallback)} of them served by stale tunnels" if with_fallback else ""
            self._notify(NoticeKind.COMMIT_LEFT_MISSING, f"generation {key.generation}: {names}{suffix}")
        if self.policy.reinit_interval_s:
            self._schedule_reinit()

    def _commit_writer(self, record: WriterRecord, pending: PendingGeneration, assessment: Assessment) -> None:
        """Give one Warm or Active writer its role under the generation that is being committed."""
        entry = self.endpoints.get(record.key)
        routine = pending.triggers - {Trigger.MAP} == {Trigger.PERIODIC} and pending.lists(record)
        if is_fresh(record, pending):
            record.generation = pending.key.generation
            if record.contour is Contour.WARM:
                self._activate(record, Transition.COMMITTED)
        elif record.contour is Contour.WARM:
            self._close(record, Transition.ABANDONED)
        elif entry is not None and not entry.listed:  # A vanished endpoint keeps its writers for its grace period.
            record.generation = pending.key.generation
        elif is_replaced(assessment, record):
            self._drain(record, Transition.COVERED)
            record.routine = routine
            if self.policy.close_covered and not routine:
                self._close(record, Transition.EVICTED)
        else:
            self._drain(record, Transition.LEFT_STALE)
            record.routine = routine
            until = self._now + STALE_TTL_S if self.policy.stale_mode is StaleMode.TTL else None
            self.inventory.set_fallback(record, True, until)

    # --- Shutdown ---

    def _begin_shutdown(self, grace_s: float) -> None:
        if not self.shutdown.begin(grace_s, self._now):
            return
        self._gate.close()
        self._effects.readiness = self.readiness
        self._effects.retry_binds = True  # Held binds must fail now.
        self._cancel_dials(self.refill.dials.values())
        for record in self.inventory:
            self._withdraw(record, Transition.SHUTDOWN)

    def _advance_shutdown(self) -> None:
        remaining = len(self.inventory) + len(self.refill.dials) + len(self.probes.in_flight)
        stage = self.shutdown.step(self.inventory.bound(), remaining, self._now)
        if stage is ShutdownStage.CLOSING:
            for record in self.inventory:
                self._evict(record, Transition.SHUTDOWN)
        self._effects.released = stage is ShutdownStage.RELEASED

    # --- Invariants ---

    def check_integrity(self) -> None:
        """Raise PoolBugError if a component is inconsistent or two components disagree."""
        self.inventory.check()
        self.endpoints.check()
        self.refill.check()
        self.replacements.check()
        self.generations.check(self.debouncer.accepted)
        current = self.generations.current
        for record in self.inventory:
            if record.in_generation and record.generation not in current:
                raise PoolBugError(f"writer {record.writer} has generation {record.generation}, not {sorted(current)}")
            if record.active and self.endpoints.get(record.key) is None:
                raise PoolBugError(f"writer {record.writer} is Active, but endpoint {record.key} is not tracked")
            if record.writer in self.refill.dials:
                raise PoolBugError(f"writer {record.writer} is published but still being dialed")
        for writer, phase in self.replacements.phases().items():
            victim = self.inventory.get(writer)
            if victim is None:
                raise PoolBugError(f"writer {writer} is {phase.value} but not in the inventory")
            if phase is ReplacementPhase.RETIRING and victim.contour is not Contour.DRAINING:
                raise PoolBugError(f"writer {writer} is Retiring but {victim.contour.value}")
        for successor, writer in self.replacements:
            if successor not in self.refill.dials:
                raise PoolBugError(f"writer {writer} is reserved for {successor}, which is not being dialed")
        if self.generations.active and self.generations.committed is None:
            raise PoolBugError("a generation is active without a map")
