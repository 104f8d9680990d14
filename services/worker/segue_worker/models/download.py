"""Fetch a model's shards in parallel, from any repository, and hash each as soon as it has arrived."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Mapping
from concurrent.futures import FIRST_EXCEPTION, wait

from segue.continuation.fingerprint import TensorIdentity
from segue.models.errors import ModelFilesError, SourceOutageError
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.models.content import PARALLEL_SHARDS, tensor_identities
from segue_worker.models.repository import STALL_TIMEOUT_S, Progress, Repository

_GIB = 1 << 30


def check_disk_space(repository: Repository, shards: Mapping[str, int], max_bytes: int | None) -> None:
    """Check that the weights will fit on the disk, after letting the repository delete unused downloads.

    Args:
        repository: The source of the shards.
        shards: The size of each shard in bytes, by file name.
        max_bytes: A limit on all shards together that the file system does not show.

    Raises:
        ModelFilesError: If the missing shards exceed the disk's free space, or all shards exceed `max_bytes`.
    """
    folder = repository.folder
    total = sum(shards.values())
    missing = sum(size - repository.stored_bytes(name) for name, size in shards.items())
    if not missing:
        return

    repository.free_space(missing)
    already_stored = total - missing
    space = shutil.disk_usage(folder).free + already_stored
    if max_bytes is not None:
        space = max(0, min(space, max_bytes))
    if total > space:
        raise ModelFilesError(
            f"the weights of model '{repository.name}' take {total / _GIB:.1f} GiB, "
            f"but there is space for {space / _GIB:.1f} GiB in {folder}",
            "Delete earlier models from cache_dir and the hub's cache, or give the worker a larger disk; "
            "in the chart, raise disk.modelGiB and any limit on ephemeral-storage",
        )


def download(repository: Repository, shards: Mapping[str, int], progress: Progress) -> dict[str, list[TensorIdentity]]:
    """Fetch the shards that the repository's folder lacks, and return their tensors by file name.

    Raises:
        ModelError: If a shard cannot be fetched or is corrupt, or nothing arrives for `STALL_TIMEOUT_S`.
    """
    missing = [name for name in shards if not (repository.folder / name).exists()]
    if not missing:
        return {}
    stage = f"downloading {repository.name}"
    total = max(1, sum(shards[name] for name in missing))
    lock = threading.Lock()
    received = 0

    def count(size: int) -> None:
        nonlocal received
        with lock:
            percent_before = received * 100 // total
            received += size
            # Each new percent is reported. The end is reported below, once the shards are hashed too.
            if percent_before < received * 100 // total < 100:
                progress(stage, received / total)

    def fetch(name: str) -> list[TensorIdentity]:
        repository.fetch(name, count)
        return tensor_identities(repository.folder / name)  # The page cache still has it.

    progress(stage, 0.0)
    with DaemonExecutor(PARALLEL_SHARDS, "fetch-shard") as threads:
        futures = {name: threads.submit(fetch, name) for name in missing}

    # Leaving the block above does not wait for the threads. This loop does, and notices if all of them hang.
    pending = set(futures.values())
    try:
        while pending:
            before = received
            done, pending = wait(pending, STALL_TIMEOUT_S, FIRST_EXCEPTION)
            for future in done:
                future.result()  # Raises the error of a failed download.
            if not done and received == before:
                stalled = next(name for name, future in futures.items() if future in pending)
                raise SourceOutageError(
                    f"nothing of {stalled} of model '{repository.name}' has arrived for {STALL_TIMEOUT_S:.0f} s",
                    "Check the connection, and start again; complete shards are kept",
                )
    finally:
        for future in pending:
            future.cancel()
    progress(stage, 1.0)
    return {name: future.result() for name, future in futures.items()}
