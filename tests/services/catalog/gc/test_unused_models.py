"""A year of model upgrades leaves a bounded number of variants, records and bundles, and keeps those in use."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from itertools import count
from unittest.mock import patch

import pytest

from segue.contracts.v1 import registration_pb2 as pb
from segue.models.bundle import digest_of
from segue_catalog.errors import CatalogUnavailableError, InvalidRequestError
from segue_catalog.facts.models import MAX_MODELS_PER_NAME
from segue_catalog.facts.schema import last_part
from segue_catalog.gc.models import KEPT_UNUSED_MODELS, UNUSED_BUNDLE_MS
from tests.services.catalog.support.factories import make_model, registration
from tests.services.catalog.support.memory_catalog import BeforeRequest, MemoryCatalog


def fingerprint(version: int) -> str:
    return f"{version:064x}"


def bundle_key(version: int) -> str:
    return f"models/{digest_of(b'%d' % version)}"


async def put_bundle(cluster: MemoryCatalog, version: int, *, upload: bool) -> bool:
    async def requests() -> AsyncIterator[pb.PutBundleRequest]:
        data = b"%d" % version
        yield pb.PutBundleRequest(digest=digest_of(data), data=data if upload else b"")

    return (await cluster.process().bundles.put(requests())).stored


async def run_worker(cluster: MemoryCatalog, version: int, name: str = "gemma", *, stays: bool = False) -> None:
    """Publish and register one version of a model, as its worker does."""
    await put_bundle(cluster, version, upload=True)
    digest = digest_of(b"%d" % version)
    worker = f"w{version}"
    workers = cluster.process().workers
    request = registration(worker, make_model(fingerprint(version)), name=name, bundle=digest, tokenizer=digest)
    epoch = (await workers.register(request)).epoch
    if not stays:
        await workers.deregister(pb.DeregisterRequest(worker=worker, epoch=epoch))


def listed(cluster: MemoryCatalog, name: str) -> list[str]:
    (stored,) = cluster.etcd.under(cluster.keys.name(name))
    return json.loads(stored.value)


def records(cluster: MemoryCatalog) -> set[str]:
    return {last_part(kv.key) for kv in cluster.etcd.under(cluster.keys.models)}


async def test_upgrades_keep_only_what_is_in_use_or_recent() -> None:
    cluster = MemoryCatalog()
    await cluster.collect()
    await run_worker(cluster, version=0, name="scaled-to-zero")
    await run_worker(cluster, version=1, stays=True)
    for version in range(2, 150):
        await run_worker(cluster, version)
    uploaded = {bundle_key(version) for version in range(150)}

    for elapsed_ms, dry_run in ((0, False), (UNUSED_BUNDLE_MS - 1, False), (1, True)):
        cluster.now_ms += elapsed_ms
        await cluster.collect(dry_run=dry_run)
        assert uploaded <= set(cluster.objects)
    await cluster.collect()

    # The name fell back to the bundle of the worker that stayed.
    assert uploaded & set(cluster.objects) == {bundle_key(0), bundle_key(1)}
    assert not cluster.etcd.under(cluster.keys.unused_bundles)
    first_listed = 150 - (MAX_MODELS_PER_NAME - 1)
    assert listed(cluster, "gemma") == [fingerprint(version) for version in (1, *range(first_listed, 150))]
    assert records(cluster) == set(map(fingerprint, (0, 1, *range(first_listed - KEPT_UNUSED_MODELS, 150))))


async def test_name_never_loses_a_variant_that_has_a_worker() -> None:
    cluster = MemoryCatalog()
    for version in range(MAX_MODELS_PER_NAME):
        await run_worker(cluster, version, stays=True)
    with pytest.raises(InvalidRequestError, match="models with workers"):
        await run_worker(cluster, MAX_MODELS_PER_NAME)


async def test_bundle_that_a_worker_has_just_found_is_not_deleted() -> None:
    outcomes = set()
    for request in count(1):
        cluster = MemoryCatalog()
        await cluster.collect()
        await put_bundle(cluster, version=0, upload=True)
        await cluster.collect()
        cluster.now_ms += UNUSED_BUNDLE_MS
        answers = []

        async def check(cluster: MemoryCatalog = cluster, answers: list[str] = answers) -> None:
            try:
                answers.append("stored" if await put_bundle(cluster, version=0, upload=False) else "missing")
            except CatalogUnavailableError:
                answers.append("retry")

        await cluster.collect(BeforeRequest(request, check))
        assert (bundle_key(0) in cluster.objects) == (answers == ["stored"])
        if not answers:
            break
        outcomes.update(answers)
    assert outcomes == {"stored", "retry", "missing"}


@pytest.mark.parametrize("returns_by", ["registration", "SetName"])
async def test_model_that_returns_during_a_collection_keeps_its_record(returns_by: str) -> None:
    for request in count(1):
        cluster = MemoryCatalog()
        await cluster.collect()
        await run_worker(cluster, version=0)
        await cluster.process().models.set_name(pb.SetNameRequest(name="gemma"))
        returned = []

        async def bring_back(cluster: MemoryCatalog = cluster, returned: list[bool] = returned) -> None:
            if returns_by == "registration":
                await run_worker(cluster, version=0)
            elif fingerprint(0) in records(cluster):
                await cluster.process().models.set_name(pb.SetNameRequest(name="gemma", fingerprints=[fingerprint(0)]))
            else:
                return
            returned.append(True)

        hook = BeforeRequest(request, bring_back)
        with patch("segue_catalog.gc.models.KEPT_UNUSED_MODELS", 0):
            await cluster.collect(hook)
        assert (fingerprint(0) in records(cluster)) == bool(returned)
        if not hook.fired:
            break
