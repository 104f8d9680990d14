"""The writer task of a tunnel and its bounded send queue, which settings and errors also call the command channel.

Senders enqueue payloads without waiting. Each has the `conn_id` of its route, or `CONTROL` for the tunnel itself. The
task packs as many queued payloads and closes as fit into one data frame, so batches grow with load.

Data frames wait for the send window, which limits the frames that the peer has not acknowledged. Pongs, pings and
acknowledgements do not wait, and go first.

If the queue is full, `Route.post` leaves payloads in the route's own buffer, `outbound`, and the route is "blocked":

    the queue has space   payload --> send queue ------> frame
    the queue is full     payload --> route's buffer --> frame, once the queue is empty

The blocked routes are served round robin. While there are any, the queue counts as full, so that no payload overtakes
an earlier one of its route. A route's close is always sent after its queued data.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

from .carrier import Carrier
from .channel import Channel
from .config import TunnelConfig
from .counters import Counters
from .errors import ChannelFullError, Closed, FrameKind, PayloadTooLargeError, TunnelClosedError
from .frames import CONTROL, FRAME_OVERHEAD, ITEM_OVERHEAD, Item, encode, encode_close, encode_u64, payload_limit
from .health import Degraded, Health
from .sequence import SendWindow

_MAX_PONGS = 8
# Enum member lookup is slow enough to matter once per frame.
_DATA = FrameKind.DATA


class BlockedRoute(Protocol):
    """A route with payloads that did not fit in the send queue."""

    conn_id: int
    outbound: Channel


class _QueuedClose(NamedTuple):
    """A close that may be sent once the tunnel has dequeued `after_payloads` payloads in all.

    If 100 payloads had ever been enqueued when the route closed, its close waits until the 100th is in a frame.
    """

    after_payloads: int
    conn_id: int
    payload: bytes


class WriterTask:
    """Batches the outgoing messages of one tunnel into frames and writes them to the carrier."""

    def __init__(
        self, carrier: Carrier, config: TunnelConfig, counters: Counters, health: Health, clock: Callable[[], float]
    ) -> None:
        self._carrier = carrier
        self._config = config
        self._max_payload = payload_limit(config.max_frame_bytes)
        self._counters = counters
        self._health = health
        self._clock = clock
        # The future that `run` awaits while there is nothing to send.
        self._idle: asyncio.Future[None] | None = None
        self._data: deque[Item] = deque()  # The send queue, as pairs of conn_id and payload.
        self._data_bytes = 0
        # Running totals of payloads. A close is sent once all payloads enqueued before it are dequeued.
        self._enqueued = 0
        self._dequeued = 0
        self._closes: deque[_QueuedClose] = deque()
        self._blocked_routes: dict[BlockedRoute, None] = {}  # Used as an ordered set.
        # The space that is left in the frame that is being built.
        self._free_bytes = 0
        self._free_items = 0
        # The nonces of the pongs and the ping to send, and the source of the number to acknowledge if that is due.
        self._pongs: deque[bytes] = deque()
        self._ping: bytes | None = None
        self._ack: Callable[[], int] | None = None
        # These three are set by `end`.
        self._ending: Closed | None = None
        self._flush = False
        self._notify_peer = False
        self.window = SendWindow(config.window_frames, config.window_bytes)
        # The start time of the write in progress, or None.
        self.write_started: float | None = None

    @property
    def waiting_items(self) -> int:
        """The number of payloads in the send queue."""
        return len(self._data)

    def try_send(self, conn_id: int, payload: bytes) -> None:
        """Enqueue a payload. Raises ChannelFullError, PayloadTooLargeError or TunnelClosedError."""
        config = self._config
        data = self._data
        size = len(payload)
        if size > self._max_payload:
            raise PayloadTooLargeError(size, self._max_payload)
        if self._ending is not None:
            raise TunnelClosedError(self._ending)
        is_full = len(data) >= config.command_items or self._data_bytes + size > config.command_bytes
        if is_full or self._blocked_routes:  # A new payload must not overtake those in the routes' buffers.
            self._counters.dropped["channel_full"] += 1
            self._health.mark(Degraded.CHANNEL_FULL)
            raise ChannelFullError(len(data), self._data_bytes)
        # `_append` is inlined because this runs for every payload.
        data.append((conn_id, payload))
        self._data_bytes += size
        self._enqueued += 1
        if self._idle is not None:
            self._wake()

    def send_beyond_limit(self, conn_id: int, payload: bytes) -> None:
        """Enqueue a small payload even if the queue is full. The caller ends the tunnel next."""
        if self._ending is None:
            self._append(conn_id, payload)

    def add_blocked_route(self, route: BlockedRoute) -> None:
        """Schedule a route's outbound buffer to be sent once the send queue is empty."""
        self._blocked_routes[route] = None
        self._wake()

    def send_close(self, conn_id: int, payload: bytes, route: BlockedRoute | None = None) -> None:
        """Queue a close behind the route's data. The caller limits the number of closes.

        If `route` is blocked, its whole buffer first moves to the send queue, even beyond the queue's limit.
        """
        if self._ending is not None:
            return
        if route is not None and route in self._blocked_routes:
            del self._blocked_routes[route]
            for waiting in route.outbound.take_all():
                self._append(conn_id, waiting)
        self._closes.append(_QueuedClose(self._enqueued, conn_id, payload))
        self._wake()

    def forget_blocked_route(self, route: BlockedRoute) -> None:
        """Stop sending from a route's outbound buffer."""
        self._blocked_routes.pop(route, None)

    @property
    def waiting_closes(self) -> int:
        """The number of queued closes."""
        return len(self._closes)

    def ack(self, take: Callable[[], int]) -> None:
        """Queue an acknowledgement. `take` is called at send time, so that the latest number is used."""
        self._ack = take
        self._wake()

    def on_ack(self, seq: int) -> None:
        """Process the peer's acknowledgement. Raises ProtocolError if it is invalid."""
        self.window.on_ack(seq)
        self._wake()

    def ping(self, nonce: bytes) -> None:
        """Queue a ping ahead of any data."""
        self._ping = nonce
        self._wake()

    def pong(self, nonce: bytes) -> None:
        """Queue the answer to a ping. If the peer floods pings, the oldest answers are dropped."""
        if len(self._pongs) >= _MAX_PONGS:
            self._pongs.popleft()
        self._pongs.append(nonce)
        self._wake()

    def end(self, closed: Closed, *, flush: bool, notify_peer: bool) -> None:
        """Stop accepting payloads. `run` sends the queue if `flush`, then a close if `notify_peer`, and returns."""
        if self._ending is None:
            self._ending = closed
            self._flush = flush
            self._notify_peer = notify_peer
            self._wake()

    async def run(self) -> None:
        """Write frames until `end` is called. Raises CarrierLostError if the stream breaks."""
        while True:
            batch = self._next_frame()
            if batch is not None:
                await self._write(*batch)
            elif self._ending is not None:
                if self._notify_peer:
                    payload = encode_close(self._ending.reason, self._ending.detail)
                    await self._write(_DATA, items=[], closes=[(CONTROL, payload)])
                await self._carrier.finish()
                return
            else:
                # A plain future is much cheaper to await than an `asyncio.Event`.
                self._idle = asyncio.get_running_loop().create_future()
                try:
                    await self._idle
                finally:
                    self._idle = None

    async def _write(self, kind: FrameKind, items: list[Item], closes: list[Item]) -> None:
        window = self.window
        seq = window.take()
        data = encode(kind, seq, items, closes)
        if kind is _DATA:
            window.hold(seq, len(data))
        self.write_started = self._clock()
        await self._carrier.write(data)
        self.write_started = None

    def _next_frame(self) -> tuple[FrameKind, list[Item], list[Item]] | None:
        """Dequeue the most urgent frame as its kind, items and closes, or return None if nothing can be sent now."""
        if self._pongs:
            return FrameKind.PONG, [(CONTROL, self._pongs.popleft())], []
        if self._ping is not None:
            nonce = self._ping
            self._ping = None
            return FrameKind.PING, [(CONTROL, nonce)], []
        if self._ack is not None:
            take = self._ack
            self._ack = None
            return FrameKind.ACK, [(CONTROL, encode_u64(take()))], []
        # The final flush ignores the window, or a busy peer would miss the close and take the end for a crash.
        may_send_data = self.window.has_capacity() if self._ending is None else self._flush
        has_data = self._data or self._blocked_routes or self._closes
        if not (may_send_data and has_data):
            return None

        items: list[Item] = []
        closes: list[Item] = []
        self._free_bytes = self._config.max_frame_bytes - FRAME_OVERHEAD
        self._free_items = self._config.max_items
        self._take_closes(closes)  # Those left over from a full frame go first, so that data cannot starve them.
        self._take_data(items)
        self._take_closes(closes)  # Those that were waiting for the payloads just taken.
        return _DATA, items, closes

    def _reserve(self, size: int, count: int = 1) -> bool:
        """Reserve space in the next frame for `count` payloads of `size` bytes in all, and return whether they fit."""
        size += count * ITEM_OVERHEAD
        if size > self._free_bytes or count > self._free_items:
            return False
        self._free_bytes -= size
        self._free_items -= count
        return True

    def _take_closes(self, taken: list[Item]) -> None:
        """Append to `taken` the closes that fit and whose earlier payloads have all been dequeued."""
        closes = self._closes
        while closes:
            close = closes[0]
            if close.after_payloads > self._dequeued or not self._reserve(len(close.payload)):
                return
            closes.popleft()
            taken.append((close.conn_id, close.payload))

    def _take_data(self, taken: list[Item]) -> None:
        """Fill the empty list `taken` with the payloads that fit: those in the queue, and then the blocked routes'."""
        data = self._data
        if self._reserve(self._data_bytes, len(data)):  # Usually the whole queue fits.
            taken += data
            data.clear()
            self._data_bytes = 0
        while data:
            _, payload = data[0]
            if not self._reserve(len(payload)):
                break
            self._data_bytes -= len(payload)
            taken.append(data.popleft())
        self._dequeued += len(taken)

        # A route's buffer is newer than its payloads in the queue, so it may be sent only after them.
        if self._blocked_routes and not data:
            self._take_from_blocked_routes(taken)

    def _take_from_blocked_routes(self, taken: list[Item]) -> None:
        routes = self._blocked_routes
        while routes:
            route = next(iter(routes))
            if not self._reserve(route.outbound.peek_size()):
                return
            taken.append((route.conn_id, route.outbound.take()))
            # Moving the route to the back gives round robin.
            del routes[route]
            if len(route.outbound):
                routes[route] = None

    def _wake(self) -> None:
        idle = self._idle
        self._idle = None
        if idle is not None and not idle.done():
            idle.set_result(None)

    def _append(self, conn_id: int, payload: bytes) -> None:
        self._data.append((conn_id, payload))
        self._data_bytes += len(payload)
        self._enqueued += 1
        self._wake()
