"""Callbacks of the options that name an output: a bad path is refused (exit status 2) before a run is spent on it."""

from __future__ import annotations

import os
from pathlib import Path

import typer


def file(path: Path | None) -> Path | None:
    """A file that can be written; it is not touched yet. Raises typer.BadParameter."""
    if path is None:
        return None
    try:
        if not path.exists():
            _takes_files(path.parent)
        elif path.is_dir() or not os.access(path, os.W_OK):
            raise typer.BadParameter(f"{path} is a folder or read-only: name a file that can be written")
    except OSError as error:
        raise typer.BadParameter(f"{path} cannot be written: {error.strerror}") from error
    return path


def picture(path: Path | None) -> Path | None:
    """Likewise, and its ending names a format. Raises typer.BadParameter."""
    if path is not None and path.suffix.lower() not in (".png", ".svg", ".pdf"):
        raise typer.BadParameter(f"{path}: a picture's name ends in .png, .svg or .pdf")
    return file(path)


def folder(path: Path | None) -> Path | None:
    """A folder that takes files, or can be made. Raises typer.BadParameter."""
    if path is not None:
        _takes_files(next((one for one in (path, *path.parents) if os.path.lexists(one)), path))
    return path


def _takes_files(path: Path) -> None:
    if not (os.access(path, os.W_OK | os.X_OK) and path.is_dir()):
        raise typer.BadParameter(f"{path} is no folder that can be written to: make it, or name another")
