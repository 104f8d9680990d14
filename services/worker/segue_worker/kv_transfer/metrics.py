"""Prometheus metrics of KV cache transfer. The tiers declare their own in `segue.chunks.tiers`."""

from __future__ import annotations

from dataclasses import dataclass, field

from segue.chunks.tiers.base import TierKind
from segue.counters import counter, gauge


@dataclass
class RestoreCounts:
    """Metrics of loading stored KV cache into the engine."""

    active: int = gauge("Restores in progress")
    done: int = counter("Restore attempts that loaded every planned chunk")
    partial: int = counter("Restore attempts that ended early for any reason")
    skipped: int = counter("Restore attempts not started because prefill was predicted to be faster")
    too_slow: int = counter("Restore attempts abandoned because they fell behind prefill")
    chunks: int = counter("Chunks restored")
    bytes_ram: int = counter("Bytes restored from the RAM tier")
    bytes_ssd: int = counter("Bytes restored from the SSD tier")
    bytes_peer: int = counter("Bytes restored from peer workers")
    bytes_object: int = counter("Bytes restored from the object store")

    fetching: int = gauge("Objects being fetched")
    fetch_bytes: int = gauge("Bytes being fetched or waiting to be copied to the device")
    waiting: int = gauge("Restores waiting because the fetch_bytes limit is reached")
    shared: int = counter("Fetches avoided by sharing another restore's fetch of the same object")
    corrupt: int = counter("Copies of objects that failed verification")
    gone: int = counter("Objects that no source had")
    unavailable: int = counter("Objects whose sources failed or timed out")
    source_cooldowns: int = counter("Reads that skipped a source because it had failed recently")

    hedging: int = gauge("Reads in progress beyond one per object, including cancelled reads that are still running")
    hedged: int = counter("Hedged reads started because an earlier source was slow")
    hedges_won: int = counter("Hedged reads that finished first")
    cancelled_reads: int = counter("Reads discarded because another source won or the object was no longer needed")
    cancelled_bytes: int = counter("Bytes transferred by discarded reads")

    def add_restored_bytes(self, kind: TierKind, size: int) -> None:
        """Increase the `bytes_<kind>` counter of a tier."""
        name = f"bytes_{kind.value}"
        setattr(self, name, getattr(self, name) + size)


@dataclass
class CheckpointCounts:
    """Metrics of saving KV cache. Every offered chunk ends up in either `durable` or `dropped`."""

    offered: int = counter("Chunks offered for checkpointing")
    pending: int = gauge("Distinct chunks in the checkpoint queue")
    durable: int = counter("Offered chunks that are in the object store and the catalog")
    already_durable: int = counter("Offered chunks that needed no upload because they were already stored")
    dropped: int = counter("Offered chunks that were not saved, for any reason")
    dropped_not_resident: int = counter("Chunks dropped because their KV cache was gone at capture time")
    dropped_evicted: int = counter("Chunks dropped because a new request evicted their KV cache")
    dropped_failed: int = counter("Chunks dropped because capturing or writing them raised an unexpected error")
    dropped_timeout: int = counter("Chunks dropped because they did not become durable in time")
    dropped_refused: int = counter("Chunks dropped because the catalog refused them")
    dropped_orphans: int = counter("Chunks dropped because an earlier chunk of their prefix was dropped")
    dropped_queue_full: int = counter("Chunks dropped because the checkpoint queue was full")
    drain_retries: int = counter("Dropped chunks offered again during a drain")
    reuse_retries: int = counter("Dropped chunks offered again because a new prompt contained them")
    backfilled: int = counter("Chunks offered again because their stored prefix had a gap")
    deferred: int = counter("Chunks that had to wait because the staging_bytes limit was reached")
    spilled: int = counter("Chunks that left staging memory to wait for their upload in RAM or on SSD")
    uploading: int = gauge("Chunks being uploaded")
    staged_bytes: int = gauge("Bytes of host memory holding chunks that are waiting to be uploaded")
    captured_bytes: int = counter("Bytes of KV cache captured for upload")
    put_failed: int = counter("Failed attempts to upload a chunk to the object store")
    catalog_failed: int = counter("Catalog calls that failed and will be retried")
    lookup_refused: int = counter("Chunks uploaded without a duplicate check because the catalog refused the lookup")


@dataclass
class LocalCacheCounts:
    """Metrics of writing to the RAM and SSD tiers."""

    ram_writes: int = counter("Objects added to the RAM tier")
    ssd_writes: int = counter("Objects added to the SSD tier")
    ssd_write_failures: int = counter("Objects not added to the SSD tier because it was full or failing")
    fills_dropped: int = counter("Optional local copies skipped because the queue was full or an error occurred")


@dataclass
class PeerServerCounts:
    """Metrics of sending cached objects to other workers."""

    streams: int = gauge("Objects being sent to peers")
    piece_bytes: int = gauge("Bytes copied for peers and waiting to be sent")
    served: int = counter("Peer requests served completely")
    served_bytes: int = counter("Bytes sent to peers")
    aborted: int = counter("Peer requests that ended early because the peer disconnected or timed out")
    refused: int = counter("Peer requests refused because max_peer_streams was reached")
    missing: int = counter("Peer requests for objects that were not cached here")


@dataclass
class ReplicaCounts:
    """Metrics of reporting the SSD tier's contents to the catalog."""

    sent: int = counter("Replica updates recorded by the catalog")
    waiting: int = gauge("Replica updates waiting to be sent")
    unknown: int = counter("Replica updates ignored because their chunk is not in the catalog")
    dropped: int = counter("Replica updates dropped because the queue was full or the catalog refused them")


@dataclass
class UsageCounts:
    """Metrics of reporting restored chunks to the catalog."""

    sent: int = counter("Chunk uses reported to the catalog")
    dropped: int = counter("Chunk uses not reported because the queue was full")


@dataclass(frozen=True)
class StorageCounts:
    """All of the above. Each field name is a metric prefix, as in `segue_worker_restore_active`."""

    restore: RestoreCounts = field(default_factory=RestoreCounts)
    checkpoint: CheckpointCounts = field(default_factory=CheckpointCounts)
    local_cache: LocalCacheCounts = field(default_factory=LocalCacheCounts)
    peer_server: PeerServerCounts = field(default_factory=PeerServerCounts)
    replicas: ReplicaCounts = field(default_factory=ReplicaCounts)
    chunk_uses: UsageCounts = field(default_factory=UsageCounts)
