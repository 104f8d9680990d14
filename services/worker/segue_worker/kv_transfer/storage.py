"""Builds a worker's KV cache storage: opens the tiers and connects restore, checkpoint and the background tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

import grpc

from segue.chunks.errors import TierError
from segue.continuation.layout import Layout
from segue.controller.protocol import PrefillCost, TierCost
from segue.s3.settings import to_s3_config
from segue.service.errors import StartError
from segue.service.metrics import Metrics
from segue.supervision import spawn
from segue_worker.engines.base import KVConnector
from segue_worker.kv_transfer.base import DiskUsage
from segue_worker.kv_transfer.catalog.client import CatalogClient
from segue_worker.kv_transfer.catalog.replicas import ReplicaReporter
from segue_worker.kv_transfer.catalog.usage import UsageReporter
from segue_worker.kv_transfer.checkpoint.capture import max_checkpoint_bytes, max_encoded_bytes
from segue_worker.kv_transfer.checkpoint.checkpointer import ChunkCheckpointer
from segue_worker.kv_transfer.metrics import StorageCounts
from segue_worker.kv_transfer.restore.costs import RestoreCosts
from segue_worker.kv_transfer.restore.restorer import ChunkRestorer
from segue_worker.kv_transfer.settings import (
    CACHE_THREADS,
    CheckpointSettings,
    RestoreSettings,
    SsdSettings,
    StorageSettings,
)
from segue_worker.kv_transfer.tiers.peer_server import PeerServer
from segue_worker.kv_transfer.tiers.tier_set import TierSet, open_tiers
from segue_worker.settings import WorkerSettings

_FINAL_FLUSH_TIMEOUT_S = 2.0
_MIN_DEFAULT_BUDGET_BYTES = 256 << 20


class StorageError(StartError):
    """The worker's storage cannot be used."""


class Storage:
    """The `KVStorage` of a worker with real tiers. Create it with `open_storage`."""

    def __init__(
        self,
        settings: StorageSettings,
        engine: KVConnector,
        layout: Layout,
        prefill: Callable[[], Sequence[PrefillCost]],
        tiers: TierSet,
        catalog: CatalogClient,
        replicas: ReplicaReporter,
        counts: StorageCounts,
    ) -> None:
        self.tiers = tiers
        self.counts = counts
        self.volume_id = tiers.local.volume_id
        self.journal = tiers.local.journal
        self.replicas = replicas
        self.usage = UsageReporter(catalog)
        self._costs = RestoreCosts(layout, tiers.meters(), engine.load_meter, prefill)
        self.restorer = ChunkRestorer(engine, layout, tiers, self._costs, self.usage, settings.restore, counts.restore)
        self.checkpointer = ChunkCheckpointer(engine, layout, tiers, catalog, settings.checkpoint, counts.checkpoint)
        self.peer_server = PeerServer(tiers.local.tiers, counts.peer_server)
        self._tasks = [
            spawn(tiers.peers.run(catalog), name="peer discovery"),
            spawn(replicas.run(), name="replica reporter"),
            spawn(self.usage.run(), name="usage reporter"),
        ]

    def disk_usage(self) -> DiskUsage:
        """Return the SSD tier's usage, or zeros without one."""
        ssd = self.tiers.local.ssd
        return DiskUsage(0, 0) if ssd is None else DiskUsage(ssd.used, ssd.cap)

    def tier_costs(self) -> Sequence[TierCost]:
        """Return the restore cost of each measured tier."""
        return self._costs.tier_costs()

    def export(self, metrics: Metrics) -> None:
        """Register all storage metrics."""
        for prefix, counts in vars(self.counts).items():
            metrics.export(prefix, counts)
        self.tiers.export(metrics)

    async def aclose(self) -> None:
        """Stop everything that uses the tiers, close them, and send the last updates to the catalog."""
        await self.checkpointer.aclose()
        await self.restorer.aclose()
        await self.peer_server.aclose()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.tiers.aclose()
        with suppress(TimeoutError):
            async with asyncio.timeout(_FINAL_FLUSH_TIMEOUT_S):
                await self.replicas.flush()
                await self.usage.flush()


async def open_storage(
    settings: StorageSettings,
    *,
    engine: KVConnector,
    layout: Layout,
    fingerprint: str,
    catalog: grpc.aio.Channel,
    prefill: Callable[[], Sequence[PrefillCost]],
    open_peer: Callable[[str], grpc.aio.Channel],
) -> Storage:
    """Open the tiers and start the background tasks on the running event loop.

    Args:
        settings: Tiers and limits.
        engine: The engine whose KV cache is saved and restored.
        layout: The layer groups of that KV cache.
        fingerprint: The model variant that computes it.
        catalog: A channel to the catalog. The caller closes it after the storage.
        prefill: Returns the engine's current prefill costs, with which restores compete.
        open_peer: Opens a channel to another worker's HOST:PORT.

    Raises:
        StorageError: If the bucket or the SSD directory is unusable, or the staging memory is less than two chunks.
    """
    capture_bytes = 2 * max_checkpoint_bytes(layout)
    if settings.checkpoint.staging_bytes < capture_bytes:
        raise StorageError(
            f"staging_bytes is {settings.checkpoint.staging_bytes}, too small to capture a chunk of this model",
            remedy=f"set it to at least {capture_bytes}",
        )
    counts = StorageCounts()
    client = CatalogClient(catalog, settings.catalog_timeout_s)
    replicas = ReplicaReporter(client, counts.replicas)
    try:
        tiers = await open_tiers(settings, layout, fingerprint, replicas, counts.local_cache, open_peer)
    except TierError as error:
        raise StorageError(error.message, remedy=error.remedy) from error
    return Storage(settings, engine, layout, prefill, tiers, client, replicas, counts)


def storage_settings(settings: WorkerSettings, layout: Layout) -> StorageSettings:
    """Extract the storage configuration from the worker's settings, and size unset budgets for the model's chunks."""

    def budget(configured: int | None, needed: int) -> int:
        return max(_MIN_DEFAULT_BUDGET_BYTES, needed) if configured is None else int(configured)

    tokens = layout.chunking.chunk_tokens
    chunk_bytes = max_encoded_bytes(layout, tokens, layout.state_groups)

    # In each direction, one more chunk is being copied to or from the device. A capture holds its chunk twice.
    # A restore reads one recurrent state, but all checkpoints in progress may be states.
    fetch_bytes = budget(
        settings.fetch_bytes, settings.fetch_concurrency * chunk_bytes + max_encoded_bytes(layout, tokens)
    )
    checkpoints = settings.upload_concurrency + CACHE_THREADS + 2
    staging_bytes = budget(settings.staging_bytes, checkpoints * max_checkpoint_bytes(layout))
    ssd = None
    if settings.chunk_dir is not None:
        ssd = SsdSettings(settings.chunk_dir.expanduser(), int(settings.chunk_dir_cap), int(settings.chunk_dir_free))
    return StorageSettings(
        s3=to_s3_config(settings),
        ssd=ssd,
        ram_bytes=int(settings.ram_bytes),
        fill_queue_bytes=fetch_bytes,
        startup_wait_s=settings.startup_wait_s,
        restore=RestoreSettings(
            read_threads=settings.fetch_concurrency,
            fetch_bytes=fetch_bytes,
            slack_ms=settings.restore_slack_ms,
            min_hedge_delay_ms=settings.min_hedge_delay_ms,
        ),
        checkpoint=CheckpointSettings(
            staging_bytes=staging_bytes,
            upload_concurrency=settings.upload_concurrency,
            upload_bytes_per_s=int(settings.upload_bytes_per_s),
        ),
    )
