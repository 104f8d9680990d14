"""Time the uploads of a drain on a store that limits each connection's bandwidth, with and without multipart uploads.

The worker's real object store tier writes to a local server that discards the bytes. `default` has the worker's own
concurrency for eight cores. `parts` splits every object above 16 MiB, with as many objects at a time as the worker has
capture threads. `single` never splits, and sends 16 objects at a time, whatever memory that takes.
"""

from __future__ import annotations

import argparse
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from unittest.mock import patch

from benchmarks.support.report import spread, write_report
from segue.continuation.keys import ObjectKey
from segue.continuation.layout import LayerSpec, Layout
from segue.s3.settings import S3Config
from segue_worker.kv_transfer.settings import storage_settings
from segue_worker.kv_transfer.tiers.object_store import ObjectStoreTier
from segue_worker.settings import WorkerSettings

MIB = 1 << 20
HEADER_BYTES = 6_000
STATE_MIB = 430
WORKLOADS = {"chunks-8b": (48, 32), "chunks-70b": (20, 80), "one-state": (1, STATE_MIB), "states": (4, STATE_MIB)}
"""The number of objects and their size in MiB."""
_STATES_AT_ONCE = 2  # The worker has at most 1 GiB of states in progress.


class Sink(ThreadingHTTPServer):
    """Answers the requests of uploads, and counts those that S3 bills as writes."""

    request_queue_size = 128

    def __init__(self, bytes_per_s: float, latency_s: float) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.bytes_per_s = bytes_per_s
        self.latency_s = latency_s
        self.writes: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Sink

    def do_HEAD(self) -> None:
        self._respond(404, b"")

    def do_PUT(self) -> None:
        started = time.monotonic()
        size = int(self.headers["Content-Length"])
        block = memoryview(bytearray(MIB))
        for offset in range(0, size, MIB):
            received = offset + self.rfile.readinto(block[: size - offset])
            time.sleep(max(0.0, started + received / self.server.bytes_per_s - time.monotonic()))
        self.server.writes.append(self.path)
        self._respond(200, b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")

    do_POST = do_PUT  # noqa: N815 - the name is the base class's convention

    def _respond(self, status: int, body: bytes) -> None:
        time.sleep(self.server.latency_s)
        self.send_response(status)
        self.send_header("ETag", "1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class Policy(NamedTuple):
    """The number of concurrent uploads, and the keyword arguments of `ObjectStoreTier`."""

    concurrency: int
    options: dict[str, int]


def policies(size_mib: int) -> dict[str, Policy]:
    """Return the policies for objects of this size, by name."""
    is_recurrent_state = size_mib == STATE_MIB
    layers = range(32 if is_recurrent_state else size_mib)  # A layer adds 1 MiB to a chunk.
    layout = Layout.from_layers([LayerSpec(index, None, 8, 128, "bfloat16") for index in layers])
    with patch("segue.service.machine.usable_cores", return_value=8):
        settings = storage_settings(WorkerSettings.model_validate({}), layout).checkpoint

    default_uploads = _STATES_AT_ONCE if is_recurrent_state else settings.upload_concurrency
    split_uploads = _STATES_AT_ONCE if is_recurrent_state else settings.capture_threads
    small_parts = {"part_threads": 4 * split_uploads, "max_put_bytes": 16 * MIB, "part_bytes": 16 * MIB}
    return {
        "parts": Policy(split_uploads, small_parts),
        "single": Policy(concurrency=16, options={"max_put_bytes": 5 << 30}),
        "default": Policy(default_uploads, {"part_threads": 4 * settings.upload_concurrency}),
    }


def upload_s(sink: Sink, count: int, body: memoryview, concurrency: int, options: dict[str, int]) -> float:
    """Return the seconds that it takes to upload `count` objects."""
    config = S3Config(f"127.0.0.1:{sink.server_port}", "bucket", "access", "secret")
    keys = [
        ObjectKey("ab" * 32, "cd" * 16, f"{index:064x}", "full-kv8-d128-bfloat16", "ef" * 32) for index in range(count)
    ]
    with closing(ObjectStoreTier(config, **options)) as store, ThreadPoolExecutor(concurrency) as uploads:
        sink.writes.clear()
        started = time.monotonic()
        assert all(uploads.map(lambda key: store.put(key, [body], timeout_s=600).created, keys))
        return time.monotonic() - started


def main() -> None:
    """Measure every policy on every workload and write the report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--mb-per-s", type=float, default=50, help="Bandwidth of one connection.")
    parser.add_argument("--latency-ms", type=float, default=20)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    results: dict[str, dict[str, object]] = {}
    with Sink(args.mb_per_s * 1e6, args.latency_ms / 1e3) as sink:
        threading.Thread(target=sink.serve_forever, daemon=True).start()
        for workload in args.workloads:
            count, size_mib = WORKLOADS[workload]
            body = memoryview(bytes(size_mib * MIB + HEADER_BYTES))
            results[workload] = {
                name: {
                    "seconds": spread(upload_s(sink, count, body, *policy) for _ in range(args.rounds)),
                    "concurrency": policy.concurrency,
                    "writes_per_object": len(sink.writes) / count,
                }
                for name, policy in policies(size_mib).items()
            }
        sink.shutdown()
    write_report("drain_uploads", results)


if __name__ == "__main__":
    main()
