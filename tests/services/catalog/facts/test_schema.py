"""The keys and values that the catalog writes to etcd are a stored format and must not change."""

from __future__ import annotations

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from tests.services.catalog.support.factories import DAY_MS, FULL, OTHER_TOKENS, make_model, registration
from tests.services.catalog.support.memory_catalog import FINGERPRINT, TENANTS, MemoryCatalog


async def test_stored_keys_and_values_are_stable() -> None:
    cluster = MemoryCatalog()
    servicer, tenant, now_ms = cluster.process(), TENANTS[0], cluster.now_ms
    kept, collected = tenant.chain(OTHER_TOKENS, groups=[FULL])
    await servicer.workers.register(registration("w", make_model(FINGERPRINT), volume_id="v"))
    await cluster.checkpoint([kept, collected])
    await cluster.use(kept)
    await servicer.pins.pin(chunks_pb2.PinRequest(chunks=tenant.ids(kept), pinned_by="ann", reason="demo"))
    await servicer.retentions.set(
        maintenance_pb2.SetRetentionRequest(retention=maintenance_pb2.Retention(owner=tenant.owner, idle_days=1))
    )
    cluster.now_ms += DAY_MS
    await cluster.collect()

    kept_id, collected_id = f"{FINGERPRINT}/{kept.hash}", f"{FINGERPRINT}/{collected.hash}"
    garbage = collected.receipts[0]
    expected = {
        "names/gemma": f'["{FINGERPRINT}"]',
        "names-version": "",
        "workers/w/epoch": str(now_ms),
        f"retentions/{tenant.owner}": '{"idle_days":1,"max_age_days":0}',
        f"uses/{kept_id}": '{"day":20000,"days":1}',
        f"pins/{kept_id}": f'{{"pinned_ms":{now_ms},"who":"ann","why":"demo"}}',
        f"garbage/{collected_id}": f'{{"{garbage.key}":{{"since_ms":{cluster.now_ms},"size":{garbage.size}}}}}',
        "buckets/segue": cluster.objects["segue-owner"].body.decode(),
    }
    stored = {key.decode().removeprefix("segue/"): kv.value for key, kv in cluster.etcd.keys.items()}
    assert {key: stored.pop(key).decode() for key in expected} == expected
    assert set(stored) == {f"models/{FINGERPRINT}", "workers/w/endpoint", "cleanup-version", f"chunks/{kept_id}"}
