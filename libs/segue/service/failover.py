"""A client channel that leaves a server which cannot work, for one that can.

gRPC keeps a connection for as long as its server answers pings. An etcd member that is cut off from its peers still
answers them, and so does a catalog that has lost etcd. This channel therefore probes its server every two seconds:

1. After two failed probes in a row, it searches. It opens a new connection to each address in turn, and probes that.
2. If such a probe succeeds, new calls use the new connection. Watches (streaming RPCs named `Watch*`) end with
   UNAVAILABLE, so that their callers open them again. Other running calls finish where they are.
3. Otherwise it keeps the old connection and searches again, with backoff. So if no server works, calls go where they
   would have gone anyway, and a call that does not need the server's broken dependency still succeeds.

One address may stand for several servers, as a DNS name or a load balancer does. Each connection then meets one by
chance. A search therefore also tries the current address, after all the others.

gRPC's own health checking cannot replace this. It needs the address of every server, fails all calls when none is
healthy, and moves no watch. etcd also reports an isolated member as healthy.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

import grpc

from segue.backoff import Backoff
from segue.service.logs import get_logger
from segue.service.switching_channel import Connection, SwitchingChannel
from segue.silence import silence_timeout
from segue.supervision import spawn

SHUFFLE_ADDRESSES = ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}')
"""An option for the channels that `connect` opens. Without it, each would choose the same address of a DNS name."""

_PROBE_INTERVAL_S = 2.0
_CANDIDATE_INTERVAL_S = 0.1

log = get_logger(__name__)


def is_watch(method: str) -> bool:
    """Return whether an RPC, such as /segue.v1.Catalog/WatchEndpoints, streams changes for as long as it is open."""
    return method.rpartition("/")[2].startswith("Watch")


class FailoverChannel(SwitchingChannel):
    """A channel to any one of several equivalent servers. Create it inside the event loop, and close it when done.

    The base class holds the connection in use (`_current`), calls `_start_call` for each RPC, and sends new calls to
    another connection after `_switch_to`. Probes use `silence_timeout`, so a stall of this process does not fail them.

    Args:
        addresses: gRPC targets, separated by commas. The first one to use is chosen at random.
        connect: Opens a channel to one target, with a TCP connection of its own.
        probe: Returns whether the server on a channel can work. It must not raise.
        probe_timeout_s: Time after which an unanswered probe has failed, including the time to connect.
        backoff: Delays between the searches for a working server. Each opens at most one connection per address.

    Attributes:
        address: The target that new calls go to.
    """

    def __init__(
        self,
        addresses: str,
        connect: Callable[[str], grpc.aio.Channel],
        probe: Callable[[grpc.aio.Channel], Awaitable[bool]],
        *,
        probe_timeout_s: float,
        backoff: Backoff,
    ) -> None:
        self._addresses = [address.strip() for address in addresses.split(",")]
        random.shuffle(self._addresses)
        self._connect = connect
        self._probe = probe
        self._probe_timeout_s = probe_timeout_s
        self._backoff = backoff
        self._failing_since: float | None = None
        self._watches = WeakSet[_Watch]()
        self.address = self._addresses[0]
        super().__init__(connect(self.address))
        self._monitor = spawn(self._keep_working_server(), name=f"probe {addresses}")

    @property
    def failing_s(self) -> float:
        """Seconds for which all probes have failed, or 0 if the latest one succeeded."""
        return 0.0 if self._failing_since is None else time.monotonic() - self._failing_since

    async def choose_server(self) -> None:
        """Try each listed address now, until one works. This is for a command, whose first call is due at once."""
        if len(self._addresses) > 1:
            await self._stay_or_search()

    async def close(self, grace: float | None = None) -> None:
        self._monitor.cancel()
        await asyncio.wait([self._monitor])
        await super().close(grace)

    def _start_call(self, method: str, bind: Callable[[grpc.aio.Channel], Any], *args: Any, **options: Any) -> Any:
        call = super()._start_call(method, bind, *args, **options)
        if not is_watch(method):
            return call
        watch = _Watch(call)
        self._watches.add(watch)
        return watch

    async def _keep_working_server(self) -> None:
        while True:
            await asyncio.sleep(_PROBE_INTERVAL_S * random.uniform(0.8, 1.0))  # noqa: S311 - jitter
            if await self._works(self._current.channel):
                continue
            self._failing_since = time.monotonic()
            # Each round probes the current server again first, so a single failed probe never causes a move.
            for failures in itertools.count(1):
                await asyncio.sleep(self._backoff.delay_s(failures, random.random()))  # noqa: S311 - jitter
                if await self._stay_or_search():
                    break
            self._failing_since = None

    async def _stay_or_search(self, min_candidates: int = 1) -> bool:
        """Probe the current server, and then each address. Use the first that works, and return whether one does.

        The candidates overlap, as one may be silent. Addresses are repeated until there are `min_candidates`.
        """
        suspect = self._current
        if await self._works(suspect.channel):
            return True

        async def try_later(position: int, address: str) -> bool:
            await asyncio.sleep(position * _CANDIDATE_INTERVAL_S)
            return await self._try_address(address, leaving=suspect)

        count = max(min_candidates, len(self._addresses))
        addresses = itertools.islice(itertools.cycle(self._search_order()), count)
        async with asyncio.TaskGroup() as tasks:
            candidates = [tasks.create_task(try_later(*candidate)) for candidate in enumerate(addresses)]
            async for candidate in asyncio.as_completed(candidates):
                if candidate.result():
                    break
            for candidate in candidates:
                candidate.cancel()
        return self._current is not suspect

    def _search_order(self) -> list[str]:
        """Return all addresses, the current one last."""
        after_current = self._addresses.index(self.address) + 1
        return self._addresses[after_current:] + self._addresses[:after_current]

    async def _try_address(self, address: str, *, leaving: Connection) -> bool:
        """Replace `leaving` by a new connection to `address` if that works, and return whether it has been replaced.

        Searches may overlap. Only the first one that finds a server moves the channel.
        """
        if self._current is not leaving:
            return True
        candidate = self._connect(address)
        moves = False
        try:
            moves = await self._works(candidate) and self._current is leaving
        finally:
            if not moves:
                await candidate.close(None)
        if moves:
            log.info("left a server that does not work", previous=self.address, address=address)
            self.address = address
            self._switch_to(candidate)
            for watch in tuple(self._watches):
                watch.interrupt()
        return self._current is not leaving

    async def _works(self, channel: grpc.aio.Channel) -> bool:
        try:
            async with silence_timeout(self._probe_timeout_s):
                return await self._probe(channel)
        except TimeoutError:
            return False


class _Watch:
    """A streaming call that the channel can end with UNAVAILABLE.

    gRPC reports a cancelled call as `asyncio.CancelledError`, which would silently end the task that reads it.
    """

    def __init__(self, call: Any) -> None:
        self._call = call
        self._interrupted = False
        self._write: asyncio.Future[None] | None = None  # The running write.

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def interrupt(self) -> None:
        self._interrupted = True
        self._call.cancel()
        # A write waits until the call has a connection. Cancelling the call never ends that wait (grpcio 1.86).
        if self._write is not None:
            self._write.cancel()

    async def __aiter__(self) -> AsyncIterator[Any]:
        with self._reporting_interruption():
            async for response in self._call:
                yield response

    async def read(self) -> Any:
        with self._reporting_interruption():
            return await self._call.read()

    async def write(self, request: Any) -> None:
        self._write = asyncio.ensure_future(self._call.write(request))
        try:
            with self._reporting_interruption():
                await self._write
        finally:
            self._write = None  # Its error would refer back to this watch.

    @contextmanager
    def _reporting_interruption(self) -> Iterator[None]:
        try:
            yield
        except asyncio.CancelledError:
            task = asyncio.current_task()
            caller_is_cancelled = task is not None and task.cancelling()
            if not self._interrupted or caller_is_cancelled:
                raise
            metadata = grpc.aio.Metadata()
            reason = "the client has moved to another server"
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, metadata, metadata, reason, None) from None
