"""Sends heartbeats, which report the worker's load, costs and cached prefixes, to every connected router.

`observer` builds each heartbeat, and this module decides when and where it goes.

A router opens several tunnels, and elects one of them to carry its heartbeats. It numbers its elections with a term,
and the highest term wins. A router without an elected tunnel gets no heartbeats.

The first heartbeat has a snapshot of the prefixes on the device, and later ones carry only changes. The RAM and SSD
tiers hold too much for a snapshot, so their listing is paginated over several heartbeats.

Heartbeats are numbered per router without gaps, so the router can detect a lost heartbeat and request a new snapshot.
The last heartbeats on a closing tunnel are often lost, so an election names the heartbeat from which to continue:

    tunnel A   heartbeats 7, 8 and 9 are sent, but the tunnel closes and only 7 arrives
    tunnel B   the router elects it with sequence 7, so heartbeat 10 carries all changes since 7

Every router spends CPU time on every heartbeat of the fleet. An early heartbeat therefore goes only to the router whose
request caused a change, and to routers that may have requests waiting for capacity here. A drain is announced to all.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from segue.protocol.wire.codec import TunnelCodec
from segue.protocol.worker_messages import Load, OfferReply
from segue.service.logs import get_logger
from segue.supervision import wait_until_set
from segue.tunnel import ChannelFullError, PayloadTooLargeError, Tunnel, TunnelClosedError
from segue_worker.endpoint.observer import Observer, ResidencyCursor

log = get_logger(__name__)

_INTERVAL_S = 1.0
"""A router's `heartbeat_expiry_s` must be several times this long."""
_SILENT_ENGINE_INTERVAL_S = 0.25
"""The interval while the engine is silent, so that routers learn in time how long that has lasted."""
_DEBOUNCE_S = 0.03
"""The delay of an early heartbeat, within which further changes share it."""
_MIN_LISTING_GAP_FRACTION = 0.85
"""The least time between two pages of the RAM and SSD listing, as a fraction of the heartbeat interval.

Every regular heartbeat can thus carry a page, but early ones add few, so a busy fleet does not flood a new router.
"""
_MAX_REMEMBERED_ROUTERS = 64
"""Disconnected routers are remembered up to this total, so that their numbering continues if they reconnect."""
_MAX_REMEMBERED_CURSORS = 64
"""An election can continue from this many recent heartbeats, which is more than can be in flight on a tunnel."""


@dataclass(slots=True, eq=False)
class _RouterStream:
    """The heartbeats of one router process. Times are monotonic seconds.

    Attributes:
        last_sequence: The number of the last heartbeat that was sent.
        term: The term of the latest election.
        elected: The tunnel that carries the heartbeats, if any.
        cursors: For each recent heartbeat, by number, the cached prefixes that had been reported with it.
        base: The number of the heartbeat that the router is assumed to have. The next one carries the changes since
            then. If `cursors` lacks that number, as it always lacks 0, the next heartbeat is a snapshot.
        due_at: When the next heartbeat is due.
        next_page_at: From when a heartbeat may carry the next page of the RAM and SSD listing.
        may_be_waiting: Whether the last load or reply that the router saw could make it queue a request.
    """

    last_sequence: int = 0
    term: int = 0
    elected: Tunnel | None = None
    cursors: dict[int, ResidencyCursor] = field(default_factory=dict)
    base: int = 0
    due_at: float = 0.0
    next_page_at: float = 0.0
    may_be_waiting: bool = False


class HeartbeatSender:
    """Sends a heartbeat to each router about every `interval_s` seconds, and sooner after important changes."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self.interval_s = _INTERVAL_S
        self._codec = TunnelCodec()
        self._by_router: dict[str, _RouterStream] = {}
        self._by_tunnel: dict[int, _RouterStream] = {}
        self._highest_sequence = 0  # Among all routers.
        self._rescheduled = asyncio.Event()  # Wakes `run` when a heartbeat has become due earlier.

    @property
    def routers(self) -> int:
        """The number of routers that get heartbeats."""
        return sum(stream.elected is not None for stream in self._by_router.values())

    def add_tunnel(self, tunnel: Tunnel, router_id: str) -> None:
        """Register a new tunnel. `router_id` is empty if the caller did not identify itself."""
        if not router_id:
            # The caller may have used another tunnel before, and would reject lower numbers as stale.
            self._by_tunnel[tunnel.tunnel_id] = _RouterStream(last_sequence=self._highest_sequence)
            return
        self._by_tunnel[tunnel.tunnel_id] = self._by_router.setdefault(router_id, _RouterStream())

        # Forget the oldest disconnected routers.
        connected = set(self._by_tunnel.values())
        disconnected = [name for name, stream in self._by_router.items() if stream not in connected]
        excess = max(0, len(self._by_router) - _MAX_REMEMBERED_ROUTERS)
        for name in disconnected[:excess]:
            del self._by_router[name]

    def remove_tunnel(self, tunnel: Tunnel) -> None:
        stream = self._by_tunnel.pop(tunnel.tunnel_id)
        if stream.elected is tunnel:
            stream.elected = None

    def elect(self, tunnel: Tunnel, term: int, sequence: int) -> None:
        """Move a router's heartbeats to this tunnel and continue after `sequence`, unless the election is outdated."""
        stream = self._by_tunnel.get(tunnel.tunnel_id)
        if stream is not None and term > stream.term:
            stream.term = term
            stream.elected = tunnel
            stream.base = sequence
            self._send(stream)
            self._rescheduled.set()

    def send_snapshot(self, tunnel: Tunnel) -> None:
        """Send this tunnel's router the device's prefixes now, and begin to list the tiers again."""
        stream = self._by_tunnel.get(tunnel.tunnel_id)
        if stream:
            stream.base = 0  # No heartbeat has this number, so there is no cursor to continue from.
            self._send(stream)

    def relay(self, source: Tunnel, payload: bytes) -> None:
        """Pass a router's control message on to the other routers. Its sender repeats it, so it may be dropped."""
        sender = self._by_tunnel.get(source.tunnel_id)
        for stream in self._by_router.values():
            if stream is not sender and stream.elected is not None:
                with suppress(ChannelFullError, TunnelClosedError):
                    stream.elected.try_control(payload)

    def last_sequence(self, tunnel_id: int) -> int:
        """Return the number of the last heartbeat sent to this tunnel's router on any tunnel, or 0."""
        stream = self._by_tunnel.get(tunnel_id)
        return 0 if stream is None else stream.last_sequence

    def send_now(self, tunnel_ids: Iterable[int] | None = None) -> None:
        """Send a heartbeat to the routers of these tunnels, or to every router, without any rate limit."""
        if tunnel_ids is None:
            tunnel_ids = self._by_tunnel
        streams = dict.fromkeys(map(self._by_tunnel.get, tunnel_ids))  # Each router once, in order.
        for stream in streams:
            if stream is not None:
                self._send(stream)

    def send_soon(self, tunnel_id: int) -> None:
        """Schedule an early heartbeat for this tunnel's router. Calls in quick succession share one."""
        stream = self._by_tunnel.get(tunnel_id)
        due_at = time.monotonic() + _DEBOUNCE_S
        if stream and due_at < stream.due_at:
            stream.due_at = due_at
            self._rescheduled.set()

    def note_reply(self, tunnel_id: int, reply: OfferReply) -> None:
        """Record what an offer's reply tells its router about the capacity of this worker."""
        stream = self._by_tunnel.get(tunnel_id)
        if stream and (not reply.accepted or self._is_short_of_capacity(reply.load)):
            stream.may_be_waiting = True

    def announce_capacity(self, tunnel_id: int) -> None:
        """Schedule early heartbeats because an assignment from this tunnel has released its pages."""
        for other_id, stream in self._by_tunnel.items():
            if other_id == tunnel_id or stream.may_be_waiting:
                self.send_soon(other_id)

    async def run(self) -> None:
        """Send each router's heartbeat when it is due, until cancelled."""
        while True:
            self._rescheduled.clear()
            now = time.monotonic()
            streams = {stream for stream in self._by_tunnel.values() if stream.elected is not None}
            for stream in streams:
                if stream.due_at <= now:
                    self._send(stream)
            until_next_s = min((stream.due_at - now for stream in streams), default=None)
            await wait_until_set(self._rescheduled, until_next_s)

    def _is_short_of_capacity(self, load: Load) -> bool:
        """Return whether a router that sees this load would hold back the largest request that fits this worker.

        `headroom_tokens` is the KV cache that the worker keeps free so that its running answers can grow.
        """
        pages = load.pages
        info = self._observer.info
        largest_request_tokens = min(pages.total * info.page_size, info.model.max_context)
        available_tokens = (pages.free + pages.evictable) * info.page_size - load.headroom_tokens
        return load.queue_full or bool(load.starvation_reservations) or available_tokens < largest_request_tokens

    def _send(self, stream: _RouterStream) -> None:
        if stream.elected is None:
            return
        now = time.monotonic()
        stream.due_at = now + self.interval_s * random.uniform(0.9, 1.1)  # noqa: S311 - jitter

        next_page = now >= stream.next_page_at
        since = stream.cursors.get(stream.base)
        # After an election, this many heartbeats may have been lost, and their changes are sent again. In the module's
        # example, that is 9 - 7 = 2.
        repeats = 0 if since is None else stream.last_sequence - stream.base
        heartbeat, cursor = self._observer.heartbeat(
            stream.last_sequence + 1,
            since or ResidencyCursor(),  # An empty cursor asks for a snapshot.
            next_page=next_page,
            repeats=repeats,
            routers=self.routers,
        )
        if heartbeat.engine_silence_ms:
            stream.due_at = min(stream.due_at, now + _SILENT_ENGINE_INTERVAL_S)
            self._rescheduled.set()

        try:
            stream.elected.try_control(self._codec.encode(heartbeat))
        except ChannelFullError, TunnelClosedError:
            return  # The next heartbeat reuses the number and includes these changes.
        except PayloadTooLargeError as error:
            log.error("heartbeat exceeds the tunnel's frame size", error=str(error))
            return

        stream.last_sequence = heartbeat.sequence
        stream.base = heartbeat.sequence
        stream.cursors[heartbeat.sequence] = cursor
        stream.cursors.pop(heartbeat.sequence - _MAX_REMEMBERED_CURSORS, None)
        stream.may_be_waiting = self._is_short_of_capacity(heartbeat.load)
        if next_page:
            stream.next_page_at = now + self.interval_s * _MIN_LISTING_GAP_FRACTION
        self._highest_sequence = max(self._highest_sequence, heartbeat.sequence)
