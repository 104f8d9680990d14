"""Assembles a worker's storage (host memory, chunk directory, peers, object store, restore, checkpoint, measurements).

At start the directory is indexed, the bucket checked (a clear error where it cannot be used) and each tier measured
once. Closed in order: checkpoints, then restores, then what serves peers, then the tiers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

import grpc

from libs.chunks.errors import TierError
from libs.chunks.tiers.base import Source
from libs.chunks.tiers.object_store import ObjectStoreCounts, ObjectStoreTier
from libs.chunks.tiers.peer import PeerClient, PeerCounts
from libs.chunks.tiers.ram import RamCounts, RamTier
from libs.chunks.tiers.ssd import SsdCounts, SsdTier
from libs.continuation.chain import CHUNK_TOKENS
from libs.continuation.keys import ObjectKey
from libs.continuation.layout import Layout
from libs.controller.protocol import PrefillCost, Tier
from libs.s3.client import S3Config
from libs.service.errors import StartError
from libs.service.metrics import Metrics
from libs.supervision import spawn
from services.worker.engines.base import (
    KVConnector,
)
from services.worker.kv_transfer.base import MemoryResidency
from services.worker.kv_transfer.checkpoint.capture import Capturer, largest_header
from services.worker.kv_transfer.checkpoint.checkpointer import ChunkCheckpointer
from services.worker.kv_transfer.checkpoint.facts import CatalogFacts
from services.worker.kv_transfer.checkpoint.kept import KeptObjects
from services.worker.kv_transfer.checkpoint.mover import Mover
from services.worker.kv_transfer.checkpoint.replicas import ReplicaCounts, ReplicaReporter
from services.worker.kv_transfer.checkpoint.settings import CheckpointMetrics, CheckpointSettings
from services.worker.kv_transfer.peers import PeerBook
from services.worker.kv_transfer.placement.promoter import Promoter
from services.worker.kv_transfer.placement.settings import PlacementCounts, PromoterSettings
from services.worker.kv_transfer.placement.uses import UseReporter
from services.worker.kv_transfer.restore.local_chunks import ServeCounts, ServedChunks
from services.worker.kv_transfer.restore.measurements import StorageMeasurements
from services.worker.kv_transfer.restore.memory_journal import MemoryJournal
from services.worker.kv_transfer.restore.provider import ContentProvider
from services.worker.kv_transfer.restore.restorer import ChunkRestorer
from services.worker.kv_transfer.restore.settings import RestoreCounts, RestoreSettings
from services.worker.kv_transfer.restore.sources import Tiers
from services.worker.kv_transfer.restore.whole import WholeRestores
from services.worker.settings import WorkerSettings

_FLUSH_S = 2.0


class StorageError(StartError):
    """The worker's storage cannot be used."""


@dataclass(frozen=True, slots=True)
class DirectorySettings:
    """The chunk directory: `cap` bytes at most, leaving `keep_free` bytes of its file system to others."""

    path: Path
    cap: int = 20 << 30
    keep_free: int = 1 << 30


@dataclass(frozen=True, slots=True)
class StorageSettings:
    """`directory` None = no local tier. `memory`: bytes of chunks in host memory, 0 = none. `max_peer_streams`: objects
    sent to peers at a time. `bucket_wait_s`: how long to wait at start for the object store.
    """

    bucket: S3Config
    directory: DirectorySettings | None
    restore: RestoreSettings = field(default_factory=RestoreSettings)
    checkpoint: CheckpointSettings = field(default_factory=CheckpointSettings)
    promoter: PromoterSettings = field(default_factory=PromoterSettings)
    connections: int = 8
    memory: int = 0
    max_peer_streams: int = 8
    bucket_wait_s: float = 30.0


@dataclass(frozen=True)
class StorageCounts:
    """For the metrics endpoint; each is exported under its own name."""

    memory: RamCounts | None
    directory: SsdCounts | None
    peers: PeerCounts
    serving: ServeCounts
    store: ObjectStoreCounts
    restore: RestoreCounts
    checkpoint: CheckpointMetrics
    replicas: ReplicaCounts
    placement: PlacementCounts


class Storage:
    """Implements `KVStorage`: its parts, their counters, and the `tiers` it reads and closes."""

    def __init__(
        self,
        restorer: ChunkRestorer,
        checkpointer: ChunkCheckpointer,
        local: ServedChunks,
        memory: MemoryResidency,
        measurements: StorageMeasurements,
        counts: StorageCounts,
        tiers: Sequence[Source],
        reporter: ReplicaReporter | None,
        peers: tuple[PeerClient, PeerBook],
        promoter: Promoter | None,
        uses: UseReporter,
    ) -> None:
        self.restorer, self.checkpointer, self.local, self.measurements = restorer, checkpointer, local, measurements
        self.memory, self.counts = memory, counts
        self.tiers, self._reporter = tiers, reporter
        self.promoter, self.uses = promoter, uses
        self._peers, self.book = peers
        self._tasks = [spawn(self.book.run(), name="endpoint map")]
        if reporter is not None:
            self._tasks.append(spawn(reporter.run(), name="replica facts"))
        if promoter is not None:
            self._tasks.append(spawn(promoter.run(), name="promoter"))
        self._tasks.append(spawn(uses.run(), name="uses"))

    def export(self, metrics: Metrics) -> None:
        """Storage's counters, each under its own name."""
        counts = self.counts
        metrics.export("store", counts.store)
        metrics.export("restore", counts.restore)
        metrics.export("checkpoint", counts.checkpoint)
        metrics.export("replicas", counts.replicas)
        metrics.export("placement", counts.placement)
        metrics.export("peers", counts.peers)
        metrics.export("serving", counts.serving)
        if counts.memory is not None:
            metrics.export("memory", counts.memory)
        if counts.directory is not None:
            metrics.export("directory", counts.directory)

    async def aclose(self) -> None:
        """Nothing writes to a page, a file or the catalog afterwards."""
        await self.checkpointer.aclose()
        await self.restorer.aclose()
        await self.local.aclose()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._peers.aclose()
        with suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_S):
                if self._reporter is not None:
                    await self._reporter.flush()
                await self.uses.flush()
        for tier in self.tiers:
            await asyncio.to_thread(tier.close)


async def open_storage(
    settings: StorageSettings,
    *,
    engine: KVConnector,
    layout: Layout,
    catalog: grpc.aio.Channel,
    prefill: Callable[[], Sequence[PrefillCost]],
    open_peer: Callable[[str], grpc.aio.Channel],
) -> Storage:
    """Inside the event loop that will use it. `prefill`: the runtime's measured costs (`Engine.prefill_costs`).
    `open_peer`: a channel to another worker's HOST:PORT.

    Raises StorageError. The catalog's channel stays the caller's.
    """
    _check_staging(settings.checkpoint.staging_bytes, layout)
    restore_counts, metrics = RestoreCounts(), CheckpointMetrics()
    facts = CatalogFacts(catalog, settings.checkpoint.catalog_timeout_s)
    store = ObjectStoreTier(settings.bucket, connections=settings.connections)
    told = _Told()
    local: SsdTier | None = None
    try:
        await asyncio.to_thread(_reach, store, settings.bucket_wait_s)
        if settings.directory is not None:
            local = await asyncio.to_thread(_open_directory, settings.directory, store, told.gone)
    except TierError as error:
        await asyncio.to_thread(store.close)
        raise StorageError(error.message, remedy=error.remedy) from error
    journal = MemoryJournal(layout)
    memory = (
        await asyncio.to_thread(_open_memory, settings.memory, local or store, journal) if settings.memory else None
    )
    reporter: ReplicaReporter | None = None
    promoter: Promoter | None = None
    placement = PlacementCounts()
    uses = UseReporter(catalog, placement)
    if local is not None:
        directory = local
        reporter = ReplicaReporter(
            facts, local.volume_id, lambda key: directory.find(key.fingerprint, key.owner, key.hash, key.group)
        )
        told.reporter = reporter
        promoter = Promoter(catalog, local, memory, store, reporter, settings.promoter, placement)
    node = "" if local is None else local.volume_id
    client = PeerClient(open_peer, limit=settings.restore.fetch_bytes)
    book = PeerBook(catalog, client, node)
    capturer = Capturer(engine, layout, KeptObjects(memory, local))
    tiers = Tiers(memory, local, store, book.peer_of)
    provider = ContentProvider(tiers, settings.restore, restore_counts, told.present)
    checkpointer = ChunkCheckpointer(
        layout=layout,
        capturer=capturer,
        mover=Mover(memory, local, store, settings.checkpoint.put_timeout_s),
        facts=facts,
        engine=engine,
        node=node,
        kept=told.present,
        settings=settings.checkpoint,
        metrics=metrics,
    )
    served = ServedChunks(local, memory, streams=settings.max_peer_streams)
    meters = {Tier.OBJECT: store.meter, Tier.PEER: client.meter}
    meters |= {} if local is None else {Tier.SSD: local.meter}
    meters |= {} if memory is None else {Tier.RAM: memory.meter}
    restores = WholeRestores(meters, engine.load_meter)
    storage = Storage(
        ChunkRestorer(layout, provider, engine, settings.restore, restore_counts, prefill, uses.used, restores),
        checkpointer,
        served,
        journal,
        StorageMeasurements(layout, restores, prefill),
        StorageCounts(
            None if memory is None else memory.counts,
            None if local is None else local.counts,
            client.counts,
            served.counts,
            store.counts,
            restore_counts,
            metrics,
            ReplicaCounts() if reporter is None else reporter.counts,
            placement,
        ),
        [tier for tier in (memory, local, store) if tier is not None],
        reporter,
        (client, book),
        promoter,
        uses,
    )
    if local is not None and reporter is not None:
        await asyncio.to_thread(reporter.announce, local.objects())
    return storage


def _check_staging(staging_bytes: int, layout: Layout) -> None:
    least = CHUNK_TOKENS * layout.bytes_per_token + sum(
        4 * CHUNK_TOKENS + largest_header(group) for group in layout.groups
    )
    if staging_bytes < least:
        raise StorageError(
            f"staging of {staging_bytes} bytes cannot hold one chunk of this model", remedy=f"give at least {least}"
        )


class _Told:
    """Where the directory's news go. While it is being indexed there is nobody: `objects` says it all afterwards."""

    def __init__(self) -> None:
        self.reporter: ReplicaReporter | None = None

    def present(self, key: ObjectKey) -> None:
        if self.reporter is not None:
            self.reporter.present(key)

    def gone(self, key: ObjectKey) -> None:
        if self.reporter is not None:
            self.reporter.gone(key)


def _reach(store: ObjectStoreTier, within: float) -> None:
    store.wait_until_reachable(within)
    with suppress(TierError):  # a price that is guessed is better than no worker
        store.probe()


def _open_memory(cap: int, below: SsdTier | ObjectStoreTier, journal: MemoryJournal) -> RamTier:
    def here(key: ObjectKey) -> None:
        journal.here(memory, key)

    memory = RamTier(
        cap, reload_ms=lambda size: below.meter.estimate().predict_ms(size), on_added=here, on_removed=journal.gone
    )  # fmt: skip
    memory.probe()
    return memory


def _open_directory(settings: DirectorySettings, store: ObjectStoreTier, gone: Callable[[ObjectKey], None]) -> SsdTier:
    local = SsdTier(
        settings.path,
        cap=settings.cap,
        keep_free=settings.keep_free,
        reload_ms=lambda size: store.meter.estimate().predict_ms(size),
        on_removed=gone,
    )
    with suppress(OSError):  # a full disk: the price stays a guess
        local.probe()
    return local


def storage_settings(settings: WorkerSettings) -> StorageSettings:
    """Extract the storage configuration from the worker's settings."""
    url = urlsplit(settings.s3_endpoint)
    directory = None
    if settings.chunk_dir is not None:
        directory = DirectorySettings(
            settings.chunk_dir.expanduser(), int(settings.chunk_dir_cap), int(settings.chunk_dir_free)
        )
    return StorageSettings(
        bucket=S3Config(
            endpoint=url.netloc,
            bucket=settings.s3_bucket,
            access_key=settings.s3_access_key,
            secret_key=settings.s3_secret_key.get_secret_value(),
            secure=url.scheme == "https",
            region=settings.s3_region,
        ),
        directory=directory,
        restore=RestoreSettings(
            fetch_bytes=int(settings.fetch_bytes),
            loss_ms=settings.restore_slack_ms,
            hedge_floor_ms=settings.min_hedge_delay_ms,
        ),
        checkpoint=CheckpointSettings(staging_bytes=int(settings.staging_bytes)),
        memory=int(settings.ram_bytes),
        max_peer_streams=settings.max_peer_streams,
        bucket_wait_s=settings.startup_wait_s,
    )
