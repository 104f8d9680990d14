"""Limits and timeouts of KV cache transfer. `storage.storage_settings` fills in those that an operator can set."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from segue.s3.settings import S3Config

CACHE_THREADS = 2
"""Captured chunks that are written to RAM and SSD concurrently."""


@dataclass(frozen=True, slots=True)
class SsdSettings:
    """The SSD tier's directory, its capacity, and the space to leave free on its file system."""

    path: Path
    cap_bytes: int
    keep_free_bytes: int


@dataclass(frozen=True, slots=True)
class RestoreSettings:
    """Limits shared by all restores of a worker.

    Attributes:
        read_threads: Threads for reading local tiers. Remote tiers get the same number.
        fetch_bytes: Maximum bytes being fetched or waiting to be copied to the device.
        fetch_timeout_s: Time limit for one object, over all its sources. Above 32 MiB it grows with the size.
        cooldown_s: How long a source is skipped after it failed or stalled.
        max_hedges: Maximum reads beyond one per object, including cancelled reads that are still running.
        min_hedge_delay_ms: Minimum time before a slow read is also sent to the next source.
        slack_ms: How far a restore may always fall behind both its prediction and prefill without being abandoned.
    """

    read_threads: int = 4
    fetch_bytes: int = 256 << 20
    fetch_timeout_s: float = 3.0
    cooldown_s: float = 5.0
    max_hedges: int = 2
    min_hedge_delay_ms: float = 100.0
    slack_ms: float = 300.0


@dataclass(frozen=True, slots=True)
class CheckpointSettings:
    """Limits of the checkpointer.

    Attributes:
        staging_bytes: Maximum host memory for chunks between capture and upload. It must hold at least two.
        max_pending: Maximum chunks in the queue.
        timeout_s: A chunk is dropped if it waits this long for its upload, or is not durable this long after the
            upload began. Reused chunks get longer.
        upload_concurrency: Chunks uploaded concurrently.
        upload_bytes_per_s: Maximum average upload rate, or 0 for no limit.
        put_timeout_s: Time limit for one attempt to upload an object. Above 16 MiB it grows with the size.
    """

    staging_bytes: int = 256 << 20
    max_pending: int = 4_096
    timeout_s: float = 60.0
    upload_concurrency: int = 4
    upload_bytes_per_s: int = 0
    put_timeout_s: float = 10.0


@dataclass(frozen=True, slots=True)
class StorageSettings:
    """The complete configuration of a worker's storage.

    Attributes:
        s3: The object store and bucket.
        ssd: The SSD tier, or None to run without one.
        ram_bytes: Capacity of the RAM tier, or 0 to run without one.
        fill_queue_bytes: Maximum bytes of restored objects waiting to be cached in RAM and on SSD.
        startup_wait_s: How long to wait for the object store at startup.
        catalog_timeout_s: Time limit for one catalog call.
    """

    s3: S3Config
    ssd: SsdSettings | None
    ram_bytes: int = 0
    fill_queue_bytes: int = 128 << 20
    startup_wait_s: float = 30.0
    catalog_timeout_s: float = 3.0
    restore: RestoreSettings = field(default_factory=RestoreSettings)
    checkpoint: CheckpointSettings = field(default_factory=CheckpointSettings)
