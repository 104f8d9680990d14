"""Hide the files of a model's folder that were not hashed from an engine's loader.

Loaders choose files by rules of their own. vLLM prefers consolidated.safetensors to the indexed shards, and without an
index it reads every safetensors file. transformers reads any file that config.json names.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path


def without_files(folder: Path, hidden: Collection[str], scratch: Path) -> Path:
    """Return a new folder in `scratch` with links to all but the `hidden` files, or `folder` if there are none."""
    if not hidden:
        return folder
    links = scratch / "model"
    links.mkdir()
    for entry in folder.absolute().iterdir():
        if entry.name not in hidden:
            (links / entry.name).symlink_to(entry)
    return links
