"""A fault at any point of a handover loses no token, repeats none and leaks nothing.

Two streams leave one worker, each through its own router. A run without further faults gives the times at which their
handovers take a step. Runs are deterministic, so a fault at each of those times strikes just before that step.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from unittest.mock import patch

import pytest

from segue.continuation.chunking import CHUNK_TOKENS
from segue_router.controller import handovers
from segue_router.controller.effects import Deliver
from segue_router.controller.events import DeltaReceived
from segue_router.controller.handovers import Handovers, stream_id
from segue_router.controller.machine import RouterMachine
from segue_router.routing.fleet import LeavingWorkers
from segue_worker.controller.events import OfferReceived, TokensSampled
from segue_worker.controller.machine import WorkerMachine
from segue_worker.controller.state import AssignmentState
from tests.simulator.checks.invariants import Invariant
from tests.simulator.commands.files import load
from tests.simulator.core.schedule import Fault, FaultKind, RequestSpec, Schedule, Settings, WorkerSpec
from tests.simulator.world import World

OUTPUT_TOKENS = 24
LEAVES_AT_MS = 150.0

# The streams begin on `old`, because the others start later. `spare` is slower than `successor`.
OLD = WorkerSpec("old", lanes=4, pages=16, page_tokens=64, prefill_ms=0.2, peer_ms=0.05, object_ms=0.1)
SUCCESSOR = replace(OLD, name="successor", start_ms=60.0)
SPARE = replace(OLD, name="spare", start_ms=60.0, prefill_ms=1.0, peer_ms=0.5, object_ms=0.8)
SETTINGS = Settings(
    (OLD, SUCCESSOR, SPARE),
    routers=2,
    tokens_per_delta=2,
    heartbeat_ms=200.0,
    expiry_ms=600.0,
    settle_ms=100.0,
)
# The first stream's successor restores a chunk, and the second one's has to prefill.
STREAMS = (
    RequestSpec("a", at_ms=20.0, unique_tokens=270, max_new_tokens=OUTPUT_TOKENS, router=0),
    RequestSpec("b", at_ms=20.0, unique_tokens=100, max_new_tokens=OUTPUT_TOKENS, router=1),
)
DEPARTURES = {
    "drain": Fault(LEAVES_AT_MS, FaultKind.DRAIN, "old", duration_ms=400.0),
    "silence": Fault(LEAVES_AT_MS, FaultKind.FREEZE, "old", duration_ms=800.0),
}


@dataclass(frozen=True)
class Disruption:
    """What goes wrong during a handover.

    Attributes:
        faults: Returns all faults of a run, given the one that makes the old worker leave and the time to strike.
        reaches: Counters of `checks.coverage` that the sweep must reach, which shows that the fault met a handover.
    """

    faults: Callable[[Fault, float], tuple[Fault, ...]]
    reaches: tuple[str, ...]


def adding(kind: FaultKind, target: str, duration_ms: float = 300.0) -> Callable[[Fault, float], tuple[Fault, ...]]:
    return lambda departure, at_ms: (departure, Fault(at_ms, kind, target, duration_ms=duration_ms))


def ending_the_departure(departure: Fault, at_ms: float) -> tuple[Fault, ...]:
    """End the drain's grace period, or the freeze, at the given time."""
    return (replace(departure, duration_ms=at_ms - departure.at_ms),)


def in_each_phase(trigger: str) -> tuple[str, ...]:
    return tuple(f"router transition/{phase}, {trigger}" for phase in ("offered", "accepted", "streaming"))


COMMON = {
    "old-killed": Disruption(adding(FaultKind.CRASH, "old"), ("handover/waited-for-prefetch",)),
    "successor-killed": Disruption(adding(FaultKind.CRASH, "successor"), in_each_phase("worker-lost")),
    "successor-drains": Disruption(adding(FaultKind.DRAIN, "successor"), ("handover/prefetch-declined",)),
    "successor-freezes": Disruption(
        adding(FaultKind.FREEZE, "successor", duration_ms=800.0), ("router transition/offered, offer-timeout",)
    ),
    "client-cancels": Disruption(adding(FaultKind.CANCEL, "a"), ("worker transition/restoring, cancel",)),
    "router-killed": Disruption(adding(FaultKind.CRASH, "r0"), ("worker transition/restoring, tunnel-lost",)),
}
DISRUPTIONS = {
    **{(departure, name): disruption for departure in DEPARTURES for name, disruption in COMMON.items()},
    ("drain", "successor-crashes"): Disruption(adding(FaultKind.ENGINE_CRASH, "successor"), ("crash/prefetch-named",)),
    ("drain", "deadline-passes"): Disruption(ending_the_departure, ("handover/waited-for-prefetch",)),
    ("drain", "old-freezes"): Disruption(
        adding(FaultKind.FREEZE, "old", duration_ms=800.0), ("handover/left-draining",)
    ),
    ("silence", "old-recovers"): Disruption(ending_the_departure, ("handover/false-alarm",)),
}


def run(faults: tuple[Fault, ...]) -> World:
    world = World(Schedule("handover", SETTINGS, STREAMS, faults))
    failure = world.run()
    assert failure is None, f"{faults}: {failure.invariant}: {failure.detail}"
    return world


@cache
def undisturbed(departure: str) -> World:
    return run((DEPARTURES[departure],))


def step_times_ms(world: World) -> list[float]:
    """Return the times of all events from the start of the first handover to the last stream's next token."""
    times_ms: list[float] = []
    resumed: set[str] = set()
    for at_ms, node, event, effects in world.env.log:
        has_begun = bool(times_ms) or isinstance(event, LeavingWorkers)
        is_ordinary_token = isinstance(event, TokensSampled) and not stream_id(event.assignment.request_id)
        is_step = bool(effects) or node in world.cluster.workers
        if has_begun and is_step and not is_ordinary_token:
            times_ms.append(at_ms)
        if has_begun and isinstance(event, DeltaReceived) and any(isinstance(effect, Deliver) for effect in effects):
            resumed.add(event.delta.assignment.request_id)
            if len(resumed) == len(STREAMS):
                return sorted(set(times_ms))
    raise AssertionError(f"only {resumed} were handed over")


@pytest.mark.parametrize(("departure", "path"), [("drain", "left-draining"), ("silence", "left-unresponsive")])
def test_both_streams_switch_to_the_successor_after_their_prefetch(departure: str, path: str) -> None:
    world = undisturbed(departure)
    assert world.env.coverage.counts()[f"handover/{path}"] == len(STREAMS)
    assert world.env.restored_tokens.total() >= CHUNK_TOKENS
    for call in world.cluster.ingress.calls.values():
        assert call.served is not None
        assert (call.served.workers, call.served.attempts) == (("old", "successor"), 2)


@pytest.mark.parametrize(
    "fault",
    [
        DEPARTURES["drain"],
        Fault(LEAVES_AT_MS, FaultKind.CRASH, "old", duration_ms=800.0),
        Fault(LEAVES_AT_MS, FaultKind.CRASH, "r0", duration_ms=800.0),
    ],
    ids=["drain", "worker-loss", "router-loss"],
)
def test_a_non_preemptible_stream_completes_after_a_drain_or_a_loss(fault: Fault) -> None:
    stream = replace(STREAMS[0], non_preemptible=True)
    world = World(Schedule("non-preemptible", SETTINGS, (stream,), (fault,)))
    resumed_offers = []
    on_offer = WorkerMachine._on_offer

    def record(machine: WorkerMachine, event: OfferReceived) -> None:
        if event.offer.request.resumed:
            resumed_offers.append(event.offer)
        on_offer(machine, event)

    with patch.object(WorkerMachine, "_on_offer", record):
        assert world.run() is None
    call = world.cluster.ingress.calls[stream.name]
    assert (call.outcome, len(call.delivered)) == ("completed", OUTPUT_TOKENS)
    assert resumed_offers


@pytest.mark.matrix
@pytest.mark.parametrize(("departure", "name"), DISRUPTIONS)
def test_a_fault_at_every_step_loses_no_token_and_leaks_nothing(departure: str, name: str) -> None:
    disruption = DISRUPTIONS[departure, name]
    reached: Counter[str] = Counter()
    for at_ms in step_times_ms(undisturbed(departure)):
        faults = disruption.faults(DEPARTURES[departure], at_ms)
        world = run(faults)  # The checkers compare every token, and look for leaks at the end.
        counts = world.env.coverage.counts()
        reached.update(counts)
        assert sum(count for counter, count in counts.items() if counter.startswith("fault/")) == len(faults), faults
        for call in world.cluster.ingress.calls.values():
            if call.cancelled:
                assert call.outcome == "cancelled", faults
            else:
                assert (call.outcome, len(call.delivered)) == ("completed", OUTPUT_TOKENS), faults
        if name == "old-recovers":
            offers = sum(call.served.attempts for call in world.cluster.ingress.calls.values() if call.served)
            assert offers == len(STREAMS) + counts.get("handover/left-unresponsive", 0), faults
    assert [counter for counter in disruption.reaches if not reached[counter]] == []


def successor_without_a_free_lane() -> Schedule:
    """Another tenant takes both lanes of the only successor, so a request could claim one of them."""
    others = tuple(RequestSpec(f"other{number}", at_ms=100.0, max_new_tokens=40, tenant="u") for number in range(2))
    settings = replace(SETTINGS, workers=(replace(OLD, lanes=1, max_requests=1), replace(SUCCESSOR, lanes=2)))
    return Schedule("busy", settings, (STREAMS[0], *others), (DEPARTURES["drain"],))


def cancelled_in_a_drain() -> Schedule:
    cancel = Fault(step_times_ms(undisturbed("drain"))[1], FaultKind.CANCEL, "a")
    return Schedule("cancel", SETTINGS, STREAMS, (DEPARTURES["drain"], cancel))


def state_of_a_request(
    machine: WorkerMachine,
    event: OfferReceived,
    original: Callable[[WorkerMachine, OfferReceived], AssignmentState] = WorkerMachine._new_state,
) -> AssignmentState:
    """Make a worker treat every prefetch as an ordinary request."""
    offer = replace(event.offer, request=replace(event.offer.request, prefetch=False))
    return replace(original(machine, event), offer=offer)


def ignoring_recoveries(self: Handovers, leaving: LeavingWorkers) -> list[object]:
    self.leaving = leaving
    return []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "owner", "attribute", "defect", "detail"),
    [
        (cancelled_in_a_drain, RouterMachine, "_cancel_handover", lambda *_: None, "no longer needed"),
        (cancelled_in_a_drain, Handovers, "switch_candidates", lambda _self, _handover, plan: plan.ranked, "stopped"),
        ("handover-false-alarm", Handovers, "set_leaving", ignoring_recoveries, "no longer needed"),
        ("handover-limits", handovers, "MAX_HANDOVERS_PER_WORKER", 5, "one leaving worker"),
        (successor_without_a_free_lane, WorkerMachine, "_new_state", state_of_a_request, "give a prefetch a lane"),
    ],
    ids=["after-cancel", "cold-successor", "after-false-alarm", "too-many", "preemption"],
)
def test_the_checkers_detect_a_broken_handover(
    monkeypatch: pytest.MonkeyPatch,
    schedule: str | Callable[[], Schedule],
    owner: object,
    attribute: str,
    defect: object,
    detail: str,
) -> None:
    loaded = load(schedule) if isinstance(schedule, str) else schedule()
    assert World(loaded).run() is None
    monkeypatch.setattr(owner, attribute, defect)
    failure = World(loaded).run()
    assert failure is not None and failure.invariant is Invariant.HANDOVER and detail in failure.detail, failure
