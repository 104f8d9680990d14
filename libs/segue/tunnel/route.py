"""A route: the bidirectional stream of payloads for one request on a tunnel.

A route has one consumer, the task that calls `receive`. Arriving payloads wait for it in the buffer `inbound`. Waking
that task for every token run would be slow, so it can give `receive` an interceptor: a function that the tunnel's
reader calls directly with each payload. A consumer that never waits needs no task, and sets `on_payload` instead.

All routes of a tunnel share one send queue. The two send methods differ in what they do if it is full:

- `try_send` raises, so that the caller can use another tunnel.
- `post` keeps the payload in the route's buffer `outbound`, from which the writer task takes it later. Token streams
  use it.

Each buffer is a `Channel`. The route is dropped if one of them refuses a payload.

Payloads that arrived before the peer closed the route, or before the tunnel was lost, can still be read. The reason
for the close follows them, and only DONE means that the stream is complete.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from .channel import Channel, Merge, PutResult
from .config import ChannelLimits
from .errors import ChannelFullError, Closed, CloseReason, PayloadTooLargeError, RouteClosedError, TunnelClosedError
from .writer import WriterTask

OnClosed = Callable[["Route", Closed], None]
# Returns whether it has consumed a payload.
Interceptor = Callable[[bytes], bool]

_STORED = PutResult.STORED  # Enum member lookup is slow enough to matter once per payload.


class RouteOwner(Protocol):
    """The part of `Tunnel` that a route uses."""

    @property
    def tunnel_id(self) -> int: ...

    @property
    def writer(self) -> WriterTask: ...

    def now(self) -> float: ...

    def end_route(self, route: Route, closed: Closed) -> None: ...


class Permit:
    """A slot in the registry's cleanup queue, held from a route's creation until its cleanup is done."""

    __slots__ = ("_release",)

    def __init__(self, release: Callable[[], None]) -> None:
        self._release: Callable[[], None] | None = release

    def release(self) -> None:
        """Return the slot. Idempotent."""
        if self._release is not None:
            release = self._release
            self._release = None
            release()


class Route:
    """One end of a route. It is returned by `Tunnel.open` or passed to the accept handler."""

    __slots__ = (
        "_intercept",
        "_owner",
        "_waiter",
        "closed",
        "conn_id",
        "inbound",
        "on_closed",
        "on_payload",
        "outbound",
        "permit",
    )

    def __init__(
        self, conn_id: int, owner: RouteOwner, limits: ChannelLimits, merge: Merge, max_payload: int, permit: Permit
    ) -> None:
        self.conn_id = conn_id  # The route's id within its tunnel.
        self._owner = owner
        self._waiter: asyncio.Future[None] | None = None  # The future that `receive` awaits.
        self._intercept: Interceptor | None = None  # Set only while `receive` waits.
        self.inbound = Channel(limits, merge, max_payload)
        self.outbound = Channel(limits, merge, max_payload)
        self.permit = permit
        # None while the route is open.
        self.closed: Closed | None = None
        # Called exactly once by the registry's cleanup task. The code that gets the new route must set it before it
        # next awaits, because the route could otherwise end and be cleaned up first.
        self.on_closed: OnClosed | None = None
        # Takes each payload in place of `receive`. It must be set as early as `on_closed`, and neither block nor raise.
        self.on_payload: Callable[[Route, bytes], None] | None = None

    @property
    def tunnel_id(self) -> int:
        """The id of the tunnel that carries this route. It never changes."""
        return self._owner.tunnel_id

    def try_send(self, payload: bytes) -> None:
        """Queue a payload without waiting. Raises ChannelFullError, PayloadTooLargeError or RouteClosedError."""
        if self.closed is not None:
            raise RouteClosedError(self.conn_id, self.closed)
        try:
            self._owner.writer.try_send(self.conn_id, payload)
        except TunnelClosedError as error:
            raise RouteClosedError(self.conn_id, error.closed) from None

    def post(self, payload: bytes) -> None:
        """Queue a payload, or buffer it on this route if the tunnel's send queue is full.

        This never raises. An overflow or a payload too large for a frame closes the route, which its consumer learns
        from `receive`. A closed route discards the payload.
        """
        try:
            self.try_send(payload)
        except RouteClosedError:
            pass
        except PayloadTooLargeError as error:
            self.close(CloseReason.PROTOCOL, str(error))
        except ChannelFullError:
            put = self.outbound.put(payload, self._owner.now())
            if put is PutResult.OVERFLOW or put is PutResult.EXPIRED:
                self.close(CloseReason.RESOURCE_EXHAUSTED, f"outbound channel: {put.name.lower()}")
            else:
                self._owner.writer.add_blocked_route(self)

    async def receive(self, *, intercept: Interceptor | None = None) -> bytes:
        """Return the next payload. The wait ends if the tunnel loses its peer.

        While this call waits, the tunnel's reader offers each arriving payload to `intercept`, which must not block.
        A payload that it consumes is never buffered and wakes no task. If it raises, this call raises the same error.

        Raises:
            RouteClosedError: If the route has ended and its buffer is empty.
        """
        while not len(self.inbound):
            if self.closed is not None:
                raise RouteClosedError(self.conn_id, self.closed)
            if self._waiter is not None and not self._waiter.done():
                raise RuntimeError(f"route {self.conn_id} already has a consumer")
            self._waiter = asyncio.get_running_loop().create_future()
            self._intercept = intercept
            try:
                await self._waiter
            finally:
                self._intercept = None
        return self.inbound.take()

    def close(self, reason: CloseReason = CloseReason.DONE, detail: str = "") -> None:
        """Close the route and notify the peer. With DONE, all earlier payloads are sent first. Idempotent."""
        if self.closed is None:
            self._owner.end_route(self, Closed(reason, detail))

    def deliver(self, payload: bytes, now: float) -> PutResult:
        """Pass a received payload to the interceptor or to `on_payload`, or else buffer it. Called only by the reader.

        A consumed payload counts as STORED, since the reader only needs to know that it was not refused.
        """
        waiter = self._waiter
        if self._intercept is not None and waiter is not None and not waiter.done():
            try:
                if self._intercept(payload):
                    return _STORED
            except Exception as error:
                waiter.set_exception(error)
                return _STORED
        if self.on_payload is not None:
            self.on_payload(self, payload)
            return _STORED
        put = self.inbound.put(payload, now)
        self._wake()
        return put

    def finish(self, closed: Closed, keep_inbound: bool) -> bool:
        """Mark the route as ended, or return False if it already has. Called only by the registry.

        With `keep_inbound`, the consumer can still read the payloads that have arrived.
        """
        if self.closed is not None:
            return False
        self.closed = closed
        if not keep_inbound:
            self.inbound.clear()
        self.outbound.clear()
        self._wake()
        return True

    def _wake(self) -> None:
        waiter = self._waiter
        self._waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)
