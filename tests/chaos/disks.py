"""Worker disks that can fill up or vanish. A user namespace allows mounting a small tmpfs without root."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_UNSHARE = ("unshare", "--user", "--map-root-user", "--mount")
_MOUNT = ("mount", "-t", "tmpfs", "-o", "size=128m", "chaos")
_IN_NAMESPACE = "CHAOS_IN_MOUNT_NAMESPACE"


def enter_mount_namespace() -> None:
    """Restart this program in a mount namespace of its own, if the system allows that."""
    if can_mount() or not shutil.which("unshare"):
        return
    if subprocess.run([*_UNSHARE, *_MOUNT, tempfile.gettempdir()], capture_output=True).returncode == 0:
        os.execvpe("unshare", [*_UNSHARE, sys.executable, *sys.orig_argv[1:]], os.environ | {_IN_NAMESPACE: "1"})


def can_mount() -> bool:
    return _IN_NAMESPACE in os.environ


class Disk:
    """One worker's disk. `chunk_dir` is behind a symbolic link, so the worker cannot recreate a vanished disk."""

    def __init__(self, root: Path) -> None:
        self.chunk_dir = root / "link" / "chunks"
        self._volume = root / "volume"
        self._filler = root / "filler"
        self._volume.mkdir()
        self.chunk_dir.parent.symlink_to(self._volume)

    def fill(self) -> None:
        """Take all the free space."""
        assert self._filler.parent.is_mount(), "only a private file system may be filled"
        try:
            with self._filler.open("ab", buffering=0) as filler:
                while True:
                    filler.write(bytes(1 << 20))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def vanish(self) -> None:
        shutil.rmtree(self._volume.rename(self._volume.with_name("vanished")))

    def heal(self) -> None:
        """Give the space back, or replace a vanished disk with an empty one."""
        self._filler.unlink(missing_ok=True)
        self._volume.mkdir(exist_ok=True)


@contextmanager
def mounted_disk(root: Path) -> Iterator[Disk]:
    """Create a disk at `root`. Without a mount namespace it is a plain folder, which cannot be filled."""
    root.mkdir()
    if can_mount():
        subprocess.run([*_MOUNT, root], check=True)
    try:
        yield Disk(root)
    finally:
        if can_mount():
            subprocess.run(["umount", "--lazy", root], check=True)
