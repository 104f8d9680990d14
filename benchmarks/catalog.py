"""Measure a catalog process's lookup latency, publish rate and memory against local etcd and MinIO.

Pass `--records 1000000` to measure them with a large cache behind the catalog.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc

from benchmarks.support.report import spread, write_report
from segue.contracts.v1 import catalog_pb2_grpc, chunks_pb2
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Put
from segue_catalog.facts.schema import encode_proto
from segue_catalog.parallel import batched, gather
from segue_cli.embedded.children import Supervisor
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.services.catalog.support.factories import TOKENS, Tenant, hex_id, make_tokens
from tests.services.catalog.support.server import RunningCatalog, catalog_settings, running_catalog
from tests.support.processes import resident_bytes

LOOKUP_CHUNKS = 128
LOOKUPS_PER_ROUND = 10
PUBLISHERS = 4
CALLS_PER_PUBLISHER = 4
CHUNKS_PER_CALL = 8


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


async def published_chunks_per_s(setup: RunningCatalog, stub: Any, fingerprint: str) -> float:
    """Time concurrent publishers whose objects are already uploaded."""
    tenant = Tenant(fingerprint, bucket=setup.settings.s3_bucket)
    chains = [tenant.chain(make_tokens([token] * CHUNKS_PER_CALL)) for token in range(PUBLISHERS * CALLS_PER_PUBLISHER)]
    await setup.upload(tenant, [chunk for chain in chains for chunk in chain])

    async def publish(share: Sequence[list[chunks_pb2.Chunk]]) -> None:
        for chain in share:
            await stub.Publish(chunks_pb2.PublishRequest(fingerprint=fingerprint, chunks=chain))

    started = time.perf_counter()
    await gather(publish(share) for share in batched(chains, CALLS_PER_PUBLISHER))
    return len(chains) * CHUNKS_PER_CALL / (time.perf_counter() - started)


async def measure(folder: Path, records: int, rounds: int) -> dict[str, object]:
    etcd, s3 = EtcdServer.in_dir(folder / "etcd"), MinioServer.in_dir(folder / "s3")
    address = ServiceAddress.allocate()
    async with Supervisor() as supervisor:
        await gather(supervisor.start(server.spec()) for server in (etcd, s3))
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
            latencies, rates = [], []
            for _ in range(rounds):
                latencies += [await lookup_ms(setup, stub, fingerprint) for _ in range(LOOKUPS_PER_ROUND)]
                rates.append(await published_chunks_per_s(setup, stub, fingerprint))
        return {
            "background_records": records,
            f"lookup_{LOOKUP_CHUNKS}_chunks_ms": spread(latencies),
            "published_chunks_per_s": spread(rates),
            "catalog_memory_mib": resident_bytes(process.pid) >> 20,
            "etcd_database_mib": (etcd.data_dir / "member/snap/db").stat().st_size >> 20,
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=20_000, help="Unrelated chunk records to write first.")
    parser.add_argument("--rounds", type=int, default=7, help="Alternating rounds of lookups and publishing.")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="segue-bench-") as folder:
        write_report("catalog", asyncio.run(measure(Path(folder), arguments.records, arguments.rounds)))


if __name__ == "__main__":
    main()
