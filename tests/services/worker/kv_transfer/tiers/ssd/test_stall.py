"""A hung disk blocks only the threads that are using it, and the tier withdraws its contents until it responds."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from segue.continuation.errors import ContentMismatchError
from segue.continuation.keys import ObjectKey
from segue_worker.kv_transfer.tiers.errors import MissingObjectError, TierError, TierTimeoutError
from segue_worker.kv_transfer.tiers.ssd import tier as ssd_module
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.support.faults import stalled
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, TIMEOUT_S, wait_until
from tests.services.worker.kv_transfer.tiers.support.memory import read
from tests.services.worker.kv_transfer.tiers.support.samples import sample

SAMPLES = [sample(seed) for seed in range(4)]
KEYS = [encoded.key for encoded, _ in SAMPLES]


def put(ssd: SsdTier, index: int) -> None:
    ssd.put(KEYS[index], SAMPLES[index].encoded.buffers, timeout_s=TIMEOUT_S)


def find(ssd: SsdTier, key: ObjectKey) -> tuple[ObjectKey, ...]:
    return ssd.find(key.fingerprint, key.owner, key.hash, key.group)


OPERATIONS = {
    "write": lambda ssd: put(ssd, 2),
    "read": lambda ssd: read(ssd, SAMPLES[0].expected),
    "remove": lambda ssd: ssd.remove(KEYS[0], timeout_s=TIMEOUT_S),
    "reject": lambda ssd: ssd.reject(KEYS[0], ContentMismatchError("damaged")),
}


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("operation", "call"),
    [
        *(("write", call) for call in ("fstat", "statvfs", "unlink", "open", "pwritev", "close", "mkdir", "rename")),
        *(("read", call) for call in ("open", "preadv", "close")),
        ("remove", "rmdir"),
        ("reject", "rename"),
    ],
)
def test_any_hung_call_stalls_the_tier_until_it_returns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, operation: str, call: str
) -> None:
    reported: dict[ObjectKey, bool] = {}
    ssd = SsdTier(tmp_path, cap=2 * SAMPLES[0].encoded.size, on_changed=reported.__setitem__, stall_s=NEVER_S)
    with closing(ssd), ThreadPoolExecutor(1, thread_name_prefix="stuck") as executor:
        put(ssd, 0)
        put(ssd, 1)
        with stalled(os, call, lambda *_: threading.current_thread().name.startswith("stuck")) as hung:
            stuck = executor.submit(OPERATIONS[operation], ssd)
            assert hung.wait(TIMEOUT_S) and find(ssd, KEYS[1])
            for _ in range(20):  # More ticks than a call may take.
                ssd._watch.tick(ssd._on_stall_changed)
            assert not find(ssd, KEYS[1]) and not any(reported.values())
            assert ssd.counts.errors["stalled"] == len(caplog.records) == 1
            assert ssd.occupancy().stalled == 1
            for refused in (
                lambda: put(ssd, 3),
                lambda: read(ssd, SAMPLES[1].expected),
                lambda: ssd.remove(KEYS[1], timeout_s=0),
            ):
                with pytest.raises(TierTimeoutError, match="does not respond"):
                    refused()
        with suppress(TierError):  # Some of the operations notice the stall when their call returns, and some finish.
            stuck.result(TIMEOUT_S)
        assert not any(reported.values())
        ssd._watch.tick(ssd._on_stall_changed)
        assert {key for key in reported if reported[key]} == set(ssd.objects()) >= {KEYS[1]}
        read(ssd, SAMPLES[1].expected)
        put(ssd, 3)


def test_a_file_that_is_being_deleted_is_not_written_again_meanwhile(tmp_path: Path) -> None:
    with closing(SsdTier(tmp_path, cap=1 << 30, stall_s=NEVER_S)) as ssd, ThreadPoolExecutor(1) as executor:
        put(ssd, 0)
        with stalled(os, "unlink") as hung:
            executor.submit(OPERATIONS["remove"], ssd)
            assert hung.wait(TIMEOUT_S)
            with pytest.raises(MissingObjectError):
                read(ssd, SAMPLES[0].expected)
            with pytest.raises(TierTimeoutError):
                ssd.put(KEYS[0], SAMPLES[0].encoded.buffers, timeout_s=0)
            with pytest.raises(TierTimeoutError):
                ssd.remove(KEYS[0], timeout_s=0)
        put(ssd, 0)
        read(ssd, SAMPLES[0].expected)


def test_the_stall_is_noticed_by_itself_and_closing_does_not_wait(tmp_path: Path) -> None:
    ssd = SsdTier(tmp_path, cap=1 << 30, stall_s=0.01)
    with ThreadPoolExecutor(1) as executor, stalled(os, "close") as hung:
        executor.submit(put, ssd, 0)
        wait_until(lambda: hung.is_set() and ssd.stalled)
        ssd.close()


@pytest.mark.parametrize("call", ["mkdir", "open", "scandir"])
def test_a_disk_that_hangs_at_startup_is_given_up_and_unlocked_once_it_responds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    with closing(SsdTier(tmp_path, cap=1 << 30, stall_s=NEVER_S)) as ssd:
        put(ssd, 0)
    reported: dict[ObjectKey, bool] = {}
    with monkeypatch.context() as patches, stalled(os, call, lambda path, *_: str(tmp_path) in str(path)) as hung:
        patches.setattr(ssd_module, "START_STALL_S", 0.01)
        with pytest.raises(TierTimeoutError, match="does not respond"):
            SsdTier(tmp_path, cap=1 << 30, on_changed=reported.__setitem__)
        assert hung.wait(TIMEOUT_S)
    wait_until(lambda: not any(thread.name.startswith("ssd-open") for thread in threading.enumerate()))
    with closing(SsdTier(tmp_path, cap=1 << 30)) as ssd:
        assert ssd.objects() == (KEYS[0],) and not reported


def test_a_disk_that_hangs_while_it_shrinks_to_a_lower_cap_starts_as_stalled(tmp_path: Path) -> None:
    with closing(SsdTier(tmp_path, cap=1 << 30, stall_s=NEVER_S)) as ssd:
        put(ssd, 0)
    with stalled(os, "unlink") as hung, closing(SsdTier(tmp_path, cap=1, stall_s=0.01)) as ssd:
        wait_until(lambda: hung.is_set() and ssd.stalled)
