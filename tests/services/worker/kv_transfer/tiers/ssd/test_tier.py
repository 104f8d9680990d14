"""The SSD tier: restarts, eviction, corrupt files, full disks and crashes."""

from __future__ import annotations

import errno
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import ClassVar
from unittest.mock import Mock

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from segue.continuation.errors import ContentMismatchError
from segue.continuation.keys import ObjectKey
from segue.continuation.objects import open_by_key
from segue_worker.kv_transfer.tiers.errors import (
    DirectoryError,
    DirectoryInUseError,
    MissingObjectError,
    SizeMismatchError,
    TierFullError,
)
from segue_worker.kv_transfer.tiers.ssd import files as ssd_files
from segue_worker.kv_transfer.tiers.ssd.direct_io import DirectFile
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.memory import read
from tests.services.worker.kv_transfer.tiers.support.samples import FINGERPRINT, OWNER, sample
from tests.support.files import files_under
from tests.support.paths import REPO_ROOT


def files(root: Path) -> list[Path]:
    return files_under(root / "v1")


def bytes_on_disk(root: Path) -> int:
    return sum(path.stat().st_size for path in files(root))


def on_removal(keys: list[ObjectKey]) -> Callable[[ObjectKey, bool], object]:
    return lambda key, present: present or keys.append(key)


def test_restart_indexes_objects_and_discards_other_files(tmp_path: Path) -> None:
    root = tmp_path / "chunks"
    first = SsdTier(root, cap=1 << 30)
    samples = [sample(seed) for seed in range(5)]
    for encoded, _ in samples:
        first.put(encoded.key, encoded.buffers, timeout_s=5)
    volume_id = first.volume_id
    used = first.used
    first.close()
    (root / "tmp" / "half").write_bytes(b"half a file")
    (root / "v1" / "stray").write_bytes(b"not an object")
    second = SsdTier(root, cap=1 << 30)
    assert (second.volume_id, second.used, len(list((root / "quarantine").iterdir()))) == (volume_id, used, 1)
    assert second.used == bytes_on_disk(root) == sum(encoded.size for encoded, _ in samples)
    assert not list((root / "tmp").iterdir())
    for _, expected in samples:
        read(second, expected)
    second.close()


def test_restart_with_a_smaller_capacity_evicts(tmp_path: Path) -> None:
    first = SsdTier(tmp_path, cap=1 << 30)
    samples = [sample(seed).encoded for seed in range(6)]
    for encoded in samples:
        first.put(encoded.key, encoded.buffers, timeout_s=5)
    first.close()
    removed_keys: list[ObjectKey] = []
    second = SsdTier(tmp_path, cap=2 * samples[0].size, on_changed=on_removal(removed_keys))
    assert second.used == bytes_on_disk(tmp_path) == 2 * samples[0].size
    assert len(removed_keys) == len(samples) - 2 and not set(removed_keys) & set(second.objects())
    second.close()


def test_one_process_per_directory(tmp_path: Path) -> None:
    first = SsdTier(tmp_path, cap=1 << 20)
    with pytest.raises(DirectoryInUseError, match="another process"):
        SsdTier(tmp_path, cap=1 << 20)
    first.close()
    SsdTier(tmp_path, cap=1 << 20).close()


def test_corrupt_file_is_set_aside_and_reported(tmp_path: Path) -> None:
    removed_keys: list[ObjectKey] = []
    directory = SsdTier(tmp_path, cap=1 << 30, on_changed=on_removal(removed_keys))
    encoded, expected = sample(1)
    directory.put(encoded.key, encoded.buffers, timeout_s=5)
    path = tmp_path / encoded.key.text
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    with pytest.raises(ContentMismatchError):
        read(directory, expected)
    assert (
        removed_keys == [encoded.key]
        and directory.counts.errors["corrupt"] == 1
        and directory.used == bytes_on_disk(tmp_path) == 0
    )
    assert [file.name.split("-")[0] for file in (tmp_path / "quarantine").iterdir()] == ["content_mismatch"]
    with pytest.raises(MissingObjectError):
        read(directory, expected)
    # A good copy may take its place.
    assert directory.put(encoded.key, encoded.buffers, timeout_s=5).created
    read(directory, expected)
    directory.close()


def test_only_the_latest_corrupt_files_are_kept(tmp_path: Path) -> None:
    directory = SsdTier(tmp_path, cap=1 << 30)
    for seed in range(20):
        encoded, expected = sample(seed)
        directory.put(encoded.key, encoded.buffers, timeout_s=5)
        (tmp_path / encoded.key.text).write_bytes(b"x")
        with pytest.raises(SizeMismatchError):
            read(directory, expected)
    assert len(list((tmp_path / "quarantine").iterdir())) == ssd_files._MAX_CORRUPT_FILES < 20
    assert directory.counts.errors["corrupt"] == 20
    directory.close()


def test_externally_deleted_file_is_dropped_from_the_index(tmp_path: Path) -> None:
    removed_keys: list[ObjectKey] = []
    directory = SsdTier(tmp_path, cap=1 << 30, on_changed=on_removal(removed_keys))
    encoded, expected = sample(1)
    directory.put(encoded.key, encoded.buffers, timeout_s=5)
    (tmp_path / encoded.key.text).unlink()
    with pytest.raises(MissingObjectError):
        read(directory, expected)
    assert directory.used == 0 and removed_keys == [encoded.key] and directory.counts.errors["missing"] == 1
    directory.close()


def test_eviction_skips_borrowed_and_reused_files(tmp_path: Path) -> None:
    samples = [sample(seed) for seed in range(4)]
    size = samples[0].encoded.size
    directory = SsdTier(tmp_path, cap=3 * size)
    for encoded, _ in samples[:3]:
        directory.put(encoded.key, encoded.buffers, timeout_s=5)
    with directory.open(samples[0].encoded.key):
        read(directory, samples[1].expected)  # This leaves only the third file unused.
        directory.put(samples[3].encoded.key, samples[3].encoded.buffers, timeout_s=5)
    assert set(directory.objects()) == {samples[0].encoded.key, samples[1].encoded.key, samples[3].encoded.key}
    directory.close()


def test_write_is_refused_when_all_files_are_borrowed(tmp_path: Path) -> None:
    samples = [sample(seed) for seed in range(3)]
    directory = SsdTier(tmp_path, cap=2 * samples[0].encoded.size)
    held = ExitStack()
    for encoded, _ in samples[:2]:
        directory.put(encoded.key, encoded.buffers, timeout_s=5)
        held.enter_context(directory.open(encoded.key))
    with pytest.raises(TierFullError, match="nothing more can be evicted"):
        directory.put(samples[2].encoded.key, samples[2].encoded.buffers, timeout_s=5)
    assert directory.counts.errors["full"] == 1 and directory.used == bytes_on_disk(tmp_path)
    held.close()
    directory.put(samples[2].encoded.key, samples[2].encoded.buffers, timeout_s=5)
    directory.close()


def test_keep_free_is_respected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    samples = [sample(seed).encoded for seed in range(4)]
    size = samples[0].size
    directory = SsdTier(tmp_path, cap=1 << 30, keep_free=1_000)
    monkeypatch.setattr(ssd_files.DirectoryFiles, "free_bytes", lambda self: 1_000 + 2 * size - bytes_on_disk(tmp_path))
    for encoded in samples:
        directory.put(encoded.key, encoded.buffers, timeout_s=5)
        assert directory.used == bytes_on_disk(tmp_path) <= 2 * size
    assert directory.occupancy().evicted_objects == 2
    directory.close()


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_a_full_disk_in_the_middle_of_a_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    samples = [sample(seed).encoded for seed in range(3)]
    directory = SsdTier(tmp_path, cap=1 << 30, full_cooldown_s=0.0)
    directory.put(samples[0].key, samples[0].buffers, timeout_s=5)
    pwritev = os.pwritev

    def full(fd: int, *_: object) -> None:
        os.truncate(fd, 100)
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "pwritev", full)
    with pytest.raises(TierFullError):
        directory.put(samples[1].key, samples[1].buffers, timeout_s=5)
    # The tier freed space and deleted the partial file.
    assert directory.counts.errors["disk_full"] == 1 and directory.occupancy().evicted_objects == 1
    assert directory.used == bytes_on_disk(tmp_path) == 0 and not list((tmp_path / "tmp").iterdir())
    monkeypatch.setattr(os, "pwritev", pwritev)
    assert directory.put(samples[1].key, samples[1].buffers, timeout_s=5).created
    directory.close()


def test_writes_are_suspended_after_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = SsdTier(tmp_path, cap=1 << 30, full_cooldown_s=60.0)
    attempts = Counter[str]()

    def full(fd: int, *_: object) -> None:
        attempts["writes"] += 1
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "pwritev", full)
    for seed in range(5):
        with pytest.raises(TierFullError):
            directory.put(sample(seed).encoded.key, sample(seed).encoded.buffers, timeout_s=5)
    # Only the first write reaches the disk. The other four are refused during the cooldown.
    assert attempts["writes"] == directory.counts.errors["disk_full"] == 1 and directory.counts.errors["full"] == 4
    directory.close()


class SsdMachine(RuleBasedStateMachine):
    """After any sequence of operations, the accounting matches the disk and borrowed bytes are intact."""

    SAMPLES: ClassVar = [sample(seed, tokens=range(seed, seed + 16 * (1 + seed % 16))) for seed in range(24)]

    @initialize(cap=st.integers(20_000, 300_000))
    def start(self, cap: int) -> None:
        self.folder = tempfile.TemporaryDirectory()
        self.root = Path(self.folder.name)
        self.directory = SsdTier(self.root, cap=cap)
        self.held: list[tuple[bytes, DirectFile, ExitStack]] = []

    @rule(index=st.integers(0, 23))
    def put(self, index: int) -> None:
        encoded, _ = self.SAMPLES[index]
        try:
            self.directory.put(encoded.key, encoded.buffers, timeout_s=5)
            assert encoded.key in self.directory.objects()
        except TierFullError:
            borrowed = sum(len(data) for data, *_ in self.held)
            # Only an oversized object, or files that cannot be evicted, can cause a refusal.
            assert encoded.size > self.directory.cap or borrowed

    @rule(index=st.integers(0, 23))
    def borrow(self, index: int) -> None:
        encoded, _ = self.SAMPLES[index]
        try:
            stack = ExitStack()
            self.held.append((encoded.to_bytes(), stack.enter_context(self.directory.open(encoded.key))[0], stack))
        except MissingObjectError:
            # A removed file stays on the disk for as long as it is borrowed.
            assert not (self.root / encoded.key.text).exists() or encoded.key not in self.directory.objects()

    @rule(index=st.integers(0, 30))
    def release(self, index: int) -> None:
        if self.held:
            data, file, stack = self.held.pop(index % len(self.held))
            with stack:
                buffer = memoryview(bytearray(len(data)))
                done = file.read(buffer)
                file.read(buffer[done:])
            intact = buffer == data
            assert intact

    @rule(index=st.integers(0, 23))
    def remove(self, index: int) -> None:
        key = self.SAMPLES[index].encoded.key
        self.directory.remove(key, timeout_s=5)
        assert key not in self.directory.objects()

    @rule(index=st.integers(0, 23))
    def reject(self, index: int) -> None:
        self.directory.reject(self.SAMPLES[index].encoded.key, ContentMismatchError("damaged"))

    @rule()
    def restart(self) -> None:
        for *_, stack in self.held:
            stack.close()
        self.held = []
        before = sorted(self.directory.objects(), key=lambda key: key.text)
        self.directory.close()
        self.directory = SsdTier(self.root, cap=self.directory.cap)
        assert sorted(self.directory.objects(), key=lambda key: key.text) == before

    @invariant()
    def accounting_is_exact(self) -> None:
        if not hasattr(self, "directory"):
            return
        sizes = {key.text: (self.root / key.text).stat().st_size for key in self.directory.objects()}
        counted = sum(sizes.values())
        borrowed_only = self.directory.used - counted
        assert self.directory.used <= self.directory.cap
        # Only removed files that are still borrowed may be counted without being indexed.
        assert borrowed_only >= 0 and (borrowed_only == 0 or self.held)
        if not self.held:
            assert self.directory.used == bytes_on_disk(self.root)
            assert {str(path.relative_to(self.root)) for path in files(self.root)} == set(sizes)

    def teardown(self) -> None:
        if hasattr(self, "directory"):
            for *_, stack in self.held:
                stack.close()
            self.directory.close()
            self.folder.cleanup()


TestSsdMachine = pytest.mark.slow(SsdMachine.TestCase)
TestSsdMachine.settings = settings(max_examples=30, stateful_step_count=40, deadline=None)


WRITER = """
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from segue_worker.kv_transfer.tiers.ssd.direct_io import DirectFile
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.memory import commit, delivers, new_ram, read
from tests.services.worker.kv_transfer.tiers.support.samples import sample
root, cap = Path(sys.argv[1]), int(sys.argv[2])
directory = SsdTier(root, cap=cap)
print("ready", flush=True)
seed = int(sys.argv[3])
while True:
    encoded, _ = sample(seed)
    directory.put(encoded.key, encoded.buffers, timeout_s=5)
    print("put", flush=True)
    seed += 1
"""


@pytest.mark.slow
def test_sigkill_leaves_only_complete_files(tmp_path: Path) -> None:
    size = sample(0).encoded.size
    cap = 40 * size
    rng = random.Random(7)
    survived = 0
    for round_ in range(8):
        with subprocess.Popen(
            [sys.executable, "-c", WRITER, str(tmp_path), str(cap), str(round_ * 1_000)],
            stdout=subprocess.PIPE,
            cwd=REPO_ROOT,
            env={**os.environ, "PYTHONPATH": str(REPO_ROOT)},
        ) as writer:
            assert writer.stdout is not None and writer.stdout.readline() == b"ready\n"
            for _ in range(rng.randint(0, 8)):
                assert writer.stdout.readline() == b"put\n"
            time.sleep(rng.uniform(0.0, 0.01))  # Vary the point at which the writer dies.
            writer.send_signal(signal.SIGKILL)
            assert writer.wait(10) == -signal.SIGKILL
        directory = SsdTier(tmp_path, cap=cap)
        assert directory.used == bytes_on_disk(tmp_path) <= cap and not list(tmp_path.glob("quarantine/*"))
        assert not list((tmp_path / "tmp").iterdir())
        for key in directory.objects():
            open_by_key((tmp_path / key.text).read_bytes(), key).release()
        survived = len(directory.objects())
        directory.close()
    assert survived > 5


def test_find_returns_every_content_id_of_a_chunk(directory: SsdTier) -> None:
    tokens = list(range(256))
    samples = [sample(seed, tokens=tokens).encoded for seed in range(3)]
    for encoded in samples:
        directory.put(encoded.key, encoded.buffers, timeout_s=5)
    key = samples[0].key
    assert set(directory.find(FINGERPRINT, OWNER, key.hash, key.group)) == {encoded.key for encoded in samples}
    assert directory.find(FINGERPRINT, "00" * 16, key.hash, key.group) == ()


def test_a_removal_that_leaves_the_file_is_reported(directory: SsdTier, monkeypatch: pytest.MonkeyPatch) -> None:
    encoded, _ = sample(1)
    directory.put(encoded.key, encoded.buffers, timeout_s=5)
    monkeypatch.setattr(os, "unlink", Mock(side_effect=OSError(errno.EROFS, "Read-only file system")))
    with pytest.raises(DirectoryError, match="cannot be deleted"):
        directory.remove(encoded.key, timeout_s=5)
