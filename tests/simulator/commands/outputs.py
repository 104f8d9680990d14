"""Typer callbacks that reject unusable output paths (`typer.BadParameter`) before a long simulation starts."""

from __future__ import annotations

import os
from pathlib import Path

import typer


def file(path: Path | None) -> Path | None:
    """Check that `path` can be written as a file, without creating it."""
    if path is None:
        return None
    try:
        if not path.exists():
            _require_writable_folder(path.parent)
        elif path.is_dir() or not os.access(path, os.W_OK):
            raise typer.BadParameter(f"{path} is a folder or read-only: name a file that can be written")
    except OSError as error:
        raise typer.BadParameter(f"{path} cannot be written: {error.strerror}") from error
    return path


def picture(path: Path | None) -> Path | None:
    """Check that `path` can be written and has the extension of a supported image format."""
    if path is not None and path.suffix.lower() not in (".png", ".svg", ".pdf"):
        raise typer.BadParameter(f"{path}: unsupported image format; use .png, .svg or .pdf")
    return file(path)


def folder(path: Path | None) -> Path | None:
    """Check that `path` is a writable folder or can be created as one."""
    if path is not None:
        _require_writable_folder(
            next((ancestor for ancestor in (path, *path.parents) if os.path.lexists(ancestor)), path)
        )
    return path


def _require_writable_folder(path: Path) -> None:
    if not (os.access(path, os.W_OK | os.X_OK) and path.is_dir()):
        raise typer.BadParameter(f"{path} is not a writable folder; create it or choose another path")
