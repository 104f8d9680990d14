"""The chunk directory is deleted, emptied or failing while in use."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from segue.continuation.errors import ContentMismatchError
from segue.continuation.keys import ObjectKey
from segue_worker.kv_transfer.tiers.errors import DirectoryError, DirectoryInUseError, MissingObjectError
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.memory import read
from tests.services.worker.kv_transfer.tiers.support.samples import sample


def put(directory: SsdTier, seed: int) -> ObjectKey:
    encoded, _ = sample(seed)
    assert directory.put(encoded.key, encoded.buffers, timeout_s=5).created
    return encoded.key


def empty(root: Path) -> None:
    shutil.rmtree(root)
    root.mkdir()


def delete_objects(root: Path) -> None:
    shutil.rmtree(root / "v1")


@pytest.mark.parametrize("wipe", [shutil.rmtree, empty, delete_objects])
@pytest.mark.parametrize("read_first", [False, True])
def test_a_wiped_directory_recovers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, wipe: Callable[[Path], None], read_first: bool
) -> None:
    removed_keys: list[ObjectKey] = []
    with closing(
        SsdTier(tmp_path, cap=1 << 30, on_changed=lambda key, present: present or removed_keys.append(key))
    ) as directory:
        old = [put(directory, seed) for seed in range(3)]
        held = ExitStack()
        held.enter_context(directory.open(old[0]))
        wipe(tmp_path)
        if read_first:
            with pytest.raises(MissingObjectError):
                read(directory, sample(1).expected)
            assert removed_keys == old
        new = {put(directory, seed=0), put(directory, seed=3)}
        held.close()  # must not remove the new file with the same key
        assert removed_keys == old and set(directory.objects()) == new
        assert len(caplog.records) == 1 and str(tmp_path) in caplog.text
        with pytest.raises(DirectoryInUseError):
            SsdTier(tmp_path, cap=1 << 30)
    with closing(SsdTier(tmp_path, cap=1 << 30)) as restarted:
        assert (restarted.volume_id, restarted.used, set(restarted.objects())) == (
            directory.volume_id,
            directory.used,
            new,
        )


def test_a_directory_taken_by_another_process_is_left_alone(tmp_path: Path) -> None:
    with closing(SsdTier(tmp_path, cap=1 << 30)) as directory:
        shutil.rmtree(tmp_path)
        with closing(SsdTier(tmp_path, cap=1 << 30)) as other:
            with pytest.raises(DirectoryError, match="another process"):
                put(directory, seed=0)
            assert (tmp_path / "node").read_text() == other.volume_id


@pytest.mark.parametrize(
    "calls",
    [
        "os.statvfs", "os.open", "os.pwritev", "os.rename", "os.unlink", "os.stat",
        "os.rename os.unlink",
    ],
)  # fmt: skip
def test_disk_errors_are_tier_errors_and_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, calls: str
) -> None:
    failing = Mock(side_effect=OSError(errno.EIO, os.strerror(errno.EIO)))
    with closing(SsdTier(tmp_path, cap=1 << 30)) as directory:
        removed = put(directory, seed=0)
        damaged = put(directory, seed=1)
        with pytest.MonkeyPatch.context() as patch:
            for call in calls.split():
                patch.setattr(call, failing)
            # Whether an operation fails depends on which system calls are broken. None may raise `OSError`.
            for seed in (2, 3):
                with suppress(DirectoryError):
                    put(directory, seed)
            with suppress(DirectoryError):
                directory.remove(removed, timeout_s=5)
            directory.reject(damaged, Mock(reason=ContentMismatchError.reason))
        assert failing.called and directory.counts.errors["failed"]
        assert len(caplog.records) == 1
        put(directory, seed=4)
        assert directory.used == sum((tmp_path / key.text).stat().st_size for key in directory.objects())
