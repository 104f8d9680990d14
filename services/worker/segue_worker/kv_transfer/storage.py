"""Builds a worker's KV cache storage: opens the tiers and connects restore, checkpoint and the background tasks.

The worker calls `open_storage` once, after its engine has started. `base` describes how the endpoint uses the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

import grpc

from segue.continuation.layout import Layout
from segue.protocol.worker_messages import PrefillCost, TierCost
from segue.service.auth.interceptor import AccessInterceptor
from segue.service.auth.tls_files import TlsFiles
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue.service.metrics import Metrics
from segue.supervision import spawn
from segue_worker.engines.base import ChunkLoad, KVConnector
from segue_worker.kv_transfer.base import CleanupVersion, DiskUsage, RestorePlan
from segue_worker.kv_transfer.catalog.client import CatalogClient
from segue_worker.kv_transfer.catalog.usage import UsageReporter
from segue_worker.kv_transfer.checkpoint.checkpointer import ChunkCheckpointer
from segue_worker.kv_transfer.cleanup.eraser import Eraser
from segue_worker.kv_transfer.metrics import StorageCounts
from segue_worker.kv_transfer.restore.costs import RestoreCosts
from segue_worker.kv_transfer.restore.restorer import ChunkRestorer
from segue_worker.kv_transfer.settings import StorageSettings
from segue_worker.kv_transfer.standby.copies import StandbyCopies
from segue_worker.kv_transfer.standby.primary import Primary
from segue_worker.kv_transfer.tiers.errors import TierError
from segue_worker.kv_transfer.tiers.local.journal import TierJournal
from segue_worker.kv_transfer.tiers.peer.listener import PeerListener
from segue_worker.kv_transfer.tiers.peer.server import PeerServer
from segue_worker.kv_transfer.tiers.shared_reads import SharedReads
from segue_worker.kv_transfer.tiers.tier_set import TierSet, open_tiers

log = get_logger(__name__)

_FINAL_FLUSH_TIMEOUT_S = 2.0


class StorageError(StartError):
    """The worker's storage cannot be used."""


class Storage:
    """The `KVStorage` of a worker with real tiers. Create it with `open_storage`.

    Attributes:
        journal: Tracks the contents of RAM and the SSD, for heartbeats.
        usage: Tells the catalog which chunks prompts use, so that it keeps them.
        checkpointer: Saves computed chunks.
        restorer: Loads stored chunks into the engine.
        standby: Asks other workers for standby copies.
        standby_copies: Keeps the copies that other workers ask for.
        cleanup_version: Tells both of these which purges this worker has applied. Until the `CacheCleaner` supplies
            it, no copy is asked for or accepted.
        eraser: Deletes purged and expired chunks.
        peer_server: Sends cached objects to other workers.
    """

    def __init__(
        self,
        settings: StorageSettings,
        engine: KVConnector,
        fingerprint: str,
        layout: Layout,
        prefill: Callable[[], Sequence[PrefillCost]],
        tiers: TierSet,
        listener: PeerListener,
        catalog: CatalogClient,
        counts: StorageCounts,
    ) -> None:
        self.tiers = tiers
        self.counts = counts
        self.volume_id = tiers.local.volume_id
        self.journal = tiers.local.journal
        self.usage = UsageReporter(catalog)
        self._costs = RestoreCosts(tiers.meters(), engine.load_meter, prefill)
        self._reads = SharedReads(tiers.local.ram, settings.restore, counts.restore)
        self.checkpointer = ChunkCheckpointer(
            engine=engine,
            layout=layout,
            tiers=tiers,
            reads=self._reads,
            catalog=catalog,
            usage=self.usage,
            prefill=prefill,
            settings=settings.checkpoint,
            counts=counts.checkpoint,
        )
        self.restorer = ChunkRestorer(engine, layout, tiers, self._reads, self._costs, on_restored=self._on_restored)
        self.cleanup_version: CleanupVersion = lambda owner: None  # Replaced later, so the lambdas below look it up.
        self.standby_copies = StandbyCopies(
            settings, layout, fingerprint, tiers, self._reads, catalog, lambda owner: self.cleanup_version(owner)
        )
        self.standby = Primary(
            settings=settings,
            layout=layout,
            fingerprint=fingerprint,
            tiers=tiers,
            copies=self.standby_copies,
            min_stored_tokens=lambda: self.checkpointer.min_stored_tokens,
            cleanup_version=lambda owner: self.cleanup_version(owner),
        )
        listener.on_copy_request = self.standby_copies.handle
        ssd_path = None if settings.ssd is None else settings.ssd.path
        self.eraser = Eraser(tiers.local, ssd_path, self.checkpointer, self._reads, self.standby)
        self.peer_server = listener.chunks
        self.peer_port = listener.port
        self._listener = listener
        self._tasks = [
            spawn(tiers.peers.run(catalog), name="peer discovery"),
            spawn(tiers.measure_store(), name="object store probe"),
            spawn(self.usage.run(), name="usage reporter"),
            spawn(self.standby.run(), name="standby requests"),
            spawn(self.standby_copies.run(), name="standby copies"),
        ]

    def _on_restored(self, plan: RestorePlan, load: ChunkLoad) -> None:
        """Have a restored chunk saved if S3 lacks it. The worker that computed it may never upload it.

        S3 lacks the chunk if the catalog has no receipt, its record of an object in S3, for one of the loaded layer
        groups. It also lacks the chunk if a read has found one of the recorded objects missing or corrupt.
        """
        if plan.memory_only:
            return
        chunk = load.entry.chunk
        # `take_lost` also clears the mark, so it is called for every receipt.
        lost = [receipt for receipt in chunk.receipts if self.tiers.store.take_lost(receipt.key)]
        if lost:
            self.checkpointer.forget_durable(chunk.hash)  # Otherwise it would skip a chunk that it has saved before.

        loaded_groups = {part.group for part in load.ranges}
        is_recorded = bool(chunk.receipts) and chunk.has_groups(loaded_groups)
        if lost or not is_recorded:
            self.checkpointer.enqueue_restored(plan, load)

    def disk_usage(self) -> DiskUsage:
        """Return the SSD tier's usage, or zeros without one."""
        ssd = self.tiers.local.ssd
        return DiskUsage(used=0, cap=0) if ssd is None else DiskUsage(used=ssd.used, cap=ssd.cap)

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
        self.tiers.store.abort()  # An upload to a frozen store would take minutes to time out.
        await self.checkpointer.aclose()
        await self.restorer.aclose()
        await self._reads.aclose()
        self._listener.close()
        self.peer_server.close()
        self.eraser.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.tiers.aclose()
        with suppress(TimeoutError):
            async with asyncio.timeout(_FINAL_FLUSH_TIMEOUT_S):
                # Report the uploads that will never be published, and the latest uses of chunks.
                await asyncio.gather(self.checkpointer.report_abandoned(), self.usage.flush())


async def open_storage(
    settings: StorageSettings,
    *,
    engine: KVConnector,
    fingerprint: str,
    layout: Layout,
    catalog: grpc.aio.Channel,
    prefill: Callable[[], Sequence[PrefillCost]],
    tls: TlsFiles | None,
    access: AccessInterceptor | None = None,
) -> Storage:
    """Open the tiers and start the background tasks on the running event loop.

    Args:
        settings: Tiers and limits.
        engine: The engine whose KV cache is saved and restored.
        fingerprint: The model variant that the engine runs.
        layout: The layer groups of that KV cache.
        catalog: A channel to the catalog. The caller closes it after the storage.
        prefill: Returns the engine's current prefill costs, with which restores compete.
        tls: The files for mutual TLS with peers, or None for plaintext.
        access: The service's check of roles, whose metrics then include refused peers.

    Raises:
        StartError: If the bucket, the SSD directory, the host memory or the peer port is unusable.
    """
    size = settings.host_memory_bytes(layout)
    log.info(
        "allocating host memory",
        total_bytes=size,
        ram_bytes=settings.ram_bytes,
        capture_threads=settings.checkpoint.capture_threads,
        upload_concurrency=settings.checkpoint.upload_concurrency,
        fetch_concurrency=settings.restore.read_threads,
    )
    memory = await engine.allocate_host_memory(size)
    counts = StorageCounts()
    client = CatalogClient(catalog, settings.catalog_timeout_s)
    try:
        tiers = await open_tiers(settings, memory, TierJournal(layout, fingerprint), counts.local_cache, tls)
    except TierError as error:
        raise StorageError(error.message, remedy=error.remedy) from error
    peer_server = PeerServer(tiers.local.tiers, counts.peer_server)
    try:
        listener = PeerListener(settings.peer_listen, peer_server, tls, access or AccessInterceptor())
    except StartError:
        await tiers.aclose()
        raise
    return Storage(settings, engine, fingerprint, layout, prefill, tiers, listener, client, counts)
