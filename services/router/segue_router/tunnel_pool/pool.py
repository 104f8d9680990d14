"""`TunnelPool`: the tunnel pool's public interface and all of its I/O.

`workers.tunnels` gives the pool the endpoint map, and `workers.assignments` calls `bind` to open a route for one
request on one writer.

All decisions are made by the state machine `PoolCore`. `_feed` passes it an event, and `_apply` performs the effects
that it returns. Three effects run in their own tasks, and report back with further events:

    dial     Connect to an endpoint, add the tunnel to the pool, and run it until it ends.
    probe    Test whether a quarantined endpoint answers again.
    commit   Replace the old generation of writers with a new one.

Everything runs on one event loop. `bind` selects a writer and opens the route in one synchronous step under the
registry's binding lock, so it never sees a half-finished change to the set of writers.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Self

from segue import portability
from segue.silence import silence_timeout
from segue.supervision import spawn
from segue.tunnel import (
    EXPECTED_ENDS,
    Carrier,
    ChannelFullError,
    Closed,
    CloseReason,
    Handlers,
    Merge,
    OnClosed,
    Registry,
    Route,
    Side,
    Tunnel,
    TunnelClosedError,
    TunnelConfig,
    never_merge,
)
from segue.tunnel.registry import run_callback
from segue_router.tunnel_pool.core.events import (
    BeginShutdown,
    BindWaiting,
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
    PoolEvent,
    ProbeEnded,
    RouteBound,
    RouteUnbound,
    SetPolicy,
    SwapGeneration,
    Tick,
    WriterEnded,
)
from segue_router.tunnel_pool.core.generation import GenerationKey
from segue_router.tunnel_pool.core.machine import PoolCore
from segue_router.tunnel_pool.core.model import Endpoint, PoolBugError, WorkerTarget, WriterId
from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.core.readiness import Readiness
from segue_router.tunnel_pool.core.refill import Dial
from segue_router.tunnel_pool.core.telemetry import PoolSnapshot, take_snapshot

CONNECT_TIMEOUT_S = 3.0  # From the start of a dial to the first frame.

_LOG = logging.getLogger(__name__)
_CLOSE_TIMEOUT_S = 3.0  # Time after the shutdown deadline for tunnels to close gracefully.
# A closing tunnel costs the event loop about a millisecond, and a swap retires hundreds of them at once.
_CLOSES_PER_BATCH = 8
_CLOSE_INTERVAL_S = 0.02
_MIN_TICK_DELAY_S = 0.001
# If the worker closes a tunnel for one of these reasons, it is shutting down.
_SHUTDOWN_REASONS = frozenset({CloseReason.SHUTDOWN, CloseReason.RETIRED, CloseReason.DONE})


class PoolClosingError(Exception):
    """The pool is shutting down and opens no new routes."""


Connect = Callable[[Endpoint], AbstractAsyncContextManager[Carrier]]
"""Opens a stream to an endpoint for the lifetime of one tunnel. Any exception counts as a failed dial."""


@dataclass(frozen=True, slots=True)
class Writer:
    """A tunnel that has been added to the pool."""

    id: WriterId
    tunnel: Tunnel
    endpoint: Endpoint


@dataclass(frozen=True, slots=True)
class WriterLoss:
    """How a writer's tunnel ended. `superseded` is true if a newer worker process replaced its peer."""

    closed: Closed
    superseded: bool

    @property
    def orderly(self) -> bool:
        """Whether either side closed the tunnel deliberately and the worker process was not replaced."""
        return self.closed.reason in EXPECTED_ENDS and not self.superseded


@dataclass(frozen=True, slots=True)
class Hooks:
    """Callbacks of the pool's owner. They run on the event loop and must not block.

    Attributes:
        merge: Combines two adjacent payloads of a congested route.
        on_control: Receives the control messages of the pool's tunnels, such as heartbeats.
        on_writer_up: Called when a tunnel is added to the pool.
        on_writer_lost: Called when such a tunnel ends.
        on_notice: Receives messages for the operator.
        on_readiness: Called when the pool's readiness changes.
        crashed: Called once if the state machine raises. The pool is then unusable and the process should exit.
    """

    merge: Merge = never_merge
    on_control: Callable[[Tunnel, bytes], None] | None = None
    on_writer_up: Callable[[Writer], None] | None = None
    on_writer_lost: Callable[[Writer, WriterLoss], None] | None = None
    on_notice: Callable[[Notice], None] | None = None
    on_readiness: Callable[[Readiness], None] | None = None
    crashed: Callable[[BaseException], None] | None = None


class WriterSetGuard:
    """The locks that are held while a writer is added or a generation is committed.

    They are always acquired in this order: `writers` for the set of writers, the registry's `binding` for the routes,
    and `reinit` for the generations. The holder must not await, so a cancellation arrives either before the change or
    after all of it. A bind takes only the binding lock, and removing a tunnel or route takes no lock.
    """

    def __init__(self, binding: asyncio.Lock) -> None:
        self.writers = asyncio.Lock()
        self.binding = binding
        self.reinit = asyncio.Lock()
        self._acquired: AsyncExitStack | None = None

    @property
    def held(self) -> bool:
        """Whether a task holds all three locks."""
        return self._acquired is not None

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as acquiring:
            for lock in (self.writers, self.binding, self.reinit):
                await acquiring.enter_async_context(lock)
            self._acquired = acquiring.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        acquired = self._acquired
        self._acquired = None
        assert acquired is not None
        # Releasing a lock never suspends, so this cannot be cancelled halfway.
        await acquired.aclose()


@dataclass(frozen=True, slots=True)
class PoolStatus:
    """A snapshot of the core together with the route registry's counts."""

    pool: PoolSnapshot
    routes: int  # Open routes.
    bindings: int  # Entries that tie a route to its tunnel. A closed route keeps its entry until it is cleaned up.
    cleanup_permits: int  # Places in the registry's cleanup queue. Each route has one until it is cleaned up.
    waiting_binds: int  # Calls of `bind` that are waiting for a tunnel.
    route_ends: dict[str, int]  # Cumulative count of closed routes, by reason.
    dropped: dict[str, int]  # Cumulative count of dropped or refused messages, by reason.


class TunnelPool:
    """A self-healing pool of tunnels to workers. Use it as an async context manager inside the registry's.

    Args:
        registry: Tracks the routes of the pool's tunnels.
        connect: Opens the stream for a new tunnel.
        hooks: The owner's callbacks.
        policy: The initial settings.
        config: The limits and timeouts of each tunnel.
        clock: Returns monotonic seconds, for the pool and its tunnels.
        rng: The source of jitter.
    """

    def __init__(
        self,
        registry: Registry,
        connect: Connect,
        hooks: Hooks | None = None,
        policy: PoolPolicy | None = None,
        *,
        config: TunnelConfig | None = None,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
    ) -> None:
        policy = policy or PoolPolicy()
        self._registry = registry
        self._hooks = hooks or Hooks()
        self._clock = clock
        cpus = portability.schedulable_cores()
        self._core = PoolCore(policy, rng or random.Random(), clock(), cpus=cpus)  # noqa: S311 - not used for secrets
        self._config = config or TunnelConfig()
        self._guard = WriterSetGuard(registry.binding_lock)
        self._connect = connect
        self._handlers = Handlers(
            merge=self._hooks.merge,
            on_control=self._on_control,
            on_tunnel_lost=self._on_tunnel_lost,
        )
        self._writers: dict[WriterId, Writer] = {}
        self._by_tunnel: dict[int, Writer] = {}  # The same writers, by tunnel id.
        self._tunnel_tasks: dict[WriterId, asyncio.Task[None]] = {}  # Each runs from a dial to the end of its tunnel.
        self._background_tasks: set[asyncio.Task[None]] = set()  # Probes and the commit.
        self._commit_task: asyncio.Task[None] | None = None
        self._tick_timer: asyncio.TimerHandle | None = None
        self._closes: deque[CloseWriter] = deque()  # The writers that wait to be closed, each at most once.
        self._close_timer: asyncio.TimerHandle | None = None  # Closes the next batch of them.
        self._retry_binds = asyncio.Event()  # Wakes the binds that wait for a writer. It is replaced each time.
        self._shutdown_complete = asyncio.Event()
        self._waiting_binds = 0
        self._crashed = False  # The core has raised an exception, and gets no more events.
        registry.max_connections = policy.max_connections  # The limit on open routes.

    async def __aenter__(self) -> Self:
        self._feed(Tick())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Abort all remaining tunnels. Call `shutdown` first to close them gracefully."""
        if not self._crashed:
            self._feed(BeginShutdown(grace_s=0.0))
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        tasks = [*self._tunnel_tasks.values(), *self._background_tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        # The tasks feed events as they end, which can set the timers again.
        for timer in (self._tick_timer, self._close_timer):
            if timer is not None:
                timer.cancel()

    # --- Public interface ---

    def observe(self, endpoints: Sequence[Endpoint], revision: int) -> None:
        """Give the pool the complete endpoint map. Call this whenever the map is read."""
        self._feed(MapRead(tuple(endpoints), revision))

    async def bind(self, target: WorkerTarget, first_payload: bytes, on_closed: OnClosed | None = None) -> Route:
        """Open a route to `target` and queue its first payload. No route exists if this raises.

        If the worker has no tunnel, this waits until it has one. The caller limits the wait by cancelling it.

        Args:
            target: The worker to reach.
            first_payload: The message that opens the route.
            on_closed: Called exactly once when the route ends.

        Raises:
            PoolClosingError: If the pool is shutting down.
            ChannelFullError: If the send queue of every eligible tunnel is full.
            PayloadTooLargeError: If the payload does not fit in a frame.
            TooManyRoutesError: If `max_connections` routes are open.
        """
        while True:
            async with self._registry.binding_lock:
                route = self._try_bind(target, first_payload, on_closed)
            if route is not None:
                return route
            if not self._core.running:
                raise PoolClosingError(f"no route to worker {target.worker}: the pool is shutting down")
            await self._wait_for_writer(target)

    def can_bind(self, target: WorkerTarget) -> bool:
        """Return whether a tunnel to the target is available now."""
        return bool(self._core.usable_writers(target, self._load_of))

    def drained(self, worker: str) -> frozenset[str]:
        """Return the worker's addresses that an operator has drained."""
        return self._core.drained(worker)

    def has_endpoint(self, worker: str) -> bool:
        """Return whether a connected worker is in the endpoint map, or in its grace period after leaving it."""
        return self._core.has_endpoint(worker)

    def expected_workers(self) -> frozenset[str]:
        """Return the listed workers, except those that are drained or could not be dialed."""
        return self._core.expected_workers()

    def identify(self, tunnel: Tunnel, epoch: int) -> None:
        """Record the epoch that a worker reported on a tunnel, so that tunnels to an old process can be closed."""
        writer = self._by_tunnel.get(tunnel.tunnel_id)
        if writer is not None:
            self._feed(Identified(writer.id, epoch))

    def note_heartbeat(self, worker: str) -> None:
        """Record that a worker is alive and not draining, which extends its grace period if it has left the map."""
        self._feed(HeartbeatReceived(worker))

    def drain(self, worker: str, address: str = "", *, drained: bool = True) -> None:
        """Stop (or resume) opening routes to a worker, at one address or at all. Open routes continue."""
        self._feed(DrainWorker(worker, address, drained))

    def swap(self) -> None:
        """Replace every tunnel by starting a new generation."""
        self._feed(SwapGeneration())

    def set_policy(self, policy: PoolPolicy) -> None:
        """Apply new settings without interrupting open routes."""
        self._registry.max_connections = policy.max_connections
        self._feed(SetPolicy(policy))

    @property
    def policy(self) -> PoolPolicy:
        """The current settings."""
        return self._core.policy

    @property
    def readiness(self) -> Readiness:
        """Whether the pool should receive traffic, and the reason if not."""
        return self._core.readiness

    def status(self) -> PoolStatus:
        """Return a snapshot of the pool's state and counters."""
        usage = self._registry.snapshot()
        counters = self._registry.counters
        return PoolStatus(
            pool=take_snapshot(self._core, self._clock()),
            routes=usage.routes,
            bindings=usage.bindings,
            cleanup_permits=usage.permits,
            waiting_binds=self._waiting_binds,
            route_ends=dict(counters.routes_closed),
            dropped=dict(counters.dropped),
        )

    async def shutdown(self, grace_s: float) -> bool:
        """Refuse new routes, give open ones `grace_s` to finish and close all tunnels. Return False on timeout."""
        self._feed(BeginShutdown(grace_s))
        try:
            async with asyncio.timeout(grace_s + _CLOSE_TIMEOUT_S):
                await self._shutdown_complete.wait()
        except TimeoutError:
            return False
        return True

    # --- Dialing ---

    async def _run_writer(self, dial: Dial) -> None:
        """Dial an endpoint, add the tunnel to the pool and keep it running until it ends."""
        added = False
        try:
            # A dial may be meant to replace a writer, which no other dial can replace meanwhile. If the new tunnel is
            # never added, leaving this block lets a later dial try again.
            with self._core.replacements.cancel_on_exit(dial.writer):
                async with self._open_tunnel(dial.endpoint, self._handlers) as tunnel:
                    async with self._guard:
                        added = self._add_writer(dial, tunnel)
                    if not added:
                        tunnel.close(CloseReason.RETIRED, "its generation or endpoint was removed during the dial")
        except PoolBugError:
            raise
        except Exception as error:  # The caller's `connect` may raise anything.
            if added:
                _LOG.exception("tunnel to worker %s failed", dial.endpoint.worker)
            else:
                self._feed(DialFailed(dial.writer, _describe_dial_error(error)))

    def _on_tunnel_task_done(self, writer: WriterId, _task: asyncio.Task[None]) -> None:
        # A task that is cancelled before its first step never runs, so it cannot report the cancellation itself.
        del self._tunnel_tasks[writer]
        if writer in self._core.refill.dials:  # The core still counts the dial as in flight.
            self._feed(DialAbandoned(writer))

    async def _probe(self, endpoint: Endpoint) -> None:
        """Open a tunnel, close it again and report whether the endpoint answered."""
        succeeded = False
        try:
            async with self._open_tunnel(endpoint, Handlers()) as tunnel:
                succeeded = True
                tunnel.close(CloseReason.DONE, "probe finished")
        except Exception as error:
            _LOG.debug("probe of worker %s failed: %r", endpoint.worker, error)
        finally:
            self._feed(ProbeEnded(endpoint.key, succeeded))

    @asynccontextmanager
    async def _open_tunnel(self, endpoint: Endpoint, handlers: Handlers) -> AsyncIterator[Tunnel]:
        """Yield a tunnel whose peer has answered. A normal exit waits for it to end; an exception aborts it."""
        async with AsyncExitStack() as stack:
            # The timeout covers only the dial. The stack keeps the connection for the life of the tunnel.
            async with silence_timeout(CONNECT_TIMEOUT_S):
                carrier = await stack.enter_async_context(self._connect(endpoint))
                tunnel = Tunnel(carrier, self._registry, Side.DIALING, handlers, self._config, clock=self._clock)
                running = asyncio.create_task(tunnel.run(), name=f"tunnel to {endpoint.worker}")
                stack.push_async_callback(_cancel_and_wait, running)
                await tunnel.ready(CONNECT_TIMEOUT_S)
            yield tunnel
            await running

    def _add_writer(self, dial: Dial, tunnel: Tunnel) -> bool:
        """Offer a connected tunnel to the core and return whether it was accepted. The caller holds the guard."""
        assert self._guard.held
        if tunnel.closed is not None:
            raise TunnelClosedError(tunnel.closed)

        writer = Writer(dial.writer, tunnel, dial.endpoint)
        self._writers[dial.writer] = writer
        self._by_tunnel[tunnel.tunnel_id] = writer
        effects = self._ask_core(Connected(dial.writer))

        accepted = dial.writer not in effects.refused
        if not accepted:
            del self._writers[dial.writer]
            del self._by_tunnel[tunnel.tunnel_id]
        elif self._hooks.on_writer_up is not None:
            run_callback(self._hooks.on_writer_up, writer)
        self._apply(effects)
        return accepted

    # --- Driving the core ---

    def _feed(self, event: PoolEvent) -> None:
        """Pass an event to the core and apply the resulting effects."""
        if not self._crashed:
            self._apply(self._ask_core(event))

    def _ask_core(self, event: PoolEvent) -> Effects:
        """Pass an event to the core, and return its effects without applying them."""
        try:
            return self._core.handle(event, self._clock())
        except BaseException as error:
            self._crashed = True
            if self._hooks.crashed is not None:
                self._hooks.crashed(error)
            raise

    def _apply(self, effects: Effects) -> None:
        # End tunnels and dials. While the pool is running, closes wait for a batch that is already scheduled.
        self._closes += effects.closes
        if self._closes and (self._close_timer is None or not self._core.running):
            self._close_batch()
        for cancelled in effects.cancels:
            task = self._tunnel_tasks.get(cancelled)
            if task is not None and not task.cancelling():
                task.cancel()

        # Start new work.
        for dial in effects.dials:
            task = spawn(self._run_writer(dial), name=f"writer {dial.writer}")
            self._tunnel_tasks[dial.writer] = task
            task.add_done_callback(partial(self._on_tunnel_task_done, dial.writer))
        for endpoint in effects.probes:
            self._spawn_background(self._probe(endpoint), f"probe of {endpoint.worker}")
        is_committing = self._commit_task is not None and not self._commit_task.done()
        if effects.commit is not None and not is_committing:
            self._commit_task = self._spawn_background(self._commit(effects.commit), "generation commit")

        # Notify the owner and any waiting tasks.
        hooks = self._hooks
        if hooks.on_notice is not None:
            for notice in effects.notices:
                run_callback(hooks.on_notice, notice)
        if effects.readiness is not None and hooks.on_readiness is not None:
            run_callback(hooks.on_readiness, effects.readiness)
        if effects.retry_binds:  # Wake the binds that wait now. Later ones wait for the new event.
            self._retry_binds.set()
            self._retry_binds = asyncio.Event()
        if effects.shutdown_complete:
            self._shutdown_complete.set()
        if effects.wake_at is not None:
            self._set_tick_timer(effects.wake_at)

    def _close_batch(self) -> None:
        """Close the next few tunnels and schedule the others. At shutdown, close all of them."""
        if self._close_timer is not None:
            self._close_timer.cancel()
            self._close_timer = None

        if self._core.running:
            reason = CloseReason.RETIRED
            count = min(len(self._closes), _CLOSES_PER_BATCH)
        else:
            reason = CloseReason.SHUTDOWN
            count = len(self._closes)

        for _ in range(count):
            close = self._closes.popleft()
            writer = self._writers.get(close.writer)
            if writer:
                writer.tunnel.close(reason, f"retired by the pool: {close.reason.value}")
        if self._closes:
            self._close_timer = asyncio.get_running_loop().call_later(_CLOSE_INTERVAL_S, self._close_batch)

    async def _commit(self, key: GenerationKey) -> None:
        async with self._guard:
            self._feed(CommitGeneration(key))

    # --- Binding and callbacks ---

    def _try_bind(self, target: WorkerTarget, first_payload: bytes, on_closed: OnClosed | None) -> Route | None:
        """Open a route on the best writer whose send queue is not full. The caller holds the binding lock.

        Returns:
            The route, or None if the worker has no writer.

        Raises:
            ChannelFullError: If every writer's send queue is full.
        """
        full: ChannelFullError | None = None
        for record in self._core.usable_writers(target, self._load_of):
            writer = self._writers[record.writer]
            try:
                route = writer.tunnel.open_locked(
                    first_payload, self._close_callback(RouteUnbound(writer.id), on_closed)
                )
            except ChannelFullError as error:
                full = error
                continue
            except TunnelClosedError:
                continue  # The tunnel is closing, and the core has not been notified yet.
            self._feed(RouteBound(writer.id))
            return route
        if full is not None:
            raise full
        return None

    def _load_of(self, writer: WriterId) -> int:
        """Return a writer's open routes plus the items in its send queue, for the core to compare writers."""
        tunnel = self._writers[writer].tunnel
        return tunnel.routes + tunnel.writer.waiting_items  # `tunnel.writer` belongs to the tunnel's writer task.

    def _close_callback(self, unbound: RouteUnbound, on_closed: OnClosed | None) -> OnClosed:
        """Return a route's close callback, which informs the core and then calls `on_closed`."""

        def on_route_closed(route: Route, closed: Closed) -> None:
            self._feed(unbound)
            if on_closed is not None:
                on_closed(route, closed)

        return on_route_closed

    async def _wait_for_writer(self, target: WorkerTarget) -> None:
        """Tell the core that a bind found no writer, and wait until it is worth trying again."""
        retry_binds = self._retry_binds
        self._waiting_binds += 1
        try:
            self._feed(BindWaiting(target))
            await retry_binds.wait()
        finally:
            self._waiting_binds -= 1

    def _on_control(self, tunnel: Tunnel, payload: bytes) -> None:
        if self._hooks.on_control is not None and tunnel.tunnel_id in self._by_tunnel:
            self._hooks.on_control(tunnel, payload)

    def _on_tunnel_lost(self, tunnel: Tunnel, closed: Closed) -> None:
        writer = self._by_tunnel.pop(tunnel.tunnel_id, None)
        if writer is None:
            return  # The tunnel was never added to the pool.
        del self._writers[writer.id]
        record = self._core.inventory.get(writer.id)
        superseded = record is not None and record.superseded
        self._feed(WriterEnded(writer.id, _end_reason(closed)))
        if self._hooks.on_writer_lost is not None:
            run_callback(self._hooks.on_writer_lost, writer, WriterLoss(closed, superseded))

    def _set_tick_timer(self, wake_at: float) -> None:
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        delay = max(_MIN_TICK_DELAY_S, wake_at - self._clock())
        self._tick_timer = asyncio.get_running_loop().call_later(delay, self._tick)

    def _tick(self) -> None:
        """Report changes in the tunnels' health to the core, and let it act on the time that has passed."""
        self._tick_timer = None
        for writer in tuple(self._writers.values()):
            degraded_reasons = frozenset(reason.value for reason in writer.tunnel.health.reasons)
            record = self._core.inventory.get(writer.id)
            if record is not None and degraded_reasons != record.degraded:
                self._feed(HealthChanged(writer.id, degraded_reasons))
        self._feed(Tick())

    def _spawn_background(self, work: Coroutine[object, object, None], name: str) -> asyncio.Task[None]:
        task = spawn(work, name=name)
        self._background_tasks.add(task)
        task.add_done_callback(self._background_tasks.discard)
        return task


async def _cancel_and_wait(task: asyncio.Task[object]) -> None:
    """Cancel a task and wait until it has ended. Its result or error is discarded."""
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _describe_dial_error(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {CONNECT_TIMEOUT_S:g} s"
    if isinstance(error, TunnelClosedError) and error.closed.detail:
        return error.closed.detail
    return str(error) or type(error).__name__


def _end_reason(closed: Closed) -> EndReason:
    """Classify the end of a tunnel for the core. `EXPECTED_ENDS` are the reasons for a deliberate close."""
    if not closed.by_peer:
        return EndReason.CLOSED if closed.reason in EXPECTED_ENDS else EndReason.LOST
    if closed.reason is CloseReason.IDLE:
        return EndReason.IDLE
    return EndReason.WORKER_SHUTDOWN if closed.reason in _SHUTDOWN_REASONS else EndReason.LOST
