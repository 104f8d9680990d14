"""The catalog and the local tiers learn which prompts were admitted."""

from unittest.mock import AsyncMock

import pytest

from segue_worker.kv_transfer.catalog import usage
from segue_worker.kv_transfer.catalog.client import CatalogUnavailableError
from tests.services.worker.kv_transfer.support.fake_engine import PROMPT_OBJECTS
from tests.services.worker.kv_transfer.support.harness import RAM_BYTES


@pytest.mark.parametrize("output_start", [0, 300], ids=["new request", "resumed request"])
async def test_a_prompt_counts_as_a_use_although_nothing_is_restored(start_worker, catalog, output_start):
    worker = await start_worker(ram_bytes=RAM_BYTES)
    tail = (await worker.save())[-1].chunk
    entries = [*worker.ram.entries(), *worker.ssd.entries()]
    for entry in entries:
        entry.used_at = 0.0
    catalog.clock.advance(3_600_000)
    worker.note_prompt(output_start=output_start)
    await worker.storage.usage.flush()
    assert (await catalog.chunks())[tail.hash].used_ms == catalog.clock()
    assert len(entries) == 2 * PROMPT_OBJECTS, "each object is in RAM and on the SSD"
    assert all(entry.used_at for entry in entries)


async def test_uses_are_bounded_and_survive_a_catalog_outage(monkeypatch):
    monkeypatch.setattr(usage, "_MAX_PENDING", 2)
    client = AsyncMock()
    client.record_use.side_effect = [CatalogUnavailableError("unavailable"), None]
    reporter = usage.UsageReporter(client)
    for digit in "abbc":
        reporter.record("owner", [digit * 64])
    for _ in range(3):
        await reporter.flush()
    sent = [[use.short_hashes.hex() for use in call.args[0]] for call in client.record_use.call_args_list]
    assert sent == [["b" * 16, "c" * 16]] * 2


async def test_prompts_that_arrive_during_a_flush_wait_for_the_next():
    client = AsyncMock()
    digits = iter("abc")
    reporter = usage.UsageReporter(client)
    client.record_use.side_effect = lambda _uses: reporter.record("owner", [next(digits, "c") * 64])
    reporter.record("owner", [next(digits) * 64])
    await reporter.flush()
    assert client.record_use.call_count == 1


async def test_a_prompt_that_is_repeated_during_its_report_is_reported_again():
    client = AsyncMock()
    reporter = usage.UsageReporter(client)
    client.record_use.side_effect = lambda _uses: reporter.record("owner", ["a" * 64])
    reporter.record("owner", ["a" * 64])
    for _ in range(2):
        await reporter.flush()
    assert client.record_use.call_count == 2
