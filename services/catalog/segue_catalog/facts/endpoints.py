"""Keep the map of registered workers in memory and stream it to routers and workers.

One etcd watch serves all subscribers. They have no queues: a subscriber receives the latest map whenever it is ready,
so a slow one skips intermediate maps. While etcd is unavailable, the last known map is served.

The map also carries the version of the cleanup rules (`cleanup.py`), so that workers need not poll for purges.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing

from segue.contracts.v1 import registration_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError, EtcdUnavailableError
from segue_catalog.etcd.transaction import KeyValue
from segue_catalog.etcd.watch import Changes, Lost, Resumed, Snapshot, watch_prefix
from segue_catalog.facts.retention import cleanup_version
from segue_catalog.facts.schema import Keys, last_part
from segue_catalog.metrics import CatalogMetrics


class EndpointWatcher:
    """Mirrors the worker endpoints in etcd for as long as `run` is running."""

    def __init__(self, etcd: EtcdClient, keys: Keys, metrics: CatalogMetrics) -> None:
        self._etcd = etcd
        self._keys = keys
        self._endpoints: dict[bytes, registration_pb2.Endpoint] = {}  # By etcd key.
        self._cleanup_version: KeyValue | None = None
        self._map: registration_pb2.EndpointMap | None = None  # Each change creates a new map. None before the first.
        self._changed = asyncio.Condition()
        self._closed = False
        self._disconnected_at: float | None = time.monotonic()  # None while the watch is connected.
        self._last_error: EtcdError | None = None
        metrics.watch_lag.set_function(self._lag_s)

    async def run(self) -> None:
        """Apply changes from etcd until cancelled."""
        try:
            async with aclosing(watch_prefix(self._etcd, self._keys.workers)) as events:
                async for event in events:
                    match event:
                        case Snapshot(kvs, revision):
                            self._endpoints.clear()
                            self._cleanup_version = None
                            await self._apply([(kv.key, kv) for kv in kvs], revision)
                        case Changes(changes, revision):
                            await self._apply(changes, revision)
                        case Lost(error):
                            self._last_error = error
                            if self._disconnected_at is None:
                                self._disconnected_at = time.monotonic()
                        case Resumed():
                            self._disconnected_at = None
                            self._last_error = None
        finally:
            await self.close()

    async def close(self) -> None:
        """End all subscriptions."""
        self._closed = True
        async with self._changed:
            self._changed.notify_all()

    async def current(self) -> registration_pb2.EndpointMap:
        """Return the latest map.

        Raises:
            EtcdError: If the first map does not arrive within the etcd client's timeout.
        """
        try:
            async with asyncio.timeout(self._etcd.timeout_s), self._changed:
                await self._changed.wait_for(lambda: self._map is not None or self._closed)
        except TimeoutError:
            raise self._last_error or EtcdUnavailableError(self._etcd.endpoint, "endpoint map not read yet") from None
        if self._map is None:
            raise EtcdUnavailableError(self._etcd.endpoint, "shutting down")
        return self._map

    async def subscribe(self) -> AsyncGenerator[registration_pb2.EndpointMap]:
        """Yield the current map and then the latest after each change, until `close` is called."""
        latest: registration_pb2.EndpointMap | None = await self.current()
        while latest is not None:
            yield latest
            latest = await self._wait_for_change(latest)

    async def _wait_for_change(self, previous: registration_pb2.EndpointMap) -> registration_pb2.EndpointMap | None:
        async with self._changed:
            await self._changed.wait_for(lambda: self._closed or self._map is not previous)
        return None if self._closed else self._map

    async def _apply(self, changes: Iterable[tuple[bytes, KeyValue | None]], revision: int) -> None:
        """Apply changed keys, where None means deleted, and wake the subscribers if the map has changed."""
        for key, kv in changes:
            if key == self._keys.cleanup_version:
                self._cleanup_version = kv
            elif kv is None:
                self._endpoints.pop(key, None)
            elif last_part(key) == "endpoint":  # The watched prefix also holds the epochs.
                self._endpoints[key] = registration_pb2.Endpoint.FromString(kv.value)

        endpoints = [self._endpoints[key] for key in sorted(self._endpoints)]
        version = cleanup_version(self._cleanup_version)
        if self._map is not None and (list(self._map.endpoints), self._map.cleanup_version) == (endpoints, version):
            return
        self._map = registration_pb2.EndpointMap(endpoints=endpoints, revision=revision, cleanup_version=version)
        async with self._changed:
            self._changed.notify_all()

    def _lag_s(self) -> float:
        return 0.0 if self._disconnected_at is None else time.monotonic() - self._disconnected_at
