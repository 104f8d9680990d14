"""The writer task of a tunnel and its bounded send queue, which settings and errors also call the command channel.

Senders enqueue items without waiting. The task packs as many as fit into one data frame, so frames grow with load. If
route 7 sends twice and closes, and route 9 sends once, during the previous write, the next frame is:

    DATA   seq 42   items [(7, b"a"), (7, b"b"), (9, b"x")]   closes [(7, <reason>)]

Data frames wait for the send window. Pongs, pings and acknowledgements do not wait, and go first.

If the queue is full, `Route.post` leaves payloads in the route's own buffer, `outbound`, and the route is "blocked":

    the queue has space   payload --> send queue ------> frame
    the queue is full     payload --> route's buffer --> frame, once the queue is empty

The blocked routes are served round robin. While there are any, the queue counts as full, so that no payload overtakes
an earlier one of its route. A route's close is always sent after its queued data.
"""

import asyncio
import math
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


class _Ending(NamedTuple):
    """Why the tunnel is ending, and what must still be sent."""

    closed: Closed
    flush: bool  # Whether to send the payloads and closes that are waiting.
    notify_peer: bool  # Whether to send the tunnel's own close last.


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
        self._wakeup: asyncio.Future[None] | None = None
        self._queue: deque[Item] = deque()  # The send queue, as pairs of conn_id and payload.
        self._queue_bytes = 0
        # Running totals of payloads. A close is sent once all payloads enqueued before it are dequeued.
        self._enqueued = 0
        self._dequeued = 0
        self._closes: deque[_QueuedClose] = deque()
        self._blocked_routes: dict[BlockedRoute, None] = {}  # Used as an ordered set.
        # The space that is left in the frame that is being built.
        self._free_bytes = 0
        self._free_items = 0
        self._pongs: deque[bytes] = deque()  # The nonces of the peer's pings that are still to be answered.
        self._ping: bytes | None = None  # The nonce of a ping that is due.
        self._take_ack_seq: Callable[[], int] | None = None  # Set while an acknowledgement is due.
        self._ending: _Ending | None = None  # Set by `end`.
        self.window = SendWindow(config.window_frames, config.window_bytes)
        # The start time of the write in progress, or None.
        self.write_started: float | None = None
        self.sent_at = -math.inf  # The start time of the latest write.

    @property
    def waiting_items(self) -> int:
        """The number of payloads in the send queue."""
        return len(self._queue)

    def try_send(self, conn_id: int, payload: bytes) -> None:
        """Enqueue a payload. Raises ChannelFullError, PayloadTooLargeError or TunnelClosedError."""
        config = self._config
        queue = self._queue
        size = len(payload)
        if size > self._max_payload:
            raise PayloadTooLargeError(size, self._max_payload)
        if self._ending is not None:
            raise TunnelClosedError(self._ending.closed)
        is_full = len(queue) >= config.command_items or self._queue_bytes + size > config.command_bytes
        if is_full or self._blocked_routes:  # A new payload must not overtake those in the routes' buffers.
            self._counters.dropped["channel_full"] += 1
            self._health.mark(Degraded.CHANNEL_FULL)
            raise ChannelFullError(len(queue), self._queue_bytes)
        # `_append` is inlined because this runs for every payload.
        queue.append((conn_id, payload))
        self._queue_bytes += size
        self._enqueued += 1
        if self._wakeup is not None:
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
        """Queue a close behind the route's payloads. Closes do not count against the queue's limit.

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
        """The number of queued closes. The reader stops answering unknown route ids while there are too many."""
        return len(self._closes)

    def ack(self, take_seq: Callable[[], int]) -> None:
        """Queue an acknowledgement for the peer. `take_seq` is called at send time, for the latest sequence number."""
        self._take_ack_seq = take_seq
        self._wake()

    def on_ack(self, seq: int) -> None:
        """Process the peer's acknowledgement. Raises ProtocolError if it is invalid."""
        self.window.on_ack(seq)
        if self._has_data():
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
            self._ending = _Ending(closed, flush, notify_peer)
            self._wake()

    async def run(self) -> None:
        """Write frames until `end` is called. Raises CarrierLostError if the stream breaks."""
        while True:
            frame = self._take_frame()
            if frame is not None:
                kind, items, closes = frame
                await self._write(kind, items, closes)
            elif self._ending is not None:
                if self._ending.notify_peer:
                    payload = encode_close(self._ending.closed.reason, self._ending.closed.detail)
                    await self._write(_DATA, items=[], closes=[(CONTROL, payload)])
                await self._carrier.finish()
                return
            else:
                # A plain future is much cheaper to await than an `asyncio.Event`.
                self._wakeup = asyncio.get_running_loop().create_future()
                try:
                    await self._wakeup
                finally:
                    self._wakeup = None

    async def _write(self, kind: FrameKind, items: list[Item], closes: list[Item]) -> None:
        window = self.window
        seq = window.allocate_seq()
        data = encode(kind, seq, items, closes)
        if kind is _DATA:
            window.add_unacked(seq, len(data))
        self.sent_at = self._clock()
        self.write_started = self.sent_at
        await self._carrier.write(data)
        self.write_started = None

    def _take_frame(self) -> tuple[FrameKind, list[Item], list[Item]] | None:
        """Dequeue the most urgent frame as its kind, items and closes, or return None if nothing can be sent now."""
        if self._pongs:
            return FrameKind.PONG, [(CONTROL, self._pongs.popleft())], []
        if self._ping is not None:
            nonce = self._ping
            self._ping = None
            return FrameKind.PING, [(CONTROL, nonce)], []
        if self._take_ack_seq is not None:
            take_seq = self._take_ack_seq
            self._take_ack_seq = None
            return FrameKind.ACK, [(CONTROL, encode_u64(take_seq()))], []
        if not self._has_data():
            return None
        # The final flush ignores the window, or a busy peer would miss the close and take the end for a crash.
        may_send_data = self.window.has_capacity() if self._ending is None else self._ending.flush
        if not may_send_data:
            return None

        items: list[Item] = []
        closes: list[Item] = []
        self._free_bytes = self._config.max_frame_bytes - FRAME_OVERHEAD
        self._free_items = self._config.max_items
        if self._closes:  # Closes left over from a full frame go first, so that data cannot starve them.
            self._move_closes_to(closes)
        self._move_payloads_to(items)
        if self._closes:  # These were waiting for the payloads that have just been moved.
            self._move_closes_to(closes)
        return _DATA, items, closes

    def _has_data(self) -> bool:
        return bool(self._queue or self._blocked_routes or self._closes)

    def _try_use_space(self, size: int, count: int = 1) -> bool:
        """Use the frame's space for `count` items of `size` bytes in all, or return False if they do not fit."""
        size += count * ITEM_OVERHEAD
        if size > self._free_bytes or count > self._free_items:
            return False
        self._free_bytes -= size
        self._free_items -= count
        return True

    def _move_closes_to(self, taken: list[Item]) -> None:
        """Append to `taken` the closes that fit and whose earlier payloads have all been dequeued."""
        closes = self._closes
        while closes:
            close = closes[0]
            if close.after_payloads > self._dequeued or not self._try_use_space(len(close.payload)):
                return
            closes.popleft()
            taken.append((close.conn_id, close.payload))

    def _move_payloads_to(self, taken: list[Item]) -> None:
        """Fill the empty list `taken` with the payloads that fit, from the queue and then from blocked routes."""
        queue = self._queue
        if self._try_use_space(self._queue_bytes, len(queue)):  # Usually the whole queue fits.
            taken += queue
            queue.clear()
            self._queue_bytes = 0
        while queue:
            _, payload = queue[0]
            if not self._try_use_space(len(payload)):
                break
            self._queue_bytes -= len(payload)
            taken.append(queue.popleft())
        self._dequeued += len(taken)

        # A route's buffer is newer than its payloads in the queue, so it may be sent only after them.
        if self._blocked_routes and not queue:
            self._move_blocked_payloads_to(taken)

    def _move_blocked_payloads_to(self, taken: list[Item]) -> None:
        routes = self._blocked_routes
        while routes:
            route = next(iter(routes))
            if not self._try_use_space(route.outbound.peek_size()):
                return
            taken.append((route.conn_id, route.outbound.take()))
            # Moving the route to the back gives round robin.
            del routes[route]
            if len(route.outbound):
                routes[route] = None

    def _wake(self) -> None:
        wakeup = self._wakeup
        self._wakeup = None
        if wakeup is not None and not wakeup.done():
            wakeup.set_result(None)

    def _append(self, conn_id: int, payload: bytes) -> None:
        self._queue.append((conn_id, payload))
        self._queue_bytes += len(payload)
        self._enqueued += 1
        self._wake()
