"""The inputs (`PoolEvent`) and outputs (`Effects`) of the tunnel pool's state machine, `machine.PoolCore`.

`pool.TunnelPool` sends each event and performs the effects that come back. For example, a writer that carries one
request causes this exchange:

    Effects.dials -> Connected -> RouteBound -> RouteUnbound -> Effects.closes -> WriterEnded

The events that change which writers accept routes in one step, `Connected` and `CommitGeneration`, must be sent while
the caller holds `pool.WriterSetGuard`. It includes the binding lock, so no bind sees half of the change.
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
    """The catalog delivered the complete endpoint map."""

    endpoints: tuple[Endpoint, ...]
    revision: int


@dataclass(frozen=True, slots=True)
class Tick:
    """The wake-up timer fired."""


@dataclass(frozen=True, slots=True)
class Connected:
    """A dial produced a working tunnel. Must be sent under the `WriterSetGuard`, since it adds a writer."""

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
    """A connected writer's tunnel ended, together with all of its routes."""

    writer: WriterId
    reason: EndReason


@dataclass(frozen=True, slots=True)
class RouteBound:
    """A route was opened on the writer. Must be sent under the binding lock."""

    writer: WriterId


@dataclass(frozen=True, slots=True)
class RouteUnbound:
    """A route on the writer ended. Ignored if the writer has already been removed."""

    writer: WriterId


@dataclass(frozen=True, slots=True)
class BindWaiting:
    """A bind waits because its worker has no writer. This counts as traffic for the adaptive floor."""

    target: WorkerTarget


@dataclass(frozen=True, slots=True)
class HealthChanged:
    """The reasons for which a writer is degraded changed. An empty set means healthy."""

    writer: WriterId
    reasons: frozenset[str]


@dataclass(frozen=True, slots=True)
class Identified:
    """The worker process behind a writer reported its epoch, which reveals a writer to an outdated process."""

    writer: WriterId
    epoch: int


@dataclass(frozen=True, slots=True)
class HeartbeatReceived:
    """A worker that is not draining sent a heartbeat. If it has left the map, this extends its grace period."""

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
    """The answer to `Effects.commit`, sent under the `WriterSetGuard`. Ignored if the generation is not ready now."""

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
    | BindWaiting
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
        refused: Writers that were no longer wanted when they connected. Their tunnels must be closed.
        cancels: Dials to cancel. Each is answered with `DialAbandoned`.
        dials: Dials to start. Each is answered with `Connected`, `DialFailed` or `DialAbandoned`.
        probes: Endpoints to probe. Each is answered with `ProbeEnded`.
        commit: A generation for which to acquire the `WriterSetGuard` and send `CommitGeneration`.
        notices: Messages for the operator.
        readiness: The new readiness, if it changed.
        retry_binds: Whether the requests that wait for a writer should try again.
        shutdown_complete: Whether shutdown has left no writer, dial or probe.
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
    shutdown_complete: bool = False
    wake_at: float | None = None
