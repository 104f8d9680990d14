"""Make writes survive a power loss."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def sync_to_disk(path: Path) -> None:
    """Wait until a file's contents, or a folder's entries, are on the disk. A path that no longer exists is ignored."""
    with suppress(FileNotFoundError):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
