"""The keys and values that the catalog writes to etcd are a stored format and must not change."""

from __future__ import annotations

import struct

from tests.services.catalog.support.factories import FULL, OTHER_TOKENS, make_model, registration
from tests.services.catalog.support.memory_catalog import FINGERPRINT, TENANTS, MemoryCatalog


async def test_stored_keys_and_values_are_stable() -> None:
    cluster = MemoryCatalog()
    servicer = cluster.process()
    tenant = TENANTS[0]
    now_ms = cluster.now_ms
    (chunk,) = tenant.chain(OTHER_TOKENS[:256], groups=[FULL])
    await servicer.workers.register(registration("w", make_model(FINGERPRINT), volume_id="v"))
    await cluster.checkpoint([chunk])
    await cluster.set_retention(tenant=0, idle_hours=1)
    await cluster.collect()
    await servicer.upkeep.measure_cache()

    stored = {key.removeprefix(b"segue/"): kv.value for key, kv in cluster.etcd.keys.items()}
    (receipt,) = chunk.receipts
    (entry,) = (key for key in stored if key.startswith(f"cache/ledger/{tenant.owner}/".encode()))
    assert stored.pop(entry) == struct.pack("<qq", receipt.size, 1)
    time = "8080cea6a532"  # 20,000 days in milliseconds.
    assert stored.pop(b"cache/chunks/" + bytes.fromhex(tenant.owner + chunk.hash)).hex() == (
        f"0a20{FINGERPRINT}1220{chunk.parent}20800230{time}38{time}423a"
        f"0a13{FULL.encode().hex()}1220{receipt.content_id}18{receipt.size % 128 + 128:02x}{receipt.size // 128:02x}"
    )
    expected = {
        "names/gemma": f'["{FINGERPRINT}"]',
        "names-version": "",
        "workers/w/epoch": str(now_ms),
        f"retentions/{tenant.owner}": '{"idle_hours":1,"max_age_hours":0}',
        f"cache/rounds/{tenant.owner[:2]}": "",
        "cache/markers/segue": cluster.objects["segue-owner"].body.decode(),
        "last-collection": f'{{"finished_ms":{now_ms},"orphan_cursor":""}}',
    }
    assert {key: stored.pop(key.encode()).decode() for key in expected} == expected
    other_keys = {f"models/{FINGERPRINT}", "workers/w/endpoint", "workers/cleanup-version", "serving/w"}
    assert set(map(bytes.decode, stored)) == other_keys
