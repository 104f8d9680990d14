"""Finds the peer worker from which a cached KV cache object can be read.

The catalog records replicas by *volume id*, the UUID of an SSD directory, because a directory outlives its worker
process. This module follows the catalog's list of workers to map each volume to its current process. During a catalog
outage the last list stays in use. That is safe, since a restarted worker refuses requests that name its old epoch.
"""

from __future__ import annotations

from segue.chunks.errors import TierError
from segue.chunks.tiers.peer import Peer, PeerClient
from segue.contracts.v1 import registration_pb2
from segue.service.logs import get_logger
from segue_worker.kv_transfer.catalog.client import CatalogClient

log = get_logger(__name__)

_MAX_PROBES_PER_UPDATE = 4


class PeerDirectory:
    """Maps the volume ids of other workers to readable sources."""

    def __init__(self, client: PeerClient, own_volume_id: str) -> None:
        self.client = client
        self._own_volume_id = own_volume_id
        self._peers: dict[str, Peer] = {}

    def find(self, volume_id: str) -> Peer | None:
        """Return the worker that serves a volume, or None if there is none or it is this worker."""
        return self._peers.get(volume_id)

    async def run(self, catalog: CatalogClient) -> None:
        """Follow the catalog's list of workers until cancelled."""
        await catalog.watch_endpoints(self._on_endpoint_map)

    def update(self, endpoint_map: registration_pb2.EndpointMap) -> list[Peer]:
        """Replace all peers, and return those that are new or have restarted."""
        peers: dict[str, Peer] = {}
        added: list[Peer] = []
        for endpoint in endpoint_map.endpoints:
            if endpoint.volume_id in ("", self._own_volume_id):
                continue
            peer = self._peers.get(endpoint.volume_id)
            if peer is None or (peer.address, peer.epoch) != (endpoint.address, endpoint.epoch):
                peer = self.client.peer(endpoint.address, endpoint.epoch)
                added.append(peer)
            peers[endpoint.volume_id] = peer
        self._peers = peers
        return added

    async def _on_endpoint_map(self, endpoint_map: registration_pb2.EndpointMap) -> None:
        added = self.update(endpoint_map)
        # Heartbeats advertise only measured tiers, so probe new peers until there is a first sample.
        for peer in added[:_MAX_PROBES_PER_UPDATE]:
            if self.client.meter.estimate().samples:
                return
            try:
                await self.client.probe(peer)
            except TierError as error:
                log.debug("peer latency probe failed", peer=peer.address, error=error.message)
