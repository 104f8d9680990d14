"""Long jobs succeed at their first attempt while the object store is slow and refuses some requests."""

from __future__ import annotations

import pytest

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.etcd.transaction import DeletePrefix
from segue_cli.embedded.minio import MinioServer
from tests.services.catalog.support.factories import Tenant, hashes, make_tokens, object_keys
from tests.services.catalog.support.server import RunningCatalog, job_result
from tests.support.fault_proxy import SlowDownProxy


@pytest.mark.slow
async def test_rebuild_and_purge_succeed_with_latency_and_slow_down(
    catalog: RunningCatalog, tenant: Tenant, s3_server: MinioServer
) -> None:
    other = Tenant(tenant.fingerprint, bucket=tenant.bucket, valid_objects=True)
    purged = await catalog.checkpoint(tenant, make_tokens(range(100)))
    kept = await catalog.checkpoint(other, [1] * 512)
    await catalog.servicer.upkeep.refresh_ownership()
    await catalog.etcd.transact(success=[DeletePrefix(catalog.keys.prefix.encode())])
    async with (
        SlowDownProxy("127.0.0.1", s3_server.s3_port, share=0.05, latency_s=0.1) as proxy,
        catalog.second_instance(s3_endpoint=f"http://{proxy.address}") as slow,
    ):
        rebuilt = await job_result(slow.stub.Rebuild(maintenance_pb2.RebuildRequest(adopt=True)))
        assert rebuilt.owns_bucket and not rebuilt.unusable and proxy.slowed["GET"]
        assert set(await catalog.chunks()) == set(hashes(purged + kept))
        await catalog.assert_consistent()

        proxy.refuse_next = 2  # A purge makes too few requests to rely on chance. Its first is a batch of deletions.
        result = await job_result(slow.stub.Purge(maintenance_pb2.PurgeRequest(owner=tenant.owner)))
        assert not result.data_left and result.totals.chunks_removed == len(purged) and proxy.slowed["POST"]
    assert await catalog.objects() == object_keys(kept)
    await catalog.assert_consistent()
