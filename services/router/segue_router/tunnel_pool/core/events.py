"""The inputs (`PoolEvent`) and outputs (`Effects`) of the tunnel pool's state machine, `machine.PoolCore`.

`pool.TunnelPool` sends each event and performs the effects that come back. For example, a writer (a tunnel in the pool)
that carries one request causes this exchange:

    Effects.dials -> Connected -> RouteBound -> RouteUnbound -> Effects.closes -> WriterEnded

To publish a writer is to add it to the pool. Two events must be sent while the caller holds `pool.PublicationGuard`, a
set of locks that keeps routes from being opened while the set of writers changes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, StrEnum

from segue_router.tunnel_pool.core.generation import GenerationKey
from segue_router.tunnel_pool.core.inventory import Transition
from segue_router.tunnel_pool.core.model import Endpoint, EndpointKey, WorkerTarget, WriterId
from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.core.readiness import Readiness
from segue_router.tunnel_pool.core.refill import Dial


class EndReason(Enum):
    """How a writer's tunnel ended."""

    LOST = "lost"  # The connection broke.
    IDLE = "idle"  # The peer closed an idle connection, which is not a failure.
    WORKER_SHUTDOWN = "worker-shutdown"  # The worker is shutting down gracefully.
    CLOSED = "closed"  # This process closed the tunnel.


@dataclass(frozen=True, slots=True)
class MapRead:
    """Service discovery delivered the complete endpoint map."""

    endpoints: tuple[Endpoint, ...]
    revision: int


@dataclass(frozen=True, slots=True)
class Tick:
    """The wake-up timer fired."""


@dataclass(frozen=True, slots=True)
class Connected:
    """A dial produced a working tunnel. Must be sent under the publication guard, since it publishes the writer."""

    writer: WriterId


@dataclass(frozen=True, slots=True)
class DialFailed:
    """A dial failed or timed out. `reason` is for the operator."""

    writer: WriterId
    reason: str


@dataclass(frozen=True, slots=True)
class DialAbandoned:
    """A dial was cancelled locally, which does not count against the endpoint."""

    writer: WriterId


@dataclass(frozen=True, slots=True)
class ProbeEnded:
    """A test connection to a quarantined endpoint finished."""

    endpoint: EndpointKey
    succeeded: bool


@dataclass(frozen=True, slots=True)
class WriterEnded:
    """A published writer's tunnel ended, together with all of its routes."""

    writer: WriterId
    reason: EndReason


@dataclass(frozen=True, slots=True)
class RouteBound:
    """A route was opened on the writer. Must be sent under the registry's binding lock."""

    writer: WriterId


@dataclass(frozen=True, slots=True)
class RouteUnbound:
    """A route on the writer ended. Ignored if the writer has already been removed."""

    writer: WriterId


@dataclass(frozen=True, slots=True)
class BindHeld:
    """A request waits for a route because its worker has no writer. This counts as traffic for the adaptive floor."""

    target: WorkerTarget


@dataclass(frozen=True, slots=True)
class HealthChanged:
    """The reasons for which a writer is degraded changed. An empty set means healthy."""

    writer: WriterId
    reasons: frozenset[str]


@dataclass(frozen=True, slots=True)
class Identified:
    """The worker process behind a writer reported its epoch."""

    writer: WriterId
    epoch: int


@dataclass(frozen=True, slots=True)
class HeartbeatReceived:
    """A worker that is not draining sent a heartbeat."""

    worker: str


@dataclass(frozen=True, slots=True)
class DrainWorker:
    """An operator took a worker out of use, or put it back. An empty `address` means all of its addresses."""

    worker: str
    address: str = ""
    drained: bool = True


@dataclass(frozen=True, slots=True)
class SwapGeneration:
    """An operator asked for every tunnel to be replaced."""


@dataclass(frozen=True, slots=True)
class CommitGeneration:
    """The publication guard is held, so the generation can be committed if it still qualifies."""

    key: GenerationKey


@dataclass(frozen=True, slots=True)
class SetPolicy:
    """The pool's settings changed."""

    policy: PoolPolicy


@dataclass(frozen=True, slots=True)
class BeginShutdown:
    """The pool must shut down. Open routes get `grace_s` seconds to finish."""

    grace_s: float


PoolEvent = (
    MapRead
    | Tick
    | Connected
    | DialFailed
    | DialAbandoned
    | ProbeEnded
    | WriterEnded
    | RouteBound
    | RouteUnbound
    | BindHeld
    | HealthChanged
    | Identified
    | HeartbeatReceived
    | DrainWorker
    | SwapGeneration
    | CommitGeneration
    | SetPolicy
    | BeginShutdown
)


class NoticeKind(StrEnum):
    """The conditions that the pool reports to the operator."""

    DRAIN_TTL = "drain-ttl"  # A writer has been draining for longer than `drain_ttl_s`.
    ENDPOINT_VANISHED = "endpoint-vanished"  # It left the map unexpectedly, and keeps its writers for a grace period.
    ENDPOINT_EXPIRED = "endpoint-expired"  # The grace period of a vanished endpoint ended.
    ENDPOINT_RETURNED = "endpoint-returned"
    UNREACHABLE = "worker-unreachable"  # Reported once, until a dial succeeds or the worker restarts.
    QUARANTINED = "quarantined"
    PENDING_EXPIRED = "pending-expired"  # A new generation of writers could not be committed in time.
    COMMIT_LEFT_MISSING = "commit-left-missing"  # A generation was committed with incomplete coverage.
    SWAP_REFUSED = "swap-refused"  # A generation was requested before the first endpoint map.


@dataclass(frozen=True, slots=True)
class Notice:
    """A message for the operator's log."""

    kind: NoticeKind
    detail: str


@dataclass(frozen=True, slots=True)
class CloseWriter:
    """Close a writer's tunnel gracefully. Answered with `WriterEnded`."""

    writer: WriterId
    reason: Transition


@dataclass(slots=True)
class Effects:
    """The actions that `TunnelPool` must take after one event.

    Attributes:
        refused: Writers that connected too late to be published. Their tunnels must be closed.
        closes: Writers to close.
        cancels: Dials to cancel. Each is answered with `DialAbandoned`.
        dials: Dials to start. Each is answered with `Connected`, `DialFailed` or `DialAbandoned`.
        probes: Endpoints to probe. Each is answered with `ProbeEnded`.
        commit: A generation for which to acquire the publication guard and send `CommitGeneration`.
        notices: Messages for the operator.
        readiness: The new readiness, if it changed.
        retry_binds: Whether the requests that wait for a writer should try again.
        released: Whether shutdown is complete.
        wake_at: The latest time for the next `Tick`, in monotonic seconds. None keeps the current timer.
    """

    refused: list[WriterId] = field(default_factory=list)
    closes: list[CloseWriter] = field(default_factory=list)
    cancels: list[WriterId] = field(default_factory=list)
    dials: list[Dial] = field(default_factory=list)
    probes: list[Endpoint] = field(default_factory=list)
    commit: GenerationKey | None = None
    notices: list[Notice] = field(default_factory=list)
    readiness: Readiness | None = None
    retry_binds: bool = False
    released: bool = False
    wake_at: float | None = None
