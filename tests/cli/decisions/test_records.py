"""Parsing of filter values, and rendering of records as JSON and as tables."""

from __future__ import annotations

from typing import Any

import pytest

from segue.contracts.v1 import common_pb2, decisions_pb2
from segue_cli.decisions import tables
from segue_cli.decisions.records import ReasonFilter, parse_reason, parse_time, to_json
from tests.cli.decisions.support import random_record


def test_a_reason_is_an_outcome_or_a_decline_reason() -> None:
    assert parse_reason("worker-lost") == ReasonFilter(outcome=decisions_pb2.ATTEMPT_OUTCOME_WORKER_LOST, decline=0)
    assert parse_reason("QUEUE_FULL") == ReasonFilter(outcome=0, decline=common_pb2.DECLINE_REASON_QUEUE_FULL)
    assert parse_reason("") == ReasonFilter(outcome=0, decline=0)


def test_a_time_is_an_age_or_an_iso_timestamp() -> None:
    now_ms = 10**7
    assert parse_time("", now_ms) == 0
    assert parse_time("90s", now_ms) == now_ms - 90 * 1_000
    assert parse_time("1.5h", now_ms) == now_ms - 90 * 60 * 1_000
    assert parse_time("2026-01-31T12:00:00+00:00", now_ms=0) == 1_769_860_800_000


def test_enum_values_from_a_newer_version_are_shown_as_unknown() -> None:
    record: Any = random_record(0)
    record.ranked[0].tier = record.attempts[0].outcome = 99
    document = to_json(record)
    assert document["ranked"][0]["tier"] == document["attempts"][0]["outcome"] == "unknown"


def test_tables_fit_80_columns_without_cutting_anything(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    record = random_record(0, avoid=("w1",))
    record.request_id = "req-" + "5f" * 16
    record.attempts[0].detail = "[/not markup]"
    for candidate in record.ranked:
        candidate.worker = "segue-worker-12"
    record.ranked[-1].queue_ms = record.ranked[-1].ttft_ms = 12_345.0
    record.ranked[-1].MergeFrom(common_pb2.Candidate(decode_ms=30_000, interference_ms=20_000, copy_ms=-10_000))
    tables.print_list([record])
    tables.print_decision(record)
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= 80 and "…" not in text
    assert text.count(record.request_id) == 2 and "[/not markup]" in text
    # The name is in the list's row, and in each row of the three tables of the decision.
    assert text.count("segue-worker-12") == 1 + len(record.attempts) + 2 * len(record.ranked)
    assert "12345.0 30000.0 20000.0 -10000.0 52345.0" in " ".join(text.split())
    assert all(f"{candidate.ttft_ms:.1f}" in text for candidate in record.ranked)
