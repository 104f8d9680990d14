"""Measure a worker's restores and checkpoints with the 32 MiB chunks of an 8B model, each beside a plain baseline.

Three workers with default budgets share one native KV cache of random bytes, a catalog and a local MinIO. One has a RAM
tier, one an SSD tier and one neither. A restore is timed from the offer to the end of the request, with verification on
and no model to run. All measurements take turns within each round, after one round of warm-up. The run fails if a
transfer's peak resident memory exceeds its budget.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import json
import math
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch
import urllib3
from blake3 import blake3
from minio import Minio

from benchmarks.support.modelless_engine import ModellessEngine
from benchmarks.support.report import spread, write_report
from segue.chunks.tiers.object_store import MAX_RANGES
from segue.chunks.tiers.ssd_files import drop_page_cache
from segue.continuation.chunking import CHUNK_TOKENS
from segue.continuation.keys import ObjectKey, parse_key
from segue.continuation.layout import LayerSpec, Layout
from segue.controller.protocol import Tier
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from segue_worker.engines.native.attention.kv_cache import KVCache
from segue_worker.engines.native.malloc import limit_arenas
from segue_worker.kv_transfer.settings import CACHE_THREADS
from segue_worker.kv_transfer.storage import storage_settings
from segue_worker.settings import WorkerSettings
from tests.services.worker.exactness.model_worker import DEFAULT_SETTINGS, TIMEOUT_S, ModelWorker, Turn, serve
from tests.services.worker.processes import catalog_process
from tests.support.paths import REPO_ROOT
from tests.support.servers import BackgroundSupervisor

LAYOUT = Layout.from_layers([LayerSpec(index, None, 8, 128, "bfloat16") for index in range(32)])
CHUNK_BYTES = CHUNK_TOKENS * LAYOUT.bytes_per_token
LMCACHE = REPO_ROOT / ".venv-lmcache/bin/lmcache"
MIB = 1 << 20
PART_BYTES = 16 * MIB
# The budgets cover chunks, but not thread stacks, sockets and Python objects.
UNBUDGETED_BYTES = CHUNK_BYTES // 2

ROWS = (
    ("ram_to_pages", "plain_copy"),
    ("cold_ssd_to_pages", "cold_plain_read_and_hash"),
    ("cached_ssd_to_pages", "cached_plain_read_and_hash"),
    ("s3_to_pages", "bare_get"),
    ("s3_tier_get", "bare_get"),
    ("pages_to_s3", "bare_put"),
    ("pages_to_ram", "plain_copy_and_hash"),
    ("ssd_store", "plain_write_and_sync"),
    ("ssd_store", "lmcache_store"),
    ("cached_ssd_to_pages", "lmcache_load"),
    ("verified_ssd_to_pages", "lmcache_load"),
)


class Samples:
    """For each measurement and round: the time taken, this process's CPU time, and its growth in resident memory."""

    def __init__(self) -> None:
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.cpu_seconds: dict[str, list[float]] = defaultdict(list)
        self.peak_bytes: dict[str, list[int]] = defaultdict(list)

    @contextmanager
    def timed(self, name: str) -> Iterator[None]:
        Path("/proc/self/clear_refs").write_text("5")  # This resets the peak to the current size.
        resident, cpu_started, started = peak_resident_bytes(), time.process_time(), time.perf_counter()
        yield
        self.seconds[name].append(time.perf_counter() - started)
        self.cpu_seconds[name].append(time.process_time() - cpu_started)
        self.peak_bytes[name].append(peak_resident_bytes() - resident)

    async def run(self, name: str, threads: int, work: Callable[[Any], object], items: Iterable[object]) -> None:
        """Time `work` on all items. The event loop stays free, because the workers' heartbeats run on it."""
        with ThreadPoolExecutor(threads) as executor, self.timed(name):
            await asyncio.gather(*(asyncio.wrap_future(executor.submit(work, item)) for item in items))


def peak_resident_bytes() -> int:
    return int(re.findall(r"VmHWM:\s*(\d+) kB", Path("/proc/self/status").read_text())[0]) << 10


def read_and_hash(path: Path) -> None:
    hasher, buffer = blake3(), memoryview(bytearray(MIB))
    with path.open("rb", buffering=0) as file:
        while count := file.readinto(buffer):
            hasher.update(buffer[:count])


class Rig:
    """The workers, named after the tier that they restore from, and the data of the baselines."""

    def __init__(self, workers: dict[Tier, ModelWorker], minio: MinioServer, scratch: Path, chunks: int) -> None:
        self.samples = Samples()
        self.workers = workers
        self.settings = workers[Tier.OBJECT].settings
        self.scratch = scratch
        self.chunks = range(chunks)
        self.prompt = [1] * (chunks * CHUNK_TOKENS + 1)
        self.bodies = [np.random.default_rng(index).bytes(CHUNK_BYTES) for index in self.chunks]
        self.copies = np.ones((chunks, CHUNK_BYTES), np.uint8)
        self.bucket = minio.bucket
        http = urllib3.PoolManager(maxsize=MAX_RANGES * self.settings.fetch_concurrency)
        self.client = Minio(
            minio.endpoint, minio.access_key, minio.secret_key, secure=False, region="us-east-1", http_client=http
        )

    async def run_round(self, lmcache: Path | None) -> None:
        """Checkpoint the prompt for a new tenant, restore it from each tier, and delete it."""
        turn = await self.measure_s3_writes()
        await self.measure_ram(turn)
        await self.measure_s3_reads(turn)
        await self.measure_ssd(turn)
        if lmcache:
            await asyncio.to_thread(self.measure_lmcache, lmcache)
        for worker in self.workers.values():
            for tier in worker.storage.tiers.local.tiers:
                for key in tier.objects():
                    tier.remove(key, timeout_s=TIMEOUT_S)
        for stored in self.client.list_objects(self.bucket, recursive=True):
            self.client.remove_object(self.bucket, stored.object_name)

    async def checkpoint(self, name: str, tier: Tier, **fields: object) -> Turn:
        worker = self.workers[tier]
        with self.samples.timed(name):
            turn = await worker.submit(self.prompt, 1, **fields)
            assert await worker.storage.checkpointer.drain(TIMEOUT_S) == 0
        return turn

    async def restore(self, name: str, tier: Tier, stored: Turn) -> None:
        worker = self.workers[tier]
        chain, counts = await worker.lookup(stored), worker.storage.counts.restore
        bytes_before = counts.bytes[tier.name.lower()]
        with self.samples.timed(name):
            await worker.submit(self.prompt, 1, chain, tenant_salt=stored.request.tenant_salt)
        restored = counts.bytes[tier.name.lower()] - bytes_before
        assert restored // CHUNK_BYTES == len(self.chunks), f"{name} read {restored} bytes from its tier"
        await worker.evict_all()

    async def measure_s3_writes(self) -> Turn:
        def put(index: int) -> None:
            body = io.BytesIO(self.bodies[index])
            self.client.put_object(self.bucket, f"bare/{index}", body, CHUNK_BYTES, part_size=PART_BYTES)

        turn = await self.checkpoint("pages_to_s3", Tier.OBJECT)
        await self.workers[Tier.OBJECT].evict_all()
        await self.samples.run("bare_put", self.settings.upload_concurrency, put, self.chunks)
        return turn

    async def measure_s3_reads(self, turn: Turn) -> None:
        def get(request: tuple[int, int]) -> None:
            index, offset = request
            with self.client.get_object(self.bucket, f"bare/{index}", offset, range_bytes) as response:
                response.read()

        def tier_get(key: ObjectKey) -> None:
            worker.storage.tiers.store.get(key, sizes[key], timeout_s=TIMEOUT_S).release()

        worker, threads = self.workers[Tier.OBJECT], self.settings.fetch_concurrency
        sizes = {parse_key(item.key): item.size for entry in await worker.lookup(turn) for item in entry.chunk.receipts}
        await self.restore("s3_to_pages", Tier.OBJECT, turn)
        # The bare client makes the same requests, with as many in flight, and discards the bytes.
        range_bytes = math.ceil(CHUNK_BYTES / MAX_RANGES)
        ranges = product(self.chunks, range(0, CHUNK_BYTES, range_bytes))
        await self.samples.run("bare_get", MAX_RANGES * threads, get, ranges)
        await self.samples.run("s3_tier_get", threads, tier_get, sizes)

    async def measure_ram(self, turn: Turn) -> None:
        def copy(index: int) -> None:
            self.copies[index] = np.frombuffer(self.bodies[index], np.uint8)

        def copy_and_hash(index: int) -> None:
            copy(index)
            blake3(self.copies[index].data)

        # The chunks are already in S3, so this checkpoint only fills the RAM tier.
        await self.checkpoint("pages_to_ram", Tier.RAM, tenant_salt=turn.request.tenant_salt)
        await self.workers[Tier.RAM].evict_all()
        await self.samples.run("plain_copy_and_hash", 1, copy_and_hash, self.chunks)
        await self.restore("ram_to_pages", Tier.RAM, turn)
        await self.samples.run("plain_copy", 1, copy, self.chunks)

    async def measure_ssd(self, turn: Turn) -> None:
        def write_and_sync(index: int) -> None:
            with plain_files[index].open("wb") as file:
                file.write(self.bodies[index])
                os.fsync(file.fileno())

        ram, cache = self.workers[Tier.RAM].storage.tiers.local.ram, self.workers[Tier.SSD].storage.tiers.local
        plain_files = [self.scratch / f"plain-{index}" for index in self.chunks]
        await self.samples.run("ssd_store", CACHE_THREADS, lambda key: cache.store(key, ram.peek(key)), ram.objects())
        await self.samples.run("plain_write_and_sync", CACHE_THREADS, write_and_sync, self.chunks)
        chunk_files = list(self.workers[Tier.SSD].settings.chunk_dir.rglob("*.safetensors"))
        for path in (*chunk_files, *plain_files):
            drop_page_cache(path)
        for state in ("cold", "cached"):
            for path in chunk_files:
                path.touch()  # The tier hashes a file again only if it has changed.
            await self.restore(f"{state}_ssd_to_pages", Tier.SSD, turn)
            threads = self.settings.fetch_concurrency
            await self.samples.run(f"{state}_plain_read_and_hash", threads, read_and_hash, plain_files)
        await self.restore("verified_ssd_to_pages", Tier.SSD, turn)
        for path in plain_files:
            path.unlink()

    def measure_lmcache(self, program: Path) -> None:
        """Store and load as many bytes with LMCache's native file adapter, after its own round of warm-up."""
        folder, report = self.scratch / "lmcache", self.scratch / "lmcache.json"
        adapter = json.dumps({"type": "fs_native", "base_path": str(folder)})
        command = [program, "bench", "l2", "--l2-adapter", adapter, "--format=json", f"--output={report}"]
        command += [f"--num-keys={len(self.chunks)}", f"--data-size-kb={CHUNK_BYTES >> 10}"]
        finished = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"DO_NOT_TRACK": "1"})
        if finished.returncode:
            sys.exit(f"{program} failed; pass --no-lmcache to run without it:\n{finished.stderr}")
        sections = {section.get("operation"): section for section in json.loads(report.read_text())["metrics"].values()}
        for operation in ("Store", "Load"):
            assert sections[operation]["total_success"] == len(self.chunks), sections[operation]
            self.samples.seconds[f"lmcache_{operation.lower()}"].append(sections[operation]["duration_avg_ms"] / 1e3)
        shutil.rmtree(folder)


def summarize(samples: Samples, chunks: int, rounds: int) -> dict[str, object]:
    seconds = {name: np.array(values[-rounds:]) for name, values in samples.seconds.items()}
    return {
        "mb_per_s": {name: spread(chunks * CHUNK_BYTES / 1e6 / values) for name, values in seconds.items()},
        "ratio_within_a_round": {
            f"{name} / {baseline}": spread(seconds[baseline] / seconds[name])
            for name, baseline in ROWS
            if baseline in seconds
        },
        "cpu_ms_per_chunk": {
            name: spread(value * 1e3 / chunks for value in values[-rounds:])
            for name, values in samples.cpu_seconds.items()
        },
    }


def memory_use(samples: Samples, settings: WorkerSettings) -> dict[str, dict[str, float]]:
    """Return the highest peak of any round beside its budget, for the transfers that fill no cache."""
    limits = storage_settings(settings, LAYOUT)
    budgets = {name: limits.restore.fetch_bytes for name in samples.peak_bytes if name.endswith("_to_pages")}
    budgets["pages_to_s3"] = limits.checkpoint.staging_bytes
    return {
        name: {"peak": round(max(samples.peak_bytes[name]) / MIB), "budget": round(budget / MIB)}
        for name, budget in budgets.items()
    }


def random_kv_cache(tokens: int, page_size: int) -> KVCache:
    kv = KVCache(LAYOUT, {LAYOUT.groups[0].name: tokens // page_size}, page_size, torch.device("cpu"))
    for seed, tensor in enumerate((*kv.keys.values(), *kv.values.values())):
        words = tensor.view(torch.int64).numpy()
        words[:] = np.random.PCG64(seed).random_raw(words.shape)
    return kv


async def measure(args: argparse.Namespace) -> dict[str, Any]:
    async with AsyncExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="segue-kv-")))
        supervisor = stack.enter_context(BackgroundSupervisor())
        etcd, minio = EtcdServer.in_dir(scratch / "etcd"), MinioServer.in_dir(scratch / "s3")
        for server in (etcd, minio):
            supervisor.start(server.spec())
        catalog = catalog_process(etcd.endpoint, minio.service_settings).start()
        stack.callback(catalog.stop)
        common = DEFAULT_SETTINGS | minio.service_settings | {"catalog": catalog.wait_ready().target}
        kv = random_kv_cache((args.chunks + 1) * CHUNK_TOKENS, WorkerSettings(**common).page_size)
        tiers = {Tier.RAM: {"ram_bytes": kv.bytes}, Tier.SSD: {"chunk_dir": scratch / "ssd"}, Tier.OBJECT: {}}
        workers = {
            tier: await stack.enter_async_context(
                serve(
                    ModelWorker,
                    WorkerSettings(**common | options),
                    ModellessEngine(kv),
                    stores=True,
                    measure_costs=True,
                )
            )
            for tier, options in tiers.items()
        }
        rig = Rig(workers, minio, scratch, args.chunks)
        for number in range(args.rounds + 1):
            print(f"round {number} of {args.rounds}" if number else "warm-up", file=sys.stderr)
            await rig.run_round(LMCACHE if number and args.lmcache else None)
        return summarize(rig.samples, args.chunks, args.rounds) | {"memory_mib": memory_use(rig.samples, rig.settings)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--chunks", type=int, default=12, help="chunks per transfer; more than 8 exceed the budgets")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--lmcache", action=argparse.BooleanOptionalAction, default=True, help="also run LMCache")
    args = parser.parse_args()
    if args.lmcache and not LMCACHE.exists():
        parser.error(f"{LMCACHE} is missing: run make bench NAME=kv_data_path, or pass --no-lmcache")
    limit_arenas()
    results = asyncio.run(measure(args))
    write_report("kv_data_path", vars(args) | results)
    for name, memory in results["memory_mib"].items():
        if memory["peak"] > memory["budget"] + UNBUDGETED_BYTES / MIB:
            sys.exit(f"{name} used {memory['peak']} MiB, but its budget is {memory['budget']} MiB")


if __name__ == "__main__":
    main()
