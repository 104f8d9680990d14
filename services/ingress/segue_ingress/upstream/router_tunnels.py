"""Maintain one tunnel (a multiplexed gRPC stream) to every router, and balance requests over them.

A single long-lived connection through a virtual IP would pin all requests to one router. The ingress therefore
resolves the routers' hostnames periodically, as with a headless Kubernetes Service, and dials every address. An address
that disappears from DNS keeps its tunnel until it breaks, but is not redialed.

The ingress pings every router twice a second, and closes the tunnel of a silent one (`segue.tunnel.silent_routers`).
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from segue.backoff import Backoff
from segue.counters import gauge
from segue.protocol.wire.merging import merge_runs
from segue.service.access import Role
from segue.service.channel import open_channel
from segue.service.logs import get_logger
from segue.service.transport import Transport
from segue.service.version import check_server
from segue.silence import SilenceClock, silence_timeout
from segue.tunnel import CloseReason, Handlers, Registry, Side, Tunnel, TunnelClosedError, TunnelConfig
from segue.tunnel.grpc_carrier import dial
from segue.tunnel.silent_routers import SilentRouters

SERVICE = "segue.v1.Router"
TUNNEL_CONFIG = TunnelConfig(ping_interval_s=0.5, ping_jitter_s=0.1)

_CONNECT_TIMEOUT_S = 5.0
_DNS_REFRESH_S = 5.0
_REDIAL_BACKOFF = Backoff(initial_s=0.2, max_s=5.0, jitter=1.0)
_STABLE_AFTER_S = 5.0  # A tunnel that stays up this long resets the backoff.
_SILENCE_CHECK_S = TUNNEL_CONFIG.ping_interval_s / 4  # As in a tunnel's monitor, so that both wake up together.

log = get_logger(__name__)


class NoRouterError(Exception):
    """No router connected before the timeout."""


@dataclass
class RouterTunnelCounters:
    """Exported as `segue_ingress_router_tunnels_*`."""

    up: int = gauge("Connected routers")
    known: int = gauge("Router addresses from the latest DNS lookup")


class RouterTunnels:
    """The tunnels to all addresses behind `routers`, a list of HOST:PORT strings."""

    def __init__(self, routers: Sequence[str], transport: Transport, registry: Registry) -> None:
        self.counters = RouterTunnelCounters()
        self._routers = tuple(routers)
        self._transport = transport
        self._registry = registry
        self._handlers = Handlers(merge=merge_runs)  # Consecutive token runs of a route may be joined into one.
        self._hostnames: dict[str, str] = {}
        """The hostname from which each address was resolved."""
        self._tasks: dict[str, asyncio.Task[None]] = {}  # By address, the task that dials and redials it.
        self._up: list[Tunnel] = []  # A tunnel stays here for a moment after it has closed.
        self._changed = asyncio.Event()  # Set and replaced whenever `_up` changes.
        self._round_robin = 0

    async def run(self) -> None:
        """Resolve the hostnames and run one connection task per address until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._close_silent_tunnels(), name="router silence check")
            while True:
                self._hostnames = await self._resolve()
                self.counters.known = len(self._hostnames)
                for address in sorted(self._hostnames.keys() - self._tasks.keys()):
                    self._tasks[address] = group.create_task(
                        self._maintain_tunnel(address), name=f"router tunnel {address}"
                    )
                await asyncio.sleep(_DNS_REFRESH_S * random.uniform(0.8, 1.2))  # noqa: S311

    @property
    def any_up(self) -> bool:
        return bool(self._up)

    async def wait_for_change(self) -> None:
        """Wait until a tunnel connects or disconnects."""
        await self._changed.wait()

    def has_other(self, tunnels: Collection[Tunnel]) -> bool:
        """Return whether a router is connected through a tunnel that is not in `tunnels`."""
        return any(tunnel.closed is None and tunnel not in tunnels for tunnel in self._up)

    async def pick(
        self,
        timeout_s: float,
        avoid: Tunnel | None = None,
        refused: Collection[Tunnel] = (),
        prefer: Tunnel | None = None,
    ) -> Tunnel:
        """Choose the tunnel for a submission, in round-robin order among the best candidates.

        Args:
            timeout_s: The longest wait for a router to connect.
            avoid: The tunnel of the request's previous submission, which is chosen only for lack of another.
            refused: The tunnels whose routers have refused the request. Even `avoid` is chosen before them.
            prefer: Returned if it is among the best candidates.

        Raises:
            NoRouterError: If no router is connected within `timeout_s`.
        """
        live = self._live() or await self._wait_for_live(timeout_s)

        # Each filter is skipped if it would leave no tunnel. The last one removes degraded tunnels, whose
        # `health.reasons` lists a problem such as slow pings.
        candidates = [tunnel for tunnel in live if tunnel not in refused] or live
        candidates = [tunnel for tunnel in candidates if tunnel is not avoid] or candidates
        candidates = [tunnel for tunnel in candidates if not tunnel.health.reasons] or candidates
        if prefer is not None and prefer in candidates:
            return prefer
        self._round_robin += 1
        return candidates[self._round_robin % len(candidates)]

    def _live(self) -> list[Tunnel]:
        return [tunnel for tunnel in self._up if tunnel.closed is None]

    async def _wait_for_live(self, timeout_s: float) -> list[Tunnel]:
        with suppress(TimeoutError):
            async with silence_timeout(timeout_s):  # It does not count time for which this process is stalled.
                while not self._live():
                    await self._changed.wait()
        live = self._live()
        if not live:
            raise NoRouterError(f"none of the routers {', '.join(self._routers)} was connected within {timeout_s:g} s")
        return live

    async def _resolve(self) -> dict[str, str]:
        """Map every router address to its hostname. A hostname whose lookup fails keeps its previous addresses."""
        resolved: dict[str, str] = {}
        for router in self._routers:
            host, _, port = router.rpartition(":")
            host = host.strip("[]")
            try:
                async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                    records = await asyncio.get_running_loop().getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
            except (OSError, TimeoutError) as error:
                log.warning("router name cannot be resolved", router=router, reason=str(error) or "timed out")
                previous = {known: name for known, name in self._hostnames.items() if name == host}
                resolved = previous | resolved
                continue
            for family, _, _, _, (ip, resolved_port, *_) in records:
                literal = f"[{ip!s}]" if family == socket.AF_INET6 else str(ip)
                resolved.setdefault(f"{literal}:{resolved_port!s}", host)
        return resolved

    async def _close_silent_tunnels(self) -> None:
        """Close the tunnels of silent routers while another router responds, until cancelled."""
        silent_routers = SilentRouters(_SILENCE_CHECK_S)
        clock = SilenceClock(_SILENCE_CHECK_S, asyncio.get_running_loop().time)
        while True:
            await clock.step()
            router_by_tunnel = {tunnel: tunnel.peer for tunnel in self._live()}
            for tunnel in silent_routers.check(router_by_tunnel):
                silence_s = tunnel.health.silence_s(tunnel.now())
                tunnel.close(CloseReason.PEER_LOST, f"silent for {silence_s:.1f} s while another router responded")

    async def _maintain_tunnel(self, address: str) -> None:
        """Redial `address` with jittered exponential backoff for as long as DNS lists it."""
        failures = 0
        loop = asyncio.get_running_loop()
        try:
            while address in self._hostnames:
                started = loop.time()
                await self._run_tunnel(address)
                failures = 0 if loop.time() - started > _STABLE_AFTER_S else failures + 1
                await asyncio.sleep(_REDIAL_BACKOFF.delay_s(failures, random.random()))  # noqa: S311
        finally:
            self._tasks.pop(address, None)

    async def _run_tunnel(self, address: str) -> None:
        """Dial one tunnel and run it until it closes."""
        channel = open_channel(address, self._transport, Role.ROUTER, one_call=True)
        carrier = dial(channel, address, SERVICE, check_server=check_server)
        tunnel = Tunnel(carrier, self._registry, Side.DIALING, self._handlers, TUNNEL_CONFIG)
        running = asyncio.create_task(tunnel.run(), name=f"tunnel to router {address}")
        try:
            await tunnel.ready(_CONNECT_TIMEOUT_S)
            self._set_connected(tunnel, up=True)
            log.info("router connected", router=address)
            closed = await running
            log.warning("router lost", router=address, reason=closed.reason.label, detail=closed.detail)
        except (TimeoutError, TunnelClosedError) as error:
            log.debug("router cannot be reached", router=address, reason=str(error) or "timed out")
        finally:
            self._set_connected(tunnel, up=False)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            await channel.close(None)

    def _set_connected(self, tunnel: Tunnel, *, up: bool) -> None:
        if up == (tunnel in self._up):
            return
        if up:
            self._up.append(tunnel)
        else:
            self._up.remove(tunnel)
        self.counters.up = len(self._up)
        # Wake the current waiters. Later ones wait on a new event.
        self._changed.set()
        self._changed = asyncio.Event()
