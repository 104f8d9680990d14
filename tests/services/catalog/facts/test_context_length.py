"""A model's context is the longest among its workers with a lease, or the last known if there is none."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from segue.contracts.v1 import registration_pb2
from tests.services.catalog.support.factories import make_model, registration
from tests.services.catalog.support.server import RunningCatalog

LONG = 32_768
SHORT = 4_096
VARIANT = "aa" * 32
OTHER_VARIANT = "bb" * 32

either_variant = pytest.mark.parametrize("variant", [VARIANT, OTHER_VARIANT], ids=["one variant", "two variants"])
either_exit = pytest.mark.parametrize("crash", [False, True], ids=["deregistration", "lost lease"])


class Workers:
    """The workers of the name "gemma". Each change waits until the catalog's endpoint map shows it."""

    def __init__(self, catalog: RunningCatalog) -> None:
        self._catalog = catalog
        self._leases: dict[str, registration_pb2.RegisterResponse] = {}

    async def join(self, worker: str, max_context: int, variant: str = VARIANT) -> None:
        model = make_model(variant, max_context=max_context)
        lease = await self._catalog.stub.Register(registration(worker, model, bundle="cc" * 32, tokenizer="dd" * 32))
        self._leases[worker] = lease
        await self._catalog.wait_for_workers(*self._leases, epoch=lease.epoch)

    async def leave(self, worker: str, *, crash: bool) -> None:
        lease = self._leases.pop(worker)
        if crash:
            await self._catalog.etcd.revoke_lease(lease.lease_id)
        else:
            await self._catalog.stub.Deregister(registration_pb2.DeregisterRequest(worker=worker, epoch=lease.epoch))
        await self._catalog.wait_for_workers(*self._leases)


@pytest.fixture
def workers(catalog: RunningCatalog) -> Workers:
    return Workers(catalog)


async def name_context(catalog: RunningCatalog, name: str = "gemma") -> int:
    """Return the context that ingresses enforce."""
    listing = await catalog.stub.ListModels(registration_pb2.ListModelsRequest())
    return next(served.max_context for served in listing.names if served.name == name)


async def variant_context(catalog: RunningCatalog) -> int:
    """Return the context that routers assume for `VARIANT`."""
    resolved = await catalog.stub.ResolveName(registration_pb2.ResolveNameRequest(name="gemma"))
    listing = await catalog.stub.ListModels(registration_pb2.ListModelsRequest())
    assert resolved.models == listing.models
    return resolved.models[0].max_context


@either_variant
@either_exit
async def test_a_short_worker_shortens_nothing_even_after_all_have_left(
    catalog: RunningCatalog, workers: Workers, variant: str, crash: bool
) -> None:
    await workers.join("long", LONG)
    await workers.join("short", SHORT, variant)
    assert await variant_context(catalog) == LONG
    assert await name_context(catalog) == LONG
    for worker in ("short", "long"):
        await workers.leave(worker, crash=crash)
        assert await variant_context(catalog) == LONG
        assert await name_context(catalog) == LONG
    async with catalog.second_instance() as restarted:
        assert await name_context(restarted) == LONG


@either_variant
@either_exit
async def test_the_context_shrinks_while_the_long_worker_is_gone(
    catalog: RunningCatalog, workers: Workers, variant: str, crash: bool
) -> None:
    await workers.join("long", LONG)
    await workers.join("short", SHORT, variant)
    await workers.leave("long", crash=crash)
    assert await name_context(catalog) == SHORT
    assert await variant_context(catalog) == (SHORT if variant == VARIANT else LONG)
    await workers.leave("short", crash=False)
    assert await name_context(catalog) == SHORT
    await workers.join("long", LONG)
    assert await name_context(catalog) == LONG


async def test_a_restart_with_a_shorter_context_is_remembered(catalog: RunningCatalog, workers: Workers) -> None:
    await workers.join("only", LONG)
    await workers.join("only", SHORT)
    await workers.leave("only", crash=True)
    assert await name_context(catalog) == SHORT


async def test_a_name_from_set_name_has_the_context_of_its_variants(catalog: RunningCatalog, workers: Workers) -> None:
    await workers.join("long", LONG)
    await workers.join("short", SHORT, OTHER_VARIANT)
    await catalog.stub.SetName(registration_pb2.SetNameRequest(name="small", fingerprints=[OTHER_VARIANT]))
    assert await name_context(catalog, "small") == SHORT
    await workers.leave("short", crash=False)
    assert await name_context(catalog, "small") == SHORT


async def test_only_a_shorter_registration_reads_the_other_workers(catalog: RunningCatalog, workers: Workers) -> None:
    await workers.join("first", LONG)
    with patch.object(catalog.etcd, "scan", wraps=catalog.etcd.scan) as scan:
        await workers.join("second", LONG)
        assert await variant_context(catalog) == LONG
        scan.assert_not_called()
        await workers.join("short", SHORT)
        scan.assert_called_once_with(catalog.keys.workers)
