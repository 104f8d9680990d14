"""Limits and timeouts of KV cache transfer, and their defaults for a machine and a model (docs/sizing.md).

At startup, `storage_settings` derives them from the operator's `WorkerSettings`, the number of cores and the size of
the model's chunks. Most fields here are thus not settings that an operator can change.

The engine allocates one block of host memory, through which all transfers pass. Its size is the sum of:

    ram_bytes             The RAM tier's cached objects.
    restore.fetch_bytes   Objects on their way from the SSD, a peer or S3 to the device.
    write_buffer_bytes    Captured objects that wait for the SSD or S3.
    running transfers     One checkpoint's objects for each capture thread, upload and hedged read.

For example, a model with chunks of 32 MiB on 8 cores gets 16 read threads, 4 capture threads and 8 uploads. Besides the
RAM tier, it needs about:

    restore.fetch_bytes   (16 read threads + 4 copies to the device) × 32 MiB = 640 MiB
    write_buffer_bytes    (4 capture threads + 1) × 32 MiB                    = 160 MiB
    running transfers     (4 capture threads + 8 uploads + 2 hedges) × 32 MiB = 448 MiB

A chunk's window has a checkpoint of its own, and can be far larger than the chunk's other, dense layer groups. The two
are therefore sized separately.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from pathlib import Path

from segue.continuation.layout import Group, Layout
from segue.s3.settings import S3Config, to_s3_config
from segue.service import machine
from segue.service.logs import get_logger
from segue_worker.engines.base import EngineInfo, EngineStats
from segue_worker.kv_transfer.tiers.local.extents import aligned
from segue_worker.kv_transfer.tiers.object_store import MAX_PUT_BYTES
from segue_worker.settings import WorkerSettings, default_host_memory_bytes

log = get_logger(__name__)

TOKEN_ID_BYTES = 4
"""Each stored object contains its token ids next to the keys and values."""

_MIN_BUFFER_BYTES = 128 << 20
_MIN_THREADS = 2
_MAX_THREADS = 16
_MIN_CHECKPOINT_THREADS = 4
"""Captures and uploads also wait for the device or the network, so even few cores keep this many of each busy."""
_READS_PER_CORE = 4
"""One read from S3 is assumed to get 0.3 GB/s, and to take about a quarter of a core."""
_BYTES_PER_THREAD_POOL = 1 << 30
"""A pool gets fewer threads if their transfers would together hold more memory than this."""
_BYTES_PER_UPLOAD = 16 << 20
"""Chunks of n times this size get n times as many concurrent uploads, but n is at most `_MAX_UPLOAD_FACTOR`."""
_MAX_UPLOAD_FACTOR = 5


@dataclass(frozen=True, slots=True)
class SsdSettings:
    """The SSD tier's directory, its capacity, and the space to leave free on its file system.

    An `ephemeral` directory may outlive the process, but is deleted when the worker is replaced.
    """

    path: Path
    cap_bytes: int
    keep_free_bytes: int
    ephemeral: bool = False


@dataclass(frozen=True, slots=True)
class RestoreSettings:
    """Limits shared by all restores of a worker.

    Attributes:
        read_threads: Threads for reading each of the SSD, peers and S3.
        concurrent_loads: Chunks of one restore that are being copied to the device at once. A vLLM rank has two copy
            threads, and the default gives each one chunk to copy and one to start next.
        fetch_bytes: Maximum bytes that are being fetched or wait to be copied to the device. The SSD, peers and S3
            each have this limit, but host memory includes the amount only once. If several of them are read at the
            same time, the RAM tier evicts objects to make up the difference.
        read_timeout_s: The fixed part of the time limit for one read, counted from when a thread starts it.
        min_read_bytes_per_s: The time limit also includes the time to read the object at this rate.
        cooldown_s: How long a source is avoided after it failed or stalled.
        max_hedges: Maximum reads beyond one per object, not counting cancelled ones.
        min_hedge_delay_ms: Minimum time before a slow read is also sent to the next source.
        slack_ms: The minimum margin for noise that is added to a restore's time limits. Once a restore exceeds them,
            the worker prefills instead.
    """

    read_threads: int = 4
    concurrent_loads: int = 4
    fetch_bytes: int = _MIN_BUFFER_BYTES
    read_timeout_s: float = 3.0
    min_read_bytes_per_s: float = 2 << 20
    cooldown_s: float = 5.0
    max_hedges: int = 2
    min_hedge_delay_ms: float = 100.0
    slack_ms: float = 300.0


@dataclass(frozen=True, slots=True)
class CheckpointSettings:
    """Limits of the checkpointer.

    Attributes:
        capture_threads: Chunks that are copied from the device and hashed concurrently.
        max_pending: Maximum chunks that wait for their capture, and maximum captured chunks that are not yet durable.
        timeout_s: A chunk that was not reused is dropped if it waits this long for its upload, or for its publication.
        upload_concurrency: Chunks uploaded concurrently.
        window_uploads: How many of these uploads may be of sparse layer groups, which take far more memory.
        upload_bytes_per_s: Maximum average upload rate, or 0 for no limit.
        upload_only_in_drain: Whether chunks stay in RAM and on the SSD until a drain.
        min_tail_prefill_ms: A sequence that is computed faster than this is not stored. A longer sequence's tail
            that is computed faster than this is uploaded only during a drain. It also limits the chunks that `linger`.
        put_timeout_s: Time limit for one attempt to upload an object. Above 16 MiB it grows in proportion.
    """

    capture_threads: int = 2
    max_pending: int = 4_096
    timeout_s: float = 60.0
    upload_concurrency: int = 4
    window_uploads: int = 4
    upload_bytes_per_s: int = 0
    upload_only_in_drain: bool = False
    min_tail_prefill_ms: float = 0.0
    put_timeout_s: float = 10.0


@dataclass(frozen=True, slots=True)
class StorageSettings:
    """The complete configuration of a worker's storage.

    Attributes:
        s3: The object store and bucket.
        ssd: The SSD tier, or None to run without one.
        worker_id: The worker's own id, so that it does not treat itself as a peer.
        node: Identifies its machine.
        zone: Its failure domain.
        peer_listen: The HOST:PORT on which it serves its peers.
        ram_bytes: Capacity of the RAM tier. With 0, restores and peers do not use it.
        standby_min_tokens: The length from which a conversation gets a standby copy, or 0 for no copies.
        write_buffer_bytes: RAM in which captured objects can wait for the SSD and S3, however low `ram_bytes` is.
        catalog_timeout_s: Time limit for one catalog call.
        startup_wait_s: Time to wait for the bucket and for access to it.
    """

    s3: S3Config
    ssd: SsdSettings | None
    worker_id: str = ""
    node: str = ""
    zone: str = ""
    peer_listen: str = "127.0.0.1:0"
    ram_bytes: int = 0
    standby_min_tokens: int = 0
    write_buffer_bytes: int = _MIN_BUFFER_BYTES
    catalog_timeout_s: float = 3.0
    startup_wait_s: float = 0.0
    restore: RestoreSettings = field(default_factory=RestoreSettings)
    checkpoint: CheckpointSettings = field(default_factory=CheckpointSettings)

    def host_memory_bytes(self, layout: Layout) -> int:
        """Return the size of the engine's host memory: the RAM tier, and space for all transfers in progress."""
        uploads = self.checkpoint.upload_concurrency
        window_uploads = min(uploads, self.checkpoint.window_uploads)

        # Any capture or hedged read may be of sparse layer groups, which can be far larger, but only some uploads may.
        large_transfers = self.checkpoint.capture_threads + window_uploads + self.restore.max_hedges
        large_bytes = large_transfers * max_checkpoint_bytes(layout)
        other_upload_bytes = (uploads - window_uploads) * _dense_bytes(layout)

        buffer_bytes = self.restore.fetch_bytes + self.write_buffer_bytes
        # Memory is handed out in multiples of 4,096 bytes, to which `aligned` rounds up.
        return aligned(self.ram_bytes + buffer_bytes + large_bytes + other_upload_bytes)


def object_bytes(group: Group, tokens: int) -> int:
    """Return the size of a layer group's object of `tokens` tokens, without its small header."""
    return group.stored_bytes(tokens) + tokens * TOKEN_ID_BYTES


def max_header_bytes(group: Group) -> int:
    """Return an upper bound on the safetensors header of a layer group's objects."""
    return 1_024 + 256 * len(group.layers)  # The metadata, and the entries of each layer's tensors.


def max_chunk_bytes(layout: Layout, skip_groups: Collection[str] = ()) -> int:
    """Return an upper bound on the host memory that the objects of a full chunk take."""
    tokens = layout.chunking.chunk_tokens
    return sum(
        aligned(object_bytes(group, tokens) + max_header_bytes(group))
        for group in layout.groups
        if group.name not in skip_groups
    )


def max_checkpoint_bytes(layout: Layout) -> int:
    """Return the most memory that one checkpoint needs: for a chunk's sparse layer groups, or for its others."""
    return max(_dense_bytes(layout), _window_bytes(layout))


def _dense_bytes(layout: Layout) -> int:
    """Return the host memory for a full chunk without its sparse layer groups."""
    return max_chunk_bytes(layout, skip_groups=layout.sparse_groups)


def _window_bytes(layout: Layout) -> int:
    """Return the host memory for the sparse layer groups of a full chunk, which is 0 if the model has none."""
    return max_chunk_bytes(layout) - _dense_bytes(layout)


def storage_settings(settings: WorkerSettings, layout: Layout, worker_id: str = "") -> StorageSettings:
    """Derive the storage configuration from the worker's settings.

    Call it once the engine has taken its memory, because the RAM tier's default size depends on what is left.
    """
    cores = machine.usable_cores()
    dense_bytes = _dense_bytes(layout)
    window_bytes = _window_bytes(layout)
    checkpoint_bytes = max_checkpoint_bytes(layout)

    restore = RestoreSettings(
        read_threads=settings.fetch_concurrency or _limit_threads(_READS_PER_CORE * cores, dense_bytes),
        slack_ms=settings.restore_slack_ms,
        min_hedge_delay_ms=settings.min_hedge_delay_ms,
    )
    # Few of a restore's chunks have sparse layer groups, so space for one chunk's is enough.
    fetch_bytes = (restore.read_threads + restore.concurrent_loads) * dense_bytes + window_bytes
    restore = replace(restore, fetch_bytes=max(_MIN_BUFFER_BYTES, fetch_bytes))

    wanted_threads = max(_MIN_CHECKPOINT_THREADS, cores // 2)
    uploads = settings.upload_concurrency or _default_uploads(wanted_threads, dense_bytes)
    checkpoint = CheckpointSettings(
        capture_threads=_limit_threads(wanted_threads, checkpoint_bytes),
        upload_concurrency=uploads,
        window_uploads=_limit_threads(uploads, checkpoint_bytes),
        upload_bytes_per_s=int(settings.upload_bytes_per_s),
        upload_only_in_drain=settings.upload == "drain",
        min_tail_prefill_ms=settings.min_tail_prefill_ms,
    )

    ssd = None
    if settings.chunk_dir is not None:
        ssd = SsdSettings(
            path=settings.chunk_dir.expanduser(),
            cap_bytes=int(settings.chunk_dir_cap),
            keep_free_bytes=int(settings.chunk_dir_free),
            ephemeral=settings.chunk_dir_ephemeral,
        )

    without_ram = StorageSettings(
        s3=to_s3_config(settings),
        ssd=ssd,
        worker_id=worker_id,
        node=machine.node_id(),
        zone=settings.zone,
        standby_min_tokens=settings.standby_min_tokens,
        peer_listen=f"{settings.listen.rpartition(':')[0]}:{settings.peer_port}",
        startup_wait_s=settings.startup_wait_s,
        write_buffer_bytes=max(_MIN_BUFFER_BYTES, checkpoint.capture_threads * checkpoint_bytes + dense_bytes),
        restore=restore,
        checkpoint=checkpoint,
    )
    if settings.ram_bytes is not None:
        return replace(without_ram, ram_bytes=int(settings.ram_bytes))

    # By default, the RAM tier gets the host memory that transfers leave over, but at least that of one whole chunk.
    spare_bytes = default_host_memory_bytes() - without_ram.host_memory_bytes(layout)
    return replace(without_ram, ram_bytes=max(spare_bytes, dense_bytes + window_bytes))


def _limit_threads(wanted: int, bytes_per_thread: int) -> int:
    """Return `wanted`, limited by the memory that the threads' transfers hold and to the range of 2 to 16."""
    return max(_MIN_THREADS, min(wanted, _MAX_THREADS, _BYTES_PER_THREAD_POOL // bytes_per_thread))


def _default_uploads(wanted_threads: int, dense_bytes: int) -> int:
    """Return the default number of concurrent uploads.

    An upload has only one connection, which is slow, so larger chunks get more uploads: with 4 threads, chunks of
    16 MiB get 4 and chunks of 48 MiB get 12. Chunks above `MAX_PUT_BYTES` get no extra uploads, because each is sent
    in parallel parts anyway.
    """
    threads = _limit_threads(wanted_threads, dense_bytes)
    if dense_bytes > MAX_PUT_BYTES:
        return threads
    factor = min(max(1, dense_bytes / _BYTES_PER_UPLOAD), _MAX_UPLOAD_FACTOR)
    return round(factor * threads)


def warn_of_small_ram_tier(ram_bytes: int, info: EngineInfo, stats: EngineStats) -> None:
    """Warn if the RAM tier holds fewer tokens than a GPU's KV cache. It then mostly duplicates what the GPU has."""
    # Compare tokens and not bytes, since a layer that all ranks replicate is stored only once. Only a full-attention
    # group, which has no window, grows with the tokens.
    group = next((group for group in info.layout.groups if group.window is None), info.layout.groups[0])
    gpu_tokens = stats.pages[group.name].total * info.page_size
    ram_tokens = ram_bytes // group.bytes_per_token
    is_gpu = info.model.variant.startswith("cuda")
    if is_gpu and 0 < ram_tokens < gpu_tokens:
        needed_gib = math.ceil(gpu_tokens * group.bytes_per_token / (1 << 30))
        log.warning(
            "the RAM tier is smaller than the GPU's KV cache, so it will serve few restores",
            ram_tokens=ram_tokens,
            gpu_tokens=gpu_tokens,
            remedy=f"set ram_bytes above {needed_gib}GiB; if it is unset, it takes half of the free memory limit",
        )
