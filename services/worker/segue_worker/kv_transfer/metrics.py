"""Prometheus metrics of KV cache transfer. The tiers declare their own in `segue_worker.kv_transfer.tiers.metrics`."""

from __future__ import annotations

from dataclasses import dataclass, field

from segue.counters import counter, counter_by, gauge
from segue_worker.kv_transfer.base import Outcome, RestoreEnd
from segue_worker.kv_transfer.tiers.base import TierKind

_RESTORE_OUTCOMES = (
    "skipped",  # Not started, because prefill was predicted to be faster.
    "too_slow",  # Started, but given up for prefill.
    "failed",  # Ended by an unexpected exception.
    *(end.name.lower() for end in RestoreEnd),
)
_RETRY_CAUSES = (
    "reuse",  # A dropped chunk has appeared in a new request's prompt.
    "restore",  # A restore has found a chunk in a cache, but S3 lacks it.
    "backfill",  # A chunk is missing from a stored prefix, so the prefix is saved again.
    "drain",  # The worker is about to leave, and saves what it has dropped or deferred.
)
_DURABLE_OUTCOMES = [outcome.name.lower() for outcome in Outcome if outcome.durable]
_DROP_REASONS = [
    outcome.name.lower() for outcome in Outcome if not outcome.durable and outcome is not Outcome.LOCAL_ONLY
]


@dataclass
class RestoreCounts:
    """Metrics of loading stored KV cache into the engine. A hedged read asks a second source while one is slow."""

    attempts: dict[str, int] = counter_by("outcome", _RESTORE_OUTCOMES, "Restore attempts that have ended")
    bytes: dict[str, int] = counter_by("tier", [kind.value for kind in TierKind], "Bytes restored to the device")
    fetch_bytes: int = gauge("Bytes being fetched or waiting to be copied to the device")
    waiting: int = gauge("Restores waiting for other restores or for host memory")
    corrupt: int = counter("Copies of objects that failed verification")
    hedged: int = counter("Hedged reads started because an earlier source was slow")
    hedging: int = gauge("Reads in progress beyond one per object")


@dataclass
class CheckpointCounts:
    """Metrics of saving KV cache. Every enqueued chunk ends up in `durable`, `local_only` or `dropped`."""

    enqueued: int = counter("Chunks enqueued for checkpointing, including retries")
    pending: int = gauge("Distinct chunks in the checkpoint queue")
    durable: dict[str, int] = counter_by("outcome", _DURABLE_OUTCOMES, "Chunks that are in the object store")
    local_only: int = counter("Chunks that the settings keep out of the object store")
    dropped: dict[str, int] = counter_by("reason", _DROP_REASONS, "Chunks that were not saved")
    retries: dict[str, int] = counter_by("cause", _RETRY_CAUSES, "Chunks enqueued again")
    errors: dict[str, int] = counter_by("target", ("store", "catalog"), "Calls that failed and will be repeated")
    captured_bytes: int = counter("Bytes of KV cache copied from the device")
    uploading: int = gauge("Chunks being uploaded")


@dataclass
class LocalCacheCounts:
    """Metrics of writing to the SSD tier."""

    ssd_writes_dropped: int = counter("Objects that were not written to the SSD because it was behind, full or failing")


@dataclass
class PeerServerCounts:
    """Metrics of sending cached objects to other workers."""

    streams: int = gauge("Objects being sent to peers")
    served_bytes: int = counter("Bytes sent to peers")


@dataclass(frozen=True)
class StorageCounts:
    """All of the above. Each field name is a metric prefix, as in `segue_worker_restore_waiting`."""

    restore: RestoreCounts = field(default_factory=RestoreCounts)
    checkpoint: CheckpointCounts = field(default_factory=CheckpointCounts)
    local_cache: LocalCacheCounts = field(default_factory=LocalCacheCounts)
    peer_server: PeerServerCounts = field(default_factory=PeerServerCounts)
