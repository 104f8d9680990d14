"""Measure the throughput of the RAM, SSD and S3 chunk tiers, and the time to hash a long prompt.

The baseline for S3 is the plain minio client, reading the same ranges with the same number of threads. All measurements
take turns within each round. The S3 server is a local MinIO, SSD reads bypass the page cache, and no read is verified.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from minio import Minio

from benchmarks.support.report import spread, write_report
from cli.embedded.minio import MinioServer
from libs.chunks.tiers.object_store import ObjectStoreTier
from libs.chunks.tiers.ram import RamTier
from libs.chunks.tiers.ssd import SsdTier
from libs.chunks.tiers.ssd_files import drop_page_cache
from libs.continuation import chain
from libs.continuation.keys import ObjectKey
from libs.s3.settings import S3Config
from tests.support.servers import BackgroundSupervisor

CONNECTIONS = 8
RANGE_BYTES = 4 << 20
TIMEOUT_S = 120.0
KEY = ObjectKey("ab" * 32, "cd" * 16, "ef" * 32, "full-kv1-d64-float32", "01" * 32)


@contextmanager
def timed(durations: list[float]) -> Iterator[None]:
    started = time.perf_counter()
    yield
    durations.append(time.perf_counter() - started)


def read_with_minio(client: Minio, bucket: str, size: int, executor: ThreadPoolExecutor) -> None:
    buffer = memoryview(bytearray(size))

    def read_range(start: int) -> None:
        end = min(size, start + RANGE_BYTES)
        with client.get_object(bucket, KEY.text, offset=start, length=end - start) as response:
            buffer[start:end] = response.read()

    list(executor.map(read_range, range(0, size, RANGE_BYTES)))


def measure_tiers(size: int, rounds: int) -> dict[str, list[float]]:
    """Return each operation's durations in seconds, excluding one warm-up round."""
    body = os.urandom(size)
    durations: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="segue-tiers-")))
        server = MinioServer.in_dir(folder / "s3")
        stack.enter_context(BackgroundSupervisor()).start(server.spec())
        config = S3Config(server.endpoint, server.bucket, server.access_key, server.secret_key)
        s3 = stack.enter_context(closing(ObjectStoreTier(config, connections=CONNECTIONS, range_bytes=RANGE_BYTES)))
        ssd = stack.enter_context(closing(SsdTier(folder / "ssd", cap=size)))
        baseline = Minio(server.endpoint, server.access_key, server.secret_key, secure=False, region=config.region)
        executor = stack.enter_context(ThreadPoolExecutor(CONNECTIONS))
        tiers = {"ram": RamTier(size), "ssd": ssd, "s3": s3}
        for _ in range(rounds + 1):
            for name, tier in tiers.items():
                tier.remove(KEY, timeout_s=TIMEOUT_S)
                with timed(durations[f"{name}_write"]):
                    tier.put(KEY, [memoryview(body)], timeout_s=TIMEOUT_S)
                if tier is ssd:
                    drop_page_cache(folder / "ssd" / KEY.text)
                with timed(durations[f"{name}_read"]):
                    buffer = tier.get(KEY, size, timeout_s=TIMEOUT_S)
                    # Local tiers return a view, so copy it to read every byte.
                    data = buffer.data if tier is s3 else bytes(buffer.data)
                assert bytes(data) == body
                buffer.release()
            with timed(durations["plain_minio_read"]):
                read_with_minio(baseline, server.bucket, size, executor)
    return {name: values[1:] for name, values in durations.items()}


def measure_hashing(num_tokens: int, rounds: int) -> list[float]:
    """Return the seconds taken to compute a prompt's chunk hashes."""
    tokens = list(range(num_tokens))
    durations: list[float] = []
    for _ in range(rounds):
        with timed(durations):
            chain.plan("00" * 32, tokens)
    return durations


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=64, help="object size in MiB")
    parser.add_argument("--rounds", type=int, default=9)
    args = parser.parse_args()
    size = args.mib << 20
    durations = measure_tiers(size, args.rounds)
    results = {
        "object_mib": args.mib,
        "mb_per_s": {name: spread(size / 1e6 / seconds for seconds in values) for name, values in durations.items()},
        "hash_32k_tokens_ms": spread(seconds * 1e3 for seconds in measure_hashing(32_768, args.rounds)),
    }
    write_report("chunk_tiers", results)


if __name__ == "__main__":
    main()
