"""The tokenizers and chat templates that workers publish, and which of them a served name uses."""

from __future__ import annotations

import os
from collections.abc import Iterable

import pytest

from segue.contracts.v1 import maintenance_pb2, registration_pb2
from segue.models.bundle import Bundle, pack, pieces_of
from segue.protocol.catalog_facts import MAX_MODELS_PER_WORKER
from segue_catalog import bundles
from segue_catalog.etcd.transaction import DeletePrefix
from segue_catalog.gc.ownership import BucketOwnership
from tests.services.catalog.support.factories import DAY_MS, make_model, registration
from tests.services.catalog.support.server import RunningCatalog, expect_error, job_result

OLD, NEW = (pack({"tokenizer.json": content}) for content in (b"old", b"new"))


async def put(catalog: RunningCatalog, digest: str, pieces: Iterable[bytes] = (b"",)) -> bool:
    requests = (registration_pb2.PutBundleRequest(digest=digest, data=piece) for piece in pieces)
    return (await catalog.stub.PutBundle(requests)).stored


async def get(catalog: RunningCatalog, digest: str) -> list[bytes]:
    return [piece.data async for piece in catalog.stub.GetBundle(registration_pb2.GetBundleRequest(digest=digest))]


async def listed(catalog: RunningCatalog, *workers: str, name: str = "gemma") -> list[str]:
    await catalog.wait_for_workers(*workers)
    names = (await catalog.stub.ListModels(registration_pb2.ListModelsRequest())).names
    return [bundle.digest for served in names if served.name == name for bundle in served.bundles]


@pytest.mark.slow
async def test_a_large_bundle_survives_collection_and_the_loss_of_etcd(catalog: RunningCatalog) -> None:
    bundle = pack({"tokenizer.json": os.urandom(35 << 20)})
    assert not await put(catalog, bundle.digest)
    assert await put(catalog, bundle.digest, pieces_of(bundle.data))
    request = registration("w", make_model("ab" * 32), bundle=bundle.digest, tokenizer=bundle.digest)
    epoch = (await catalog.stub.Register(request)).epoch
    await catalog.stub.Deregister(registration_pb2.DeregisterRequest(worker="w", epoch=epoch))
    await BucketOwnership(catalog.etcd, catalog.keys, catalog.store).refresh(advance=False)

    await catalog.etcd.transact(success=[DeletePrefix(catalog.keys.prefix.encode())])
    await job_result(catalog.stub.Rebuild(maintenance_pb2.RebuildRequest(adopt=True)))
    for _ in range(2):  # An unused bundle is marked by one collection and deleted by the next.
        catalog.clock.advance(1_000 * DAY_MS)
        await catalog.collect()

    assert await put(catalog, bundle.digest)
    pieces = await get(catalog, bundle.digest)
    assert max(map(len, pieces)) == 1 << 20
    is_equal = b"".join(pieces) == bundle.data
    assert is_equal


async def test_wrong_and_oversized_uploads_are_refused(
    catalog: RunningCatalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "SHA-256" in (await expect_error(put(catalog, OLD.digest, [NEW.data]), "INVALID_ARGUMENT")).message
    await expect_error(put(catalog, "../segue-owner", [NEW.data]), "INVALID_ARGUMENT")
    monkeypatch.setattr(bundles, "MAX_BUNDLE_BYTES", len(OLD.data) - 1)
    error = await expect_error(put(catalog, OLD.digest, [OLD.data[:5], OLD.data[5:]]), "INVALID_ARGUMENT")
    assert "size of the bundle" in error.message
    assert not await catalog.objects()


async def test_a_corrupt_bundle_is_deleted_so_that_a_worker_publishes_it_again(catalog: RunningCatalog) -> None:
    await catalog.store.put(f"models/{OLD.digest}", NEW.data)
    await expect_error(get(catalog, OLD.digest), "NOT_FOUND")
    assert not await put(catalog, OLD.digest)


async def test_a_name_follows_most_of_its_workers_and_keeps_the_last_ones_bundle(catalog: RunningCatalog) -> None:
    model = make_model()
    epochs = {}

    async def register(worker: str, bundle: Bundle) -> None:
        catalog.clock.advance(1)
        request = registration(worker, model, bundle=bundle.digest, tokenizer=bundle.tokenizer)
        epochs[worker] = (await catalog.stub.Register(request)).epoch

    async def deregister(worker: str) -> None:
        await catalog.stub.Deregister(registration_pb2.DeregisterRequest(worker=worker, epoch=epochs[worker]))

    for worker, bundle in (("a", OLD), ("b", OLD), ("c", NEW)):
        await register(worker, bundle)
    assert await listed(catalog, "a", "b", "c") == [OLD.digest, NEW.digest]
    await deregister("a")
    assert await listed(catalog, "b", "c") == [NEW.digest, OLD.digest]
    await deregister("c")  # The rollout is undone.
    assert await listed(catalog, "b") == [OLD.digest]
    await deregister("b")
    assert await listed(catalog) == [OLD.digest]


async def test_a_crash_after_a_rollout_does_not_bring_back_the_replaced_bundle(catalog: RunningCatalog) -> None:
    model = make_model()
    leases = {}
    for worker, bundle in (("old", OLD), ("new", NEW)):
        catalog.clock.advance(1)
        request = registration(worker, model, bundle=bundle.digest, tokenizer=bundle.tokenizer)
        leases[worker] = await catalog.stub.Register(request)
    await catalog.stub.Deregister(registration_pb2.DeregisterRequest(worker="old", epoch=leases["old"].epoch))
    assert await listed(catalog, "new") == [NEW.digest]
    await catalog.etcd.revoke_lease(leases["new"].lease_id)
    assert await listed(catalog) == [NEW.digest]


async def test_a_name_that_is_set_to_other_variants_gets_their_bundle(catalog: RunningCatalog) -> None:
    old = make_model()
    new = make_model()
    await catalog.stub.Register(registration("a", old, bundle=OLD.digest, tokenizer=OLD.tokenizer))
    await catalog.stub.Register(registration("b", new, name="next", bundle=NEW.digest, tokenizer=NEW.tokenizer))
    await catalog.stub.SetName(registration_pb2.SetNameRequest(name="gemma", fingerprints=[new.fingerprint]))
    assert await listed(catalog, "a", "b") == [NEW.digest]


async def test_a_name_is_as_non_preemptible_as_any_of_its_current_workers(catalog: RunningCatalog) -> None:
    async def features(*workers: str) -> list[str]:
        await catalog.wait_for_workers(*workers)
        (served,) = (await catalog.stub.ListModels(registration_pb2.ListModelsRequest())).names
        return list(served.non_preemptible_features)

    bundle = {"bundle": OLD.digest, "tokenizer": OLD.tokenizer}
    remote = registration("remote", make_model(), non_preemptible_features=["grammar"], **bundle)
    await catalog.etcd.revoke_lease((await catalog.stub.Register(remote)).lease_id)
    assert await features() == ["grammar"], "requests that wait for the worker's restart must be non-preemptible"
    await catalog.stub.Register(registration("native", make_model(), **bundle))
    assert await features("native") == []
    await catalog.stub.Register(remote)
    assert await features("native", "remote") == ["grammar"]


async def test_aliases_outlive_their_workers_and_stay_with_their_name(catalog: RunningCatalog) -> None:
    async def names(*workers: str) -> dict[str, tuple[list[str], bool]]:
        await catalog.wait_for_workers(*workers)
        listing = await catalog.stub.ListModels(registration_pb2.ListModelsRequest())
        return {n.name: ([a for bundle in n.bundles for a in bundle.aliases], n.has_workers) for n in listing.names}

    model = make_model()
    bundle = {"bundle": OLD.digest, "tokenizer": OLD.tokenizer}
    for invalid in (["a b"], [str(number) for number in range(33)]):  # A space, and too many.
        refused = catalog.stub.Register(registration("a", model, aliases=invalid, **bundle))
        await expect_error(refused, "INVALID_ARGUMENT")

    adapters = {f"adapter-{number}": make_model() for number in range(MAX_MODELS_PER_WORKER - 1)}
    request = registration("a", model, *adapters.values(), aliases=["gpt-*"], **bundle)
    request.names[1:] = adapters
    lease = await catalog.stub.Register(request)
    await catalog.stub.SetName(registration_pb2.SetNameRequest(name="copy", fingerprints=[model.fingerprint]))
    assert await names("a") == {"gemma": (["gpt-*"], True), "copy": ([], True)} | dict.fromkeys(adapters, ([], True))
    await catalog.etcd.revoke_lease(lease.lease_id)
    assert await names() == {"gemma": (["gpt-*"], False)} | dict.fromkeys(["copy", *adapters], ([], False))
