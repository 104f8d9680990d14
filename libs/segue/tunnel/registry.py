"""Track which routes are bound to which tunnels, and clean up after every route exactly once.

A route goes through these steps:

1. `reserve_permit` gives it a `Permit`, which is its place in the cleanup queue.
2. `bind` adds it to its tunnel's `routes`, by which payloads are delivered, and to the registry's `bindings`.
3. `drop` ends it synchronously. This removes it from `routes`, wakes its consumer, and queues its cleanup.
4. A background task removes it from `bindings`, calls its `on_closed` and releases its permit.

No route opens without a permit. The permits thus bound the cleanup queue, and a cleanup never has to be refused.

The tunnel pool holds `binding_lock` while it opens a route or changes its set of tunnels, so that the two cannot
interleave. The lock is never held across an await, and dropping a route or a tunnel does not need it.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from types import TracebackType
from typing import Self

from segue.supervision import spawn

from .counters import Counters
from .errors import Closed, TooManyRoutesError
from .route import Permit, Route

_LOG = logging.getLogger(__name__)
_CLEANUP_BATCH = 256


class TunnelEntry:
    """The open routes of one tunnel, by their id (`conn_id`).

    The dialing process allocates the ids, so tunnels from two different processes may use the same id.
    """

    __slots__ = ("idle_since", "routes", "tunnel_id")

    def __init__(self, tunnel_id: int, now: float) -> None:
        self.tunnel_id = tunnel_id
        self.routes: dict[int, Route] = {}
        # When the last route ended, on the tunnel's clock. None while one is open.
        self.idle_since: float | None = now


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The registry's resource counts at one moment. With no open routes, all but `tunnels` return to zero."""

    tunnels: int
    routes: int  # Open routes.
    bindings: int  # Open routes, and ended ones that the cleanup task has not reached yet.
    permits: int
    cleanups: int  # Ended routes in the cleanup queue.


class Registry:
    """The routes of a set of tunnels. Use it as an async context manager, which runs the cleanup task.

    Args:
        max_connections: Maximum open routes; 0 means no limit.
        cleanup_headroom: Additional permits for routes that are closed but not yet cleaned up.
    """

    def __init__(self, *, max_connections: int = 0, cleanup_headroom: int = 64) -> None:
        if max_connections < 0 or cleanup_headroom < 1:
            raise ValueError(
                f"max_connections must be >= 0 and cleanup_headroom >= 1: {max_connections}, {cleanup_headroom}"
            )
        self.max_connections = max_connections
        self.cleanup_headroom = cleanup_headroom
        self.counters = Counters()
        self.binding_lock = asyncio.Lock()
        self.tunnels: dict[int, TunnelEntry] = {}
        self.bindings: dict[tuple[int, int], Route] = {}  # By tunnel id and conn_id.
        self._conn_ids = count(1)
        self._tunnel_ids = count(1)
        self._permits = 0  # Open routes, and closed routes that wait for their cleanup.
        self._routes = 0  # Open routes.
        self._cleanups: deque[tuple[Route, Closed]] = deque()
        self._wake = asyncio.Event()
        self._cleaner: asyncio.Task[None] | None = None
        self._idle = asyncio.Event()
        self._idle.set()

    async def __aenter__(self) -> Self:
        self._cleaner = spawn(self._run_cleanup(), name="tunnel-registry-cleanup")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        cleaner = self._cleaner
        self._cleaner = None
        assert cleaner is not None
        cleaner.cancel()
        await asyncio.gather(cleaner, return_exceptions=True)
        # The cleanup task has stopped, so finish its queue here. No other task needs the lock now.
        while self._cleanups:
            self._clean_route(*self._cleanups.popleft())

    def snapshot(self) -> Snapshot:
        """Return the current resource counts."""
        return Snapshot(
            tunnels=len(self.tunnels),
            routes=self._routes,
            bindings=len(self.bindings),
            permits=self._permits,
            cleanups=len(self._cleanups),
        )

    async def wait_idle(self, timeout_s: float) -> None:
        """Wait until every route has ended and been cleaned up. Raises TimeoutError."""
        async with asyncio.timeout(timeout_s):
            await self._idle.wait()

    def new_entry(self, now: float) -> TunnelEntry:
        """Create an entry with a new tunnel id. It is not tracked until `attach` is called."""
        return TunnelEntry(next(self._tunnel_ids), now)

    def attach(self, entry: TunnelEntry) -> None:
        """Register a running tunnel, so that routes can be bound to it."""
        self.tunnels[entry.tunnel_id] = entry

    def next_conn_id(self) -> int:
        """Allocate a route id on the dialing side. Ids increase and are never reused."""
        return next(self._conn_ids)

    def reserve_permit(self) -> Permit:
        """Reserve the permit for a new route. Raises TooManyRoutesError at the limit."""
        if self._cleaner is None:
            raise RuntimeError("the registry is not entered: use it as an async context manager")
        limit = self.max_connections
        if limit and (self._routes >= limit or self._permits >= limit + self.cleanup_headroom):
            self.counters.dropped["too_many_routes"] += 1
            raise TooManyRoutesError(limit)
        self._permits += 1
        self._idle.clear()
        return Permit(self._return_permit)

    def bind(self, entry: TunnelEntry, route: Route) -> None:
        """Bind a route to a tunnel. Raises KeyError if the tunnel is detached or the conn_id is in use."""
        if self.tunnels.get(entry.tunnel_id) is not entry:
            raise KeyError(f"tunnel {entry.tunnel_id} is gone")
        key = (entry.tunnel_id, route.conn_id)
        if key in self.bindings:
            raise KeyError(f"conn_id {route.conn_id} is bound on tunnel {entry.tunnel_id}")
        self.bindings[key] = route
        entry.routes[route.conn_id] = route
        entry.idle_since = None
        self._routes += 1

    def drop(self, entry: TunnelEntry, route: Route, closed: Closed, keep_inbound: bool, now: float) -> bool:
        """End a route and queue its cleanup. Return False if it had already ended.

        With `keep_inbound`, the consumer can still read the payloads that are buffered.
        """
        was_open = route.finish(closed, keep_inbound)
        if not was_open:
            return False
        if entry.routes.pop(route.conn_id, None) is not None:
            self._routes -= 1
            if not entry.routes:
                entry.idle_since = now
        self.counters.routes_closed[closed.reason.label] += 1
        self._cleanups.append((route, closed))
        self._wake.set()
        return True

    def detach(self, entry: TunnelEntry, closed: Closed, now: float) -> None:
        """Unregister a tunnel and end all of its routes with `closed`. Idempotent."""
        self.tunnels.pop(entry.tunnel_id, None)
        for route in list(entry.routes.values()):
            self.drop(entry, route, closed, keep_inbound=True, now=now)

    async def _run_cleanup(self) -> None:
        """Clean up ended routes in batches: remove their bindings under the lock, and run callbacks outside it."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._cleanups:
                async with self.binding_lock:
                    batch = [self._cleanups[i] for i in range(min(_CLEANUP_BATCH, len(self._cleanups)))]
                    for route, _ in batch:
                        self.bindings.pop((route.tunnel_id, route.conn_id), None)
                for _ in batch:
                    self._clean_route(*self._cleanups.popleft())
                if self._cleanups:
                    await asyncio.sleep(0)

    def _clean_route(self, route: Route, closed: Closed) -> None:
        # `_run_cleanup` has removed the binding already, but `__aexit__` has not.
        self.bindings.pop((route.tunnel_id, route.conn_id), None)
        if route.on_closed is not None:
            run_callback(route.on_closed, route, closed)
        route.permit.release()

    def _return_permit(self) -> None:
        self._permits -= 1
        if not self._permits:
            self._idle.set()


def run_callback[**P](function: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> bool:
    """Call an application callback. If it raises, log the error and return False."""
    try:
        function(*args, **kwargs)
    except Exception:
        _LOG.exception("a tunnel callback failed: %r", function)
        return False
    return True
