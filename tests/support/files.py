"""Inspect folders that another thread or process is changing."""

from __future__ import annotations

import os
from pathlib import Path


def files_under(folder: Path) -> list[Path]:
    """Return the files at any depth, sorted. Unlike `Path.rglob`, this does not fail if a folder vanishes meanwhile."""
    return sorted(Path(parent, name) for parent, _, names in os.walk(folder) for name in names)


def read_if_present(path: Path) -> bytes:
    """Return a file's content, or no bytes if it has been deleted."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
