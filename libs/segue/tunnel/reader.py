"""The receiving task of a tunnel: it validates frames and hands their payloads to routes.

The reader never waits for a consumer. If a route's buffer refuses a payload, that route is dropped and the others
continue.

A payload whose id is not that of an open route is handled in one of three ways:

1. If the route was closed or refused recently, it has a tombstone, and the payload is dropped.
2. Otherwise the tunnel may accept it as the first payload of a new route.
3. Otherwise it is answered with a close. The id gets a tombstone, so that only one close is sent.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Protocol

from .carrier import Carrier
from .channel import PutResult
from .config import TunnelConfig
from .counters import Counters
from .errors import Closed, CloseReason, FrameKind
from .frames import CONTROL, Frame, decode, decode_u64, encode_close
from .health import Health
from .registry import TunnelEntry
from .route import Route
from .sequence import ReceiveSequence
from .writer import WriterTask

# Enum member lookup is slow enough to matter once per payload.
_STORED = PutResult.STORED
_MERGED = PutResult.MERGED
_DATA = FrameKind.DATA
_ACK = FrameKind.ACK
_PING = FrameKind.PING


class Tombstones:
    """Remembers recently closed routes, so that their late payloads are dropped without another close reply."""

    __slots__ = ("_reasons", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._reasons: OrderedDict[int, CloseReason] = OrderedDict()

    def add(self, conn_id: int, reason: CloseReason) -> None:
        """Remember a closed route, and evict the oldest entries beyond the limit."""
        self._reasons[conn_id] = reason
        while len(self._reasons) > self.limit:
            self._reasons.popitem(last=False)

    def get(self, conn_id: int) -> CloseReason | None:
        """Return CHANNEL_CLOSED for a closed route, NO_ROUTE for a refused one, or None if the id is unknown."""
        return self._reasons.get(conn_id)


class Dispatcher(Protocol):
    """The non-blocking methods of `Tunnel` that the reader calls."""

    def now(self) -> float: ...

    def accept(self, conn_id: int, payload: bytes) -> bool:
        """Handle the first payload of a new route. Return False if this end does not accept it."""
        ...

    def control(self, payload: bytes) -> None:
        """Pass a message that belongs to no route to the application."""
        ...

    def end_route(self, route: Route, closed: Closed) -> None:
        """End a route, and give it a tombstone."""
        ...


class Reader:
    """Reads and dispatches the frames of one tunnel."""

    def __init__(
        self,
        carrier: Carrier,
        config: TunnelConfig,
        counters: Counters,
        health: Health,
        entry: TunnelEntry,
        writer: WriterTask,
        tunnel: Dispatcher,
    ) -> None:
        self._carrier = carrier
        self._config = config
        self._counters = counters
        self._health = health
        self._entry = entry  # Has the tunnel's open routes by conn_id.
        self._writer = writer
        self._tunnel = tunnel
        self.sequence = ReceiveSequence(config.ack_every, config.window_bytes)
        self.tombstones = Tombstones(config.tombstones)
        self.on_first_frame: Callable[[], None] | None = None

    async def run(self) -> Closed:
        """Read frames until the peer ends the tunnel, and return the reason.

        Raises:
            CorruptFrameError: If a frame is damaged or out of sequence.
            ProtocolError: If the peer violates a limit or sends an invalid acknowledgement.
            CarrierLostError: If the stream breaks.
        """
        read = self._carrier.read
        config = self._config
        while True:
            data = await read()
            if data is None:
                return Closed(CloseReason.PEER_LOST, "the stream ended without a close")
            frame = decode(data, config.max_frame_bytes, config.max_items)
            self.sequence.accept(frame.seq)
            now = self._tunnel.now()
            self._health.last_frame_at = now
            if self.on_first_frame is not None:
                self.on_first_frame()
                self.on_first_frame = None
            if frame.kind is _DATA:
                end = self._on_data(frame, now)
                if end is not None:
                    return end
                is_ack_due = self.sequence.count_data_frame(
                    len(data), now, has_routes=bool(self._entry.routes), sent_at=self._writer.sent_at
                )
                if is_ack_due:
                    self._writer.ack(self.sequence.take_ack)  # The writer task calls this when it sends it.
            elif frame.kind is _ACK:
                self._writer.on_ack(decode_u64(frame.control_payload))
            elif frame.kind is _PING:
                self._writer.pong(frame.control_payload)
            else:
                self._health.pong(frame.control_payload, now)

    def _on_data(self, frame: Frame, now: float) -> Closed | None:
        """Dispatch the items and then the closes. Return the reason if the peer closed the tunnel."""
        lookup = self._entry.routes.get
        for conn_id, payload in frame.items:
            route = lookup(conn_id)
            if route is not None:
                result = route.deliver(payload, now)
                if result is not _STORED and result is not _MERGED:
                    closed = Closed(CloseReason.RESOURCE_EXHAUSTED, f"inbound channel: {result.name.lower()}")
                    self._tunnel.end_route(route, closed)
            elif conn_id == CONTROL:
                self._tunnel.control(payload)
            else:
                self._on_unbound(conn_id, payload)
        for conn_id, closed in frame.closes:
            if conn_id == CONTROL:
                return closed
            route = lookup(conn_id)
            if route is not None:
                self._tunnel.end_route(route, closed)
        return None

    def _on_unbound(self, conn_id: int, payload: bytes) -> None:
        """Handle a payload whose id is not that of an open route."""
        tombstone = self.tombstones.get(conn_id)
        if tombstone is CloseReason.CHANNEL_CLOSED:
            self._counters.dropped["channel_closed"] += 1
        elif tombstone is not None:
            self._counters.dropped["no_route"] += 1
        elif not self._tunnel.accept(conn_id, payload):
            self._counters.dropped["no_route"] += 1
            self.refuse(conn_id, CloseReason.NO_ROUTE, "unknown route")

    def refuse(self, conn_id: int, reason: CloseReason, detail: str) -> None:
        """Reply to a payload without a route with a close, unless too many closes are already queued."""
        # A peer that keeps sending new ids without reading must not make the queue of closes grow without bound.
        if self._writer.waiting_closes >= self._config.tombstones + len(self._entry.routes):
            return
        self.tombstones.add(conn_id, CloseReason.NO_ROUTE)
        self._writer.send_close(conn_id, encode_close(reason, detail))
