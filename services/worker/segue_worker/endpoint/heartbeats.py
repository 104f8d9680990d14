"""Sends heartbeats, which report the worker's load, costs and cached prefixes, to every connected router.

A router opens several tunnels and elects one of them to carry its heartbeats; the election with the highest term wins.
A router without an elected tunnel gets none. The first heartbeat after an election is a snapshot of the
device, and later ones carry only changes. The RAM and SSD tiers hold too much for a snapshot. They are listed page by
page for a new router, and again only if it asks.

Heartbeats are numbered per router without gaps, so the router can detect a lost one and request a new snapshot.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace

from segue.controller.wire.codec import TunnelCodec
from segue.service.logs import get_logger
from segue.tunnel import ChannelFullError, PayloadTooLargeError, Tunnel, TunnelClosedError
from segue_worker.endpoint.observer import Observer, ResidencyCursor

log = get_logger(__name__)

_INTERVAL_S = 1.0
"""A router's `heartbeat_expiry_s` must be several times this long."""
_DEBOUNCE_S = 0.03
_PAGE_INTERVALS = 0.85
"""Heartbeat intervals between the pages of a listing, so that a new router is not flooded by a busy fleet."""
_MAX_REMEMBERED_ROUTERS = 64
"""Disconnected routers are remembered up to this total, so that their numbering continues if they reconnect."""


@dataclass(slots=True, eq=False)
class _RouterStream:
    """The heartbeats of one router process."""

    last_sequence: int = 0
    term: int = 0
    elected: Tunnel | None = None
    cursor: ResidencyCursor = field(default_factory=ResidencyCursor)
    next_page_at: float = 0.0


class HeartbeatSender:
    """Sends a heartbeat to each router about every `interval_s` seconds, and sooner after important changes."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self.interval_s = _INTERVAL_S
        self._codec = TunnelCodec()
        self._by_router: dict[str, _RouterStream] = {}
        self._by_tunnel: dict[int, _RouterStream] = {}
        self._highest_sequence = 0
        self._changed = asyncio.Event()

    def add_tunnel(self, tunnel: Tunnel, router_id: str) -> None:
        """Register a new tunnel. `router_id` is empty if the caller did not identify itself."""
        if not router_id:
            # The caller may have used another tunnel before, and would reject lower numbers as stale.
            self._by_tunnel[tunnel.tunnel_id] = _RouterStream(self._highest_sequence)
            return
        self._by_tunnel[tunnel.tunnel_id] = self._by_router.setdefault(router_id, _RouterStream())
        connected = set(self._by_tunnel.values())
        disconnected = [name for name, stream in self._by_router.items() if stream not in connected]
        for name in disconnected[: max(0, len(self._by_router) - _MAX_REMEMBERED_ROUTERS)]:
            del self._by_router[name]

    def remove_tunnel(self, tunnel: Tunnel) -> None:
        stream = self._by_tunnel.pop(tunnel.tunnel_id)
        if stream.elected is tunnel:
            stream.elected = None

    def elect(self, tunnel: Tunnel, term: int) -> None:
        """Move a router's heartbeats to this tunnel, unless the election is outdated."""
        stream = self._by_tunnel.get(tunnel.tunnel_id)
        if stream is not None and term > stream.term:
            stream.term, stream.elected = term, tunnel
            self.send_snapshot(tunnel)

    def send_snapshot(self, tunnel: Tunnel, held: bool = False) -> None:
        """Send the device's prefixes now, if this tunnel is elected. With `held`, also list the tiers again."""
        stream = self._by_tunnel.get(tunnel.tunnel_id)
        if stream is not None and stream.elected is tunnel:
            stream.cursor = replace(stream.cursor, device_version=None, journal=None if held else stream.cursor.journal)
            self._send(stream)

    def last_sequence(self, tunnel_id: int) -> int:
        """Return the number of the last heartbeat sent to this tunnel's router on any tunnel, or 0."""
        stream = self._by_tunnel.get(tunnel_id)
        return 0 if stream is None else stream.last_sequence

    def send_soon(self) -> None:
        """Schedule an early heartbeat. Calls in quick succession share one."""
        self._changed.set()

    def send_now(self) -> None:
        """Send a heartbeat to every router, without any rate limit."""
        self._changed.clear()
        for stream in dict.fromkeys(self._by_tunnel.values()):
            self._send(stream)

    async def run(self) -> None:
        """Send heartbeats until cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self.interval_s * random.uniform(0.9, 1.1)):  # noqa: S311 - jitter
                    await self._changed.wait()
                await asyncio.sleep(_DEBOUNCE_S)
            self.send_now()

    def _send(self, stream: _RouterStream) -> None:
        if stream.elected is None:
            return
        now = time.monotonic()
        next_page = now >= stream.next_page_at
        heartbeat, cursor = self._observer.heartbeat(stream.last_sequence + 1, stream.cursor, next_page=next_page)
        try:
            stream.elected.try_control(self._codec.encode(heartbeat))
        except (ChannelFullError, TunnelClosedError):
            return  # The next heartbeat reuses the number and includes these changes.
        except PayloadTooLargeError as error:
            log.error("heartbeat exceeds the tunnel's frame size", error=str(error))
            return
        stream.last_sequence, stream.cursor = heartbeat.sequence, cursor
        if next_page:
            stream.next_page_at = now + self.interval_s * _PAGE_INTERVALS
        self._highest_sequence = max(self._highest_sequence, heartbeat.sequence)
