"""The output of `segue cache` fits into 80 columns, even with production-sized values."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_cli.cache import tables
from segue_cli.cache.inventory import OwnerSummary
from segue_cli.cache.verify import Fault
from tests.services.catalog.support.factories import FULL, TOKENS, Tenant, hex_id


@pytest.fixture(autouse=True)
def narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


@pytest.fixture
def listed() -> chunks_pb2.ListedChunk:
    tenant = Tenant()
    chunk = tenant.chain(TOKENS)[-1]
    chunk.start = 1_048_320
    chunk.end = 1_048_560
    chunk.receipts[0].size = 1_000 << 20
    return chunks_pb2.ListedChunk(fingerprint=tenant.fingerprint, chunk=chunk, used_ms=1_728_003_660_000)


def printed_lines(capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Assert that the output fits without truncation, and return its lines with the padding removed."""
    lines = capsys.readouterr().out.splitlines()
    assert all(len(line) <= 80 and "…" not in line for line in lines), lines
    return [" ".join(line.split()) for line in lines]


def test_summary_has_one_line_per_owner_with_complete_ids(capsys: pytest.CaptureFixture[str]) -> None:
    summary = OwnerSummary(hex_id(), hex_id(16), chunks=9_999_999, bytes=1_000 << 30)
    tables.print_summaries([summary])
    assert printed_lines(capsys) == [
        f"model {summary.fingerprint}",
        "owner chunks size last use (UTC)",
        f"{summary.owner} 9999999 1000.0 GiB 1970-01-01 00:00",
    ]


async def test_chunk_listing_has_one_line_per_chunk(
    listed: chunks_pb2.ListedChunk, capsys: pytest.CaptureFixture[str]
) -> None:
    async def chunks() -> AsyncIterator[chunks_pb2.ListedChunk]:
        yield listed

    await tables.print_chunks(chunks())
    row = f"{listed.chunk.hash[:16]} {listed.fingerprint[:8]} 1048320-1048560 tail 1000.0 MiB 2024-10-04 01:01"
    assert printed_lines(capsys)[2:] == [row]


def test_chunk_details_are_complete(listed: chunks_pb2.ListedChunk, capsys: pytest.CaptureFixture[str]) -> None:
    tables.print_chunk_details(listed, [listed.chunk] * 20)
    lines = printed_lines(capsys)
    assert f"hash {listed.chunk.hash}" in lines and "last use 2024-10-04 01:01 UTC" in lines
    assert listed.chunk.receipts[0].key in "".join(lines)


def test_removals_are_summed_by_kind_and_reason(capsys: pytest.CaptureFixture[str]) -> None:
    items = [
        *[maintenance_pb2.Collected(reason=maintenance_pb2.COLLECT_REASON_IDLE, bytes=768)] * 2,
        maintenance_pb2.Collected(reason=maintenance_pb2.COLLECT_REASON_ORPHANED, key="key", bytes=5),
        maintenance_pb2.Collected(reason=maintenance_pb2.COLLECT_REASON_UNFINISHED_UPLOAD, key="key"),
    ]
    tables.print_removals(items, dry_run=True)
    assert printed_lines(capsys) == [
        "kind reason would remove size",
        "chunk idle 2 1.5 KiB",
        "object orphaned 1 5 B",
        "upload unfinished upload 1 -",
    ]


def test_long_fault_details_wrap(capsys: pytest.CaptureFixture[str]) -> None:
    detail = f"expected {hex_id()}, but found {hex_id()}"
    tables.print_faults([Fault(hex_id(), hex_id(), "content_mismatch", detail, FULL)])
    assert " ".join(printed_lines(capsys)[1:]) == detail
