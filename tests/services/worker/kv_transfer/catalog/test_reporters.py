"""The catalog learns which chunks were restored."""

from unittest.mock import AsyncMock, patch

from segue_worker.kv_transfer.catalog import usage
from segue_worker.kv_transfer.catalog.client import CatalogUnavailableError

UNAVAILABLE = CatalogUnavailableError("unavailable", None)


async def test_restored_chunks_are_reported_as_used(start_worker, stored):
    worker = await start_worker()
    await worker.restore(stored)
    client = worker.storage.usage._catalog
    with patch.object(client, "record_use", wraps=client.record_use) as record_use:
        for _ in range(2):  # A second call would mean that the catalog had not accepted the first.
            await worker.storage.usage.flush()
    (call,) = record_use.call_args_list
    assert {chunk_hash for _, chunk_hash in call.args[0]} == {entry.chunk.hash for entry in stored}


async def test_chunk_uses_are_bounded_and_survive_a_catalog_outage(monkeypatch):
    monkeypatch.setattr(usage, "_MAX_PENDING", 2)
    client = AsyncMock()
    client.record_use.side_effect = [UNAVAILABLE, None]
    reporter = usage.UsageReporter(client)
    for chunk_hash in "abac":
        reporter.record("model", chunk_hash)
    for _ in range(3):
        await reporter.flush()
    assert [set(call.args[0]) for call in client.record_use.call_args_list] == [{("model", "a"), ("model", "b")}] * 2
