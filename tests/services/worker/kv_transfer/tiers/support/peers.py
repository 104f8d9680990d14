"""A peer for tests: the worker's real `FetchChunk` handler over real tiers, and a client connected to it."""

from __future__ import annotations

from segue.contracts.v1 import worker_pb2_grpc
from segue.service.channel import open_channel
from segue.service.grpc_server import GrpcServer
from segue.service.transport import Transport
from segue_worker.endpoint.fetching import fetch_chunk
from segue_worker.kv_transfer.metrics import PeerServerCounts
from segue_worker.kv_transfer.tiers.local.ram import RamTier
from segue_worker.kv_transfer.tiers.peer.client import Peer, PeerClient
from segue_worker.kv_transfer.tiers.peer.server import PeerServer
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, TIMEOUT_S, BackgroundLoop

EPOCH = 7


class FetchOnly(worker_pb2_grpc.WorkerServicer):
    """A worker servicer that implements only `FetchChunk`."""

    def __init__(self, chunks: PeerServer, epoch: int = EPOCH) -> None:
        self.chunks = chunks
        self.epoch = epoch

    async def FetchChunk(self, request, context):
        async for piece in fetch_chunk(request, self.epoch, self.chunks):
            yield piece


class ServedPeer:
    """Serves `directory` and `memory` on a loopback socket. `peer` is a `Source` that reads from it."""

    def __init__(
        self, directory: SsdTier | None, memory: RamTier | None = None, *, streams: int = 8, silence_s: float = NEVER_S
    ) -> None:
        self.directory = directory
        self.memory = memory
        self.server_loop = BackgroundLoop()
        self.client_loop = BackgroundLoop()
        self._streams = streams
        self._silence_s = silence_s
        self.server_loop.run(self._serve())
        self.client_loop.run(self._dial())
        self.peer = self.connect(self.server.target)

    async def _serve(self) -> None:
        tiers = [tier for tier in (self.memory, self.directory) if tier is not None]
        self.chunks = PeerServer(tiers, PeerServerCounts(), self._streams, NEVER_S)
        self.servicer = FetchOnly(self.chunks)
        self.server = GrpcServer("127.0.0.1:0", Transport())
        self.server.add(self.servicer, worker_pb2_grpc.add_WorkerServicer_to_server, "segue.v1.Worker")
        await self.server.start()

    async def _dial(self) -> None:
        self.dialed: list[str] = []

        def dial(address: str):
            self.dialed.append(address)
            return open_channel(address, Transport())

        self.client = PeerClient(dial, self._silence_s)

    def connect(self, address: str, epoch: int = EPOCH) -> Peer:
        return self.client.peer(address, epoch)

    def probe(self, peer: Peer) -> None:
        self.client_loop.run(self.client.probe(peer, TIMEOUT_S))

    def stop_serving(self) -> None:
        async def stop() -> None:
            await self.server.stop(0)
            await self.chunks.aclose()

        self.server_loop.run(stop())

    def close(self) -> None:
        self.client_loop.run(self.client.aclose())
        self.stop_serving()
        self.client_loop.close()
        self.server_loop.close()
