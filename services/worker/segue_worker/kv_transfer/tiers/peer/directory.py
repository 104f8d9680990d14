"""Finds the peer worker from which a cached KV cache object can be read.

An offer names the workers that hold each object. This module follows the catalog's endpoint map, to translate each
worker's id into the address and epoch of its current process.

An outdated entry is harmless, because a restarted worker refuses requests that name its old epoch. The last map
therefore stays in use during a catalog outage. A worker that leaves the map may only have lost its lease, so it stays
known here for as long as routers may still use it (`MAX_UNLISTED_S`).

The directory also takes the first measurement of the peer tier. Routers learn a tier's cost from heartbeats, which
include only the tiers that have been measured. Once other workers appear, a few are therefore probed until one answers.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Callable
from typing import NamedTuple

from segue.contracts.v1 import registration_pb2
from segue.leases import MAX_UNLISTED_S
from segue.service.logs import get_logger
from segue_worker.kv_transfer.catalog.client import CatalogClient
from segue_worker.kv_transfer.tiers.errors import TierError
from segue_worker.kv_transfer.tiers.peer.client import Peer, PeerClient

log = get_logger(__name__)

_PROBES_PER_ROUND = 4
_PROBE_RETRY_S = 1.0
_FAILED_PROBES_UNTIL_WARNING = 10  # A few fail whenever workers come and go.


class ListedPeer(NamedTuple):
    """Another worker's process, as the endpoint map lists it. `models` has its fingerprints."""

    worker: str
    source: Peer
    node: str
    zone: str
    models: tuple[str, ...]


class PeerDirectory:
    """Maps the ids of other workers to readable sources.

    Attributes:
        on_map: Also receives each endpoint map, so that the worker needs only one watch.
    """

    def __init__(self, client: PeerClient, own_id: str, clock: Callable[[], float] = time.monotonic) -> None:
        self.client = client
        self.on_map: Callable[[registration_pb2.EndpointMap], None] = lambda endpoint_map: None
        self._own_id = own_id
        self._clock = clock
        self._peers: dict[str, Peer] = {}
        self._listed: list[ListedPeer] = []
        self._forget_at: dict[str, float] = {}  # When each peer that is missing from the latest map expires.
        self._peer_found = asyncio.Event()

    def find(self, worker: str) -> Peer | None:
        """Return a worker by its id, or None if it is unknown or is this worker."""
        if self._has_expired(worker):
            return None
        return self._peers.get(worker)

    def serving(self, fingerprint: str) -> list[ListedPeer]:
        """Return the other workers of a model variant in the latest map."""
        return [peer for peer in self._listed if fingerprint in peer.models]

    def _has_expired(self, worker: str) -> bool:
        """Return whether a worker has been missing from the endpoint map for `MAX_UNLISTED_S`."""
        return self._clock() >= self._forget_at.get(worker, math.inf)

    async def run(self, catalog: CatalogClient) -> None:
        """Follow the catalog's list of workers, and measure the latency to one of them, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._measure())
            await catalog.watch_endpoints(self._on_endpoint_map)

    def _on_endpoint_map(self, endpoint_map: registration_pb2.EndpointMap) -> None:
        listed: dict[str, Peer] = {}
        self._listed = []
        for endpoint in endpoint_map.endpoints:
            if endpoint.worker == self._own_id or not endpoint.peer_port:
                continue
            host, _, _ = endpoint.address.rpartition(":")
            address = f"{host}:{endpoint.peer_port}"
            peer = self._peers.get(endpoint.worker)
            if peer is None or (peer.address, peer.epoch) != (address, endpoint.epoch):
                peer = self.client.peer(address, endpoint.epoch)
            listed[endpoint.worker] = peer
            self._listed.append(ListedPeer(endpoint.worker, peer, endpoint.node, endpoint.zone, tuple(endpoint.models)))

        # Keep the workers that have left the map, each until the time that was set when it first went missing.
        unlisted = {
            worker: peer
            for worker, peer in self._peers.items()
            if worker not in listed and not self._has_expired(worker)
        }
        self._forget_at = {worker: self._forget_at.get(worker, self._clock() + MAX_UNLISTED_S) for worker in unlisted}
        self._peers = listed | unlisted

        if listed:
            self._peer_found.set()
        self.on_map(endpoint_map)

    async def _measure(self) -> None:
        """Probe random peers until the meter that all peers share has a sample, from a probe or from a real read."""
        await self._peer_found.wait()
        failures = 0
        while not self.client.meter.estimate().samples:
            peers = list(self._peers.values())
            for peer in random.sample(peers, min(len(peers), _PROBES_PER_ROUND)):
                try:
                    await self.client.probe(peer)
                except TierError as error:
                    failures += 1
                    log_failure = log.warning if failures == _FAILED_PROBES_UNTIL_WARNING else log.debug
                    log_failure("cannot read from any peer yet", peer=peer.address, error=error)
                else:
                    return
            await asyncio.sleep(_PROBE_RETRY_S)
