"""The tests can search a worker's SSD while a purge or eviction deletes from it."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from tests.support.files import files_under, read_if_present


def test_a_folder_may_vanish_after_its_parent_was_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kept = tmp_path / "kept" / "object"
    purged = tmp_path / "purged" / "object"
    for path in (kept, purged):
        path.parent.mkdir()
        path.write_bytes(b"tokens")

    def scandir(folder: str) -> object:
        if Path(folder) == purged.parent:
            monkeypatch.undo()
            shutil.rmtree(folder)
        return original(folder)

    original = os.scandir
    monkeypatch.setattr(os, "scandir", scandir)
    assert files_under(tmp_path) == [kept]
    assert (read_if_present(kept), read_if_present(purged)) == (b"tokens", b"")
