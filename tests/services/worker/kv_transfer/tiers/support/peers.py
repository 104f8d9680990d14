"""A peer for tests: a real peer port over real tiers, and a client connected to it."""

from __future__ import annotations

from segue.service.auth.interceptor import AccessInterceptor
from segue.service.auth.tls_files import TlsFiles
from segue_worker.kv_transfer.metrics import PeerServerCounts
from segue_worker.kv_transfer.tiers.local.ram import RamTier
from segue_worker.kv_transfer.tiers.peer.client import Peer, PeerClient
from segue_worker.kv_transfer.tiers.peer.listener import PeerListener
from segue_worker.kv_transfer.tiers.peer.server import PeerServer
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S

EPOCH = 7


class ServedPeer:
    """Serves `directory` and `memory` on a loopback socket. `peer` is a `Source` that reads from it."""

    def __init__(
        self,
        directory: SsdTier | None,
        memory: RamTier | None = None,
        *,
        streams: int = 8,
        tls: TlsFiles | None = None,
    ) -> None:
        self.directory = directory
        self.memory = memory
        tiers = [tier for tier in (memory, directory) if tier is not None]
        self.chunks = PeerServer(tiers, PeerServerCounts(), streams, wait_s=NEVER_S, disk_timeout_s=NEVER_S)
        self.chunks.epoch = EPOCH
        self.listener = PeerListener("127.0.0.1:0", self.chunks, tls, AccessInterceptor(), NEVER_S)
        self.address = f"127.0.0.1:{self.listener.port}"
        self.client = PeerClient(tls, NEVER_S)
        self.peer = self.connect(self.address)

    def connect(self, address: str, epoch: int = EPOCH) -> Peer:
        return self.client.peer(address, epoch)

    def close(self) -> None:
        self.client.close()
        self.listener.close()
        self.chunks.close()
