"""Model variants and the served names that map to them."""

from __future__ import annotations

import asyncio

from segue.contracts.v1 import registration_pb2
from tests.services.catalog.support.factories import hex_id, make_model, registration
from tests.services.catalog.support.server import RunningCatalog, expect_error


async def resolve(catalog: RunningCatalog, name: str = "gemma") -> list[registration_pb2.Model]:
    return list((await catalog.stub.ResolveName(registration_pb2.ResolveNameRequest(name=name))).models)


async def test_registration_records_models_and_appends_them_to_their_name(catalog: RunningCatalog) -> None:
    first = make_model("bb" * 32)
    second = make_model("aa" * 32)
    await catalog.stub.Register(registration("w-1", first))
    await catalog.stub.Register(registration("w-2", second, first))
    assert await resolve(catalog) == [first, second]
    listing = await catalog.stub.ListModels(registration_pb2.ListModelsRequest())
    assert list(listing.names) == [
        registration_pb2.ServedName(
            name="gemma", fingerprints=[first.fingerprint, second.fingerprint], max_context=32_768
        )
    ]
    assert list(listing.models) == [second, first]
    endpoint = (await catalog.wait_for_workers("w-1", "w-2")).endpoints[1]
    assert endpoint.models == [second.fingerprint, first.fingerprint]


async def test_concurrent_registrations_all_join_the_name(catalog: RunningCatalog) -> None:
    fingerprints = {hex_id() for _ in range(8)}
    requests = [registration(fingerprint, make_model(fingerprint)) for fingerprint in fingerprints]
    await asyncio.gather(*map(catalog.stub.Register, requests))
    assert {model.fingerprint for model in await resolve(catalog)} == fingerprints


async def test_context_and_config_of_a_model_can_change_but_its_variant_cannot(catalog: RunningCatalog) -> None:
    fingerprint = hex_id()
    await catalog.stub.Register(registration("w", make_model(fingerprint, max_context=4_096)))
    mismatch = registration("w-2", make_model(fingerprint, variant="cuda.1"))
    assert "variant" in (await expect_error(catalog.stub.Register(mismatch), "FAILED_PRECONDITION")).message
    assert await catalog.etcd.get(catalog.keys.endpoint("w-2")) is None
    changed = make_model(fingerprint, max_context=8_192, weights_hash="cd" * 32)
    restarted = await catalog.stub.Register(registration("w", changed))
    await catalog.wait_for_workers("w", epoch=restarted.epoch)
    (model,) = await resolve(catalog)
    assert (model.max_context, model.weights_hash) == (8_192, "cd" * 32)


async def test_set_name_orders_known_models_and_deletes_a_name(catalog: RunningCatalog) -> None:
    first = make_model()
    second = make_model()
    unknown = hex_id()
    await catalog.stub.Register(registration("w", first, second))
    await catalog.stub.SetName(
        registration_pb2.SetNameRequest(name="org/m", fingerprints=[second.fingerprint, first.fingerprint])
    )
    assert await resolve(catalog, "org/m") == [second, first]

    request = registration_pb2.SetNameRequest(name="gemma", fingerprints=[unknown, first.fingerprint])
    error = await expect_error(catalog.stub.SetName(request), "FAILED_PRECONDITION")
    assert unknown in error.message and first.fingerprint not in error.message

    await catalog.stub.SetName(registration_pb2.SetNameRequest(name="org/m"))
    await expect_error(resolve(catalog, "org/m"), "NOT_FOUND")
