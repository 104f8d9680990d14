"""A fork server that runs storage jobs in child processes and kills them at a chosen call.

It reads one JSON job per line and prints the exit code. Forking saves each child the import time, and is safe
because this process starts no threads or channels. A child sends itself SIGKILL, so it flushes and closes nothing.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import sys
import traceback
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import Any

from segue.s3.client import S3Client
from segue.s3.settings import S3Config
from segue_worker.kv_transfer.catalog.client import CatalogClient
from segue_worker.kv_transfer.tiers import object_store
from segue_worker.kv_transfer.tiers.ssd import files as ssd_files
from tests.services.worker.kv_transfer.support.fake_engine import Model, random_tokens
from tests.services.worker.kv_transfer.support.harness import TIMEOUT_S, open_worker
from tests.support.polling import until

TOKENS = random_tokens(2 * 256 + 48)
OBJECTS = 6
CALLS = {
    "write": (ssd_files.DirectoryFiles, "write_temporary"),
    "rename": (ssd_files.DirectoryFiles, "rename_into_place"),
    "put": (S3Client, "put"),
    "get": (object_store.ObjectStoreTier, "read_into"),
    "publish": (CatalogClient, "publish"),
}


def install_crash(call: str, when: str, occurrence: int) -> None:
    """Kill this process "before" or "after" the given occurrence of a call, counted from 1."""
    owner, name = CALLS[call]
    original = getattr(owner, name)
    occurrences = itertools.count(1)

    @contextmanager
    def crash_point() -> Iterator[None]:
        is_due = next(occurrences) == occurrence
        if not (is_due and when == "before"):
            yield
        if is_due:
            os.kill(os.getpid(), signal.SIGKILL)

    async def async_wrapper(*args, **kwargs):
        with crash_point():
            return await original(*args, **kwargs)

    setattr(owner, name, async_wrapper if asyncio.iscoroutinefunction(original) else crash_point()(original))


async def run_job(job: dict[str, Any]) -> None:
    if job["crash"]:
        install_crash(*job["crash"])
    model = Model(fingerprint=job["fingerprint"], salt=job["salt"])
    async with aclosing(await open_worker(model, Path(job["folder"]), S3Config(**job["s3"]), job["catalog"])) as worker:
        if job["operation"] == "checkpoint":
            await worker.save(TOKENS)
        else:
            entries = await worker.lookup(TOKENS)
            # A restore skips the objects before its sliding window, so it takes one for each boundary to read them all.
            for count in range(1, len(entries) + 1):
                await worker.run(worker.plan(entries[:count], TOKENS))
            await until(lambda: len(worker.ssd.objects()) == OBJECTS)
            if job["crash"]:
                await asyncio.sleep(TIMEOUT_S)  # Closing could cancel the call after which the crash is due.


def main() -> None:
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            try:
                asyncio.run(run_job(json.loads(line)))
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


if __name__ == "__main__":
    main()
