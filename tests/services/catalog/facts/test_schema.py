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
    assert stored.pop(entry) == struct.pack("<qq", receipt.size, 1)  # The bytes and the chunks.

    # A `StoredChunk` in protobuf's wire format. Each field has a tag, and then a varint or a length and its bytes.
    time = "8080cea6a532"  # 20,000 days in milliseconds.
    size = f"{receipt.size % 128 + 128:02x}{receipt.size // 128:02x}"  # A varint of two bytes.
    fields = {
        "fingerprint": f"0a20{FINGERPRINT}",
        "parent": f"1220{chunk.parent}",
        "end": "208002",  # 256
        "created_ms": f"30{time}",
        "used_ms": f"38{time}",
        "objects": "423a",  # One message, which has the next three fields.
        "objects.group": f"0a13{FULL.encode().hex()}",
        "objects.content_id": f"1220{receipt.content_id}",
        "objects.size": f"18{size}",
    }
    record = stored.pop(b"cache/chunks/" + bytes.fromhex(tenant.owner + chunk.hash))
    assert record.hex() == "".join(fields.values())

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
