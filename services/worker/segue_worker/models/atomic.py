"""Create a file or a folder so that it either is complete or does not exist, also among several processes.

Downloads from a bucket and the test model are written this way, because workers on one machine share `cache_dir`.
"""

from __future__ import annotations

import fcntl
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from segue.disk import sync_to_disk
from segue.models.errors import ModelFilesError
from segue_worker.models.repository import Progress

_LOCK_TIMEOUT_S = 1800.0
_LOCK_POLL_S = 0.2


def build_once(final: Path, build: Callable[[Path], None], progress: Progress = lambda _stage, _done: None) -> Path:
    """Return `final`. If it does not exist, `build` creates it under another name, and it is then renamed.

    A file lock makes processes that start together wait for a single build.

    Raises:
        ModelFilesError: If it cannot be written, or another process holds the lock for half an hour.
    """
    if final.exists():
        return final
    partial = partial_path(final)
    try:
        final.parent.mkdir(parents=True, exist_ok=True)
        with _locked(final, progress):
            if final.exists():  # Another process has built it while this one waited.
                return final
            _remove(partial)  # Left by a process that was killed.
            try:
                build(partial)
                # Without this, a power loss after the rename could leave the files empty.
                files = partial.iterdir() if partial.is_dir() else [partial]
                for file in files:
                    sync_to_disk(file)
                partial.rename(final)
            finally:
                _remove(partial)
    except OSError as error:
        raise ModelFilesError(
            f"{final} cannot be written ({error.strerror})", "Check the free space and permissions, or change cache_dir"
        ) from error
    return final


def partial_path(final: Path) -> Path:
    """Return the name under which `build_once` builds."""
    return final.with_name(f".{final.name}.partial")


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


@contextmanager
def _locked(final: Path, progress: Progress) -> Iterator[None]:
    """Wait for an exclusive file lock. The operating system releases it if the process dies."""
    lock = final.with_name(f".{final.name}.lock")
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    with lock.open("w") as handle:
        while True:
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError as error:
                if time.monotonic() > deadline:
                    raise ModelFilesError(
                        f"another process has been writing {final.name} for {_LOCK_TIMEOUT_S:.0f} s",
                        f"Stop that process, then start again (lock: {lock})",
                    ) from error
                progress(f"waiting for another process that writes {final.name}", 0.0)
                time.sleep(_LOCK_POLL_S)
        yield
