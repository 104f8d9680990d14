"""Measure a catalog process's lookup latency, publish rate and memory against local etcd and MinIO.

Pass `--records 1000000` to measure them with a large cache behind the catalog.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import grpc

from benchmarks.support.cpu import cpu_seconds
from benchmarks.support.report import spread, write_report
from segue.contracts.v1 import catalog_pb2_grpc, chunks_pb2
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Put
from segue_catalog.facts.schema import encode_proto
from segue_catalog.parallel import batched, gather
from segue_cli.embedded.children import Supervisor
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.services.catalog.support.factories import FULL, TOKENS, Tenant, hex_id, make_tokens
from tests.services.catalog.support.server import RunningCatalog, catalog_settings, running_catalog
from tests.support.processes import resident_bytes

LOOKUP_CHUNKS = 128
LOOKUPS_PER_ROUND = 10
WORKERS = 8
CHUNKS_PER_WORKER = 48
CHUNKS_PER_CALL = (1, 16)
"""A worker sends the chunks that are ready, up to 16, so its calls grow when the catalog falls behind."""


async def fill(setup: RunningCatalog, fingerprint: str, records: int) -> None:
    """Write unrelated chunk records of a realistic size."""
    template = encode_proto(Tenant(fingerprint).chain(TOKENS)[0])
    for batch in batched(range(records), MAX_OPERATIONS):
        await setup.etcd.transact(success=[Put(setup.keys.chunk(fingerprint, hex_id()), template) for _ in batch])


async def lookup_ms(setup: RunningCatalog, stub: Any, fingerprint: str) -> float:
    """Time the first lookup of a new chain."""
    tenant, tokens = Tenant(fingerprint), make_tokens(range(LOOKUP_CHUNKS))
    chunks = tenant.chain(tokens)
    await setup.write_records(tenant, chunks)
    request = tenant.lookup(tokens)
    started = time.perf_counter()
    response = await stub.Lookup(request)
    elapsed_s = time.perf_counter() - started
    assert len(response.entries) == LOOKUP_CHUNKS
    return elapsed_s * 1e3


async def publish_round(
    setup: RunningCatalog, stub: Any, fingerprint: str, chunks_per_call: int, pids: Mapping[str, int | None]
) -> dict[str, float]:
    """Time workers that each look up and publish a long prompt's chunks. Each has one object, already uploaded."""
    tenant = Tenant(fingerprint, bucket=setup.settings.s3_bucket)
    prompts = [make_tokens([token] * CHUNKS_PER_WORKER) for token in range(WORKERS)]
    chains = [tenant.chain(tokens, groups=[FULL]) for tokens in prompts]
    await setup.upload(tenant, [chunk for chain in chains for chunk in chain])

    def requests(tokens: Sequence[int], batch: Sequence[chunks_pb2.Chunk]) -> tuple[object, object]:
        lookup = chunks_pb2.LookupRequest(
            fingerprint=fingerprint, after=batch[0].parent, start=batch[0].start, verify_objects=True
        )
        lookup.tokens.extend(tokens[batch[0].start : batch[-1].end])
        return lookup, chunks_pb2.PublishRequest(fingerprint=fingerprint, chunks=batch)

    async def checkpoint(calls: Sequence[tuple[object, object]]) -> None:
        for lookup, publish in calls:
            await stub.Lookup(lookup)
            assert all(chunk.created for chunk in (await stub.Publish(publish)).chunks)

    calls = [
        [requests(tokens, batch) for batch in batched(chain, chunks_per_call)]
        for tokens, chain in zip(prompts, chains, strict=True)
    ]
    count = WORKERS * CHUNKS_PER_WORKER
    before, started = {name: cpu_seconds(pid) for name, pid in pids.items()}, time.perf_counter()
    await gather(map(checkpoint, calls))
    return {"published_chunks_per_s": count / (time.perf_counter() - started)} | {
        f"{name}_cpu_ms_per_chunk": (cpu_seconds(pid) - before[name]) * 1e3 / count for name, pid in pids.items()
    }


async def measure(folder: Path, records: int, rounds: int) -> dict[str, object]:
    etcd, s3 = EtcdServer.in_dir(folder / "etcd"), MinioServer.in_dir(folder / "s3")
    address = ServiceAddress.allocate()
    async with Supervisor() as supervisor:
        etcd_process, s3_process = await gather(supervisor.start(server.spec()) for server in (etcd, s3))
        settings = {"etcd_endpoint": etcd.endpoint, **s3.service_settings}
        process = await supervisor.start(service_spec("catalog", address, settings))
        # A second catalog inside this process prepares the data. Only the child process is measured.
        async with (
            running_catalog(catalog_settings(etcd.endpoint, s3, "segue/", lease_ttl_s=3_600)) as setup,
            grpc.aio.insecure_channel(address.target) as channel,
        ):
            stub = catalog_pb2_grpc.CatalogStub(channel)
            fingerprint = (await setup.register_tenant()).fingerprint
            await fill(setup, fingerprint, records)
            pids = {"catalog": process.pid, "etcd": etcd_process.pid, "minio": s3_process.pid}
            latencies: list[float] = []
            publishes: dict[int, list[dict[str, float]]] = {size: [] for size in CHUNKS_PER_CALL}
            for _ in range(rounds):
                latencies += [await lookup_ms(setup, stub, fingerprint) for _ in range(LOOKUPS_PER_ROUND)]
                for size, samples in publishes.items():
                    samples.append(await publish_round(setup, stub, fingerprint, size, pids))
        return {
            "background_records": records,
            f"lookup_{LOOKUP_CHUNKS}_chunks_ms": spread(latencies),
            **{
                f"{size}_per_call": {name: spread(sample[name] for sample in samples) for name in samples[0]}
                for size, samples in publishes.items()
            },
            "catalog_memory_mib": resident_bytes(process.pid) >> 20,
            "etcd_database_mib": (etcd.data_dir / "member/snap/db").stat().st_size >> 20,
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=20_000, help="Unrelated chunk records to write first.")
    parser.add_argument("--rounds", type=int, default=5, help="Alternating rounds of lookups and publishing.")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="segue-bench-") as folder:
        write_report("catalog", asyncio.run(measure(Path(folder), arguments.records, arguments.rounds)))


if __name__ == "__main__":
    main()
