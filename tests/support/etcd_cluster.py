"""A real etcd cluster in which a member can be cut off from its peers while its clients still reach it.

    async with Supervisor() as supervisor, etcd_cluster(folder, supervisor) as etcd:
        settings = {"etcd_endpoint": etcd.endpoints}
        etcd.isolate(etcd.members[0])
        etcd.heal()

Each member advertises a proxy as its peer URL. The proxies run on the caller's event loop, so blocking that loop for
more than a second starts an election.
"""

from __future__ import annotations

import asyncio
import json
import re
import urllib.request
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from segue_cli.embedded.children import Child, ChildSpec, Supervisor
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.polling import poll
from tests.support.listeners import close_server

# Every Raft request names its sender's peer URL. Nothing else tells the members' connections apart on loopback.
_SENDER_HEADER = re.compile(rb"\r\nX-PeerURLs: http://127\.0\.0\.1:(\d+)", re.IGNORECASE)


@dataclass(eq=False)
class Member:
    """One member of the cluster.

    Attributes:
        proxy_port: The port through which its peers reach it.
        child: Its process. To restart it, start `child.spec` again and assign the result.
    """

    name: str
    server: EtcdServer
    proxy_port: int = field(init=False)
    child: Child = field(init=False)

    @property
    def endpoint(self) -> str:
        """HOST:PORT for clients, which no isolation affects."""
        return self.server.endpoint

    @property
    def peer_url(self) -> str:
        return f"http://127.0.0.1:{self.proxy_port}"

    async def has_leader(self) -> bool:
        return "leader" in await asyncio.to_thread(self._status)

    async def is_leader(self) -> bool:
        status = await asyncio.to_thread(self._status)
        return status.get("leader") == status["header"]["member_id"]

    def _status(self) -> dict:
        request = urllib.request.Request(f"http://{self.endpoint}/v3/maintenance/status", data=b"{}", method="POST")
        with urllib.request.urlopen(request, timeout=30) as reply:
            return json.load(reply)


@dataclass(eq=False)
class _Link:
    """One connection between two members. `ports` holds the proxy ports of those that are known so far."""

    ports: set[int]
    writers: list[asyncio.StreamWriter]

    def abort(self) -> None:
        for writer in self.writers:
            writer.transport.abort()


class EtcdCluster:
    """The members and the links between them. `etcd_cluster` starts it."""

    def __init__(self, members: Sequence[Member]) -> None:
        self.members = tuple(members)
        self._isolated_ports: set[int] = set()
        self._links: dict[_Link, asyncio.Task] = {}

    @property
    def endpoints(self) -> str:
        """All client addresses, as the catalog's setting `etcd_endpoint` takes them."""
        return ",".join(member.endpoint for member in self.members)

    def isolate(self, member: Member) -> None:
        """Cut the links between `member` and all other members, in both directions."""
        self._isolated_ports.add(member.proxy_port)
        for link in self._links:
            if member.proxy_port in link.ports:
                link.abort()

    def heal(self) -> None:
        """Let all members connect to each other again."""
        self._isolated_ports.clear()

    async def leader(self) -> Member:
        """Wait until a member that is not isolated leads, and return it."""
        async for _ in poll("etcd has a leader"):
            for member in self.members:
                with suppress(OSError):
                    if member.proxy_port not in self._isolated_ports and await member.is_leader():
                        return member
        raise AssertionError("poll raises when its time is up")

    def _spec(self, member: Member) -> ChildSpec:
        alone = member.server.spec(restart=False)
        replaced = {
            "--name": member.name,
            "--initial-advertise-peer-urls": member.peer_url,
            "--initial-cluster": ",".join(f"{peer.name}={peer.peer_url}" for peer in self.members),
            # This is the default from etcd 3.5 on. Without it, a member that returns forces an election.
            "--pre-vote": "true",
        }
        kept = [argument for argument in alone.argv if argument.partition("=")[0] not in replaced]
        return replace(alone, name=member.name, argv=(*kept, *(f"{flag}={value}" for flag, value in replaced.items())))

    async def _forward(self, member: Member, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link = _Link({member.proxy_port}, [writer])
        self._links[link] = asyncio.current_task()
        try:
            with suppress(OSError):
                member_reader, member_writer = await asyncio.open_connection("127.0.0.1", member.server.peer_port)
                link.writers.append(member_writer)
                await asyncio.gather(self._copy(link, reader, member_writer), self._copy(link, member_reader, writer))
        finally:
            link.abort()
            del self._links[link]

    async def _copy(self, link: _Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65_536):
                sender = _SENDER_HEADER.search(data)
                if sender:
                    link.ports.add(int(sender[1]))
                if link.ports & self._isolated_ports:
                    break
                writer.write(data)
                await writer.drain()
        for end in link.writers:
            end.close()

    async def _close_links(self) -> None:
        for member in self.members:
            self.isolate(member)
        await asyncio.gather(*self._links.values())


@asynccontextmanager
async def etcd_cluster(folder: Path, supervisor: Supervisor, size: int = 3) -> AsyncIterator[EtcdCluster]:
    """Start the members etcd-0, etcd-1 and so on, and wait for a leader. They are killed when the context ends."""
    names = [f"etcd-{index}" for index in range(size)]
    cluster = EtcdCluster([Member(name, EtcdServer.in_dir(folder / name)) for name in names])
    async with AsyncExitStack() as stack:
        stack.push_async_callback(cluster._close_links)
        for member in cluster.members:
            proxy = await asyncio.start_server(partial(cluster._forward, member), "127.0.0.1", 0)
            stack.push_async_callback(close_server, proxy)
            member.proxy_port = proxy.sockets[0].getsockname()[1]
        for member in cluster.members:
            member.child = supervisor.spawn(cluster._spec(member))
            # A graceful stop would wait several seconds to hand over the leadership.
            stack.callback(lambda member=member: member.child.kill())
        for member in cluster.members:
            await member.child.wait_started()
        yield cluster
