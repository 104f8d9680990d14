"""A worker killed at any step of a checkpoint or a restore never leaves a catalog record without intact bytes."""

import asyncio
import json
import signal
import subprocess
import sys
from contextlib import closing
from dataclasses import asdict

import pytest

from segue.continuation.keys import parse_key
from segue.continuation.objects import open_by_key
from segue.contracts.v1 import registration_pb2
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.support import crash_server
from tests.services.worker.kv_transfer.support.crash_server import OBJECTS, TOKENS
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.slow

STEPS = {
    "checkpoint": ("write", "rename", "put", "publish"),
    "restore": ("get", "write", "rename"),
}
# Calls that are made once per object are interrupted both at the start and midway.
CRASH_POINTS = [
    (operation, call, when, occurrence)
    for operation, calls in STEPS.items()
    for call in calls
    for when in ("before", "after")
    for occurrence in ((1,) if call == "publish" else (1, 4))
]


@pytest.fixture(scope="module")
def run_child():
    """Run a `crash_server` job and return the child's exit code."""
    command = [sys.executable, "-m", crash_server.__name__]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=REPO_ROOT) as server:

        async def run(**job) -> int:
            print(json.dumps(job), file=server.stdin, flush=True)
            return int(await asyncio.to_thread(server.stdout.readline))

        yield run


def verify_records(chunks, bucket, folder) -> tuple[int, int]:
    """Check the bytes behind every record and in every SSD file. Return the numbers of receipts and files."""
    with closing(SsdTier(folder, cap=1 << 30)) as ssd:
        on_ssd = ssd.objects()
    for key in on_ssd:
        open_by_key((folder / key.text).read_bytes(), key).release()
    receipts = [receipt for listed in chunks for receipt in listed.chunk.receipts]
    for receipt in receipts:
        data = bucket.read(receipt.key)
        assert len(data) == receipt.size
        open_by_key(data, parse_key(receipt.key)).release()
    return len(receipts), len(on_ssd)


@pytest.mark.matrix
@pytest.mark.parametrize(("operation", "call", "when", "occurrence"), CRASH_POINTS)
async def test_a_crash_leaves_consistent_records_and_a_restart_finishes_the_work(
    catalog, model, s3, bucket, tmp_path, start_worker, run_child, operation, call, when, occurrence
):
    folder = tmp_path / "victim"
    endpoint = registration_pb2.Endpoint(worker="victim", address="127.0.0.1:1", family="ipv4")
    await catalog.stub.Register(model.registration(endpoint))
    hashes = {token_range.hash for token_range in model.ranges(TOKENS)}
    if operation == "restore":
        origin = await start_worker("origin", ssd_bytes=0)
        await origin.save(TOKENS)

    async def run_worker(crash) -> int:
        return await run_child(
            operation=operation,
            crash=crash,
            fingerprint=model.fingerprint,
            salt=model.salt,
            catalog=catalog.target,
            folder=str(folder),
            s3=asdict(s3),
        )

    assert await run_worker(crash=(call, when, occurrence)) == -signal.SIGKILL
    verify_records((await catalog.chunks()).values(), bucket, folder)

    assert await run_worker(crash=None) == 0
    chunks = await catalog.chunks()
    assert set(chunks) == hashes
    assert verify_records(chunks.values(), bucket, folder) == (OBJECTS, OBJECTS)
