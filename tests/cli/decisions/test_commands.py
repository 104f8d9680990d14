"""`segue decisions` against a running catalog."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import time
from dataclasses import dataclass
from typing import Any

import pytest
from typer.testing import CliRunner

from segue.contracts.v1 import decisions_pb2
from segue_cli.decisions.app import app
from tests.cli.decisions.support import random_record, shed_record
from tests.services.catalog.support.server import RunningCatalog

NOW_MS = round(time.time() * 1_000)
# The records are a minute apart, so 150 s ago lies between the third and the fourth.
BEFORE_NEWEST_THREE = dt.datetime.fromtimestamp(NOW_MS / 1_000 - 150, dt.UTC).isoformat()


@dataclass
class Cli:
    """Runs the command in a thread, because the catalog needs the test's event loop."""

    target: str

    async def text(self, arguments: str, exit_code: int = 0) -> str:
        command = f"{arguments} --catalog {self.target}"
        result = await asyncio.to_thread(CliRunner().invoke, app, command, env={"COLUMNS": "200"})
        assert result.exit_code == exit_code, result.output
        return result.stdout or result.stderr

    async def json(self, arguments: str, exit_code: int = 0) -> Any:
        return json.loads(await self.text(f"{arguments} --json", exit_code))

    async def listed(self, filters: str = "") -> list[str]:
        return [record["request_id"] for record in await self.json(f"list {filters}")]


@pytest.fixture
def cli(catalog: RunningCatalog) -> Cli:
    return Cli(catalog.target)


@pytest.fixture
async def records(catalog: RunningCatalog) -> list[decisions_pb2.DecisionRecord]:
    """Store r0 to r11 in two batches. r0 is the newest and each further one is a minute older. r1 timed out."""
    stored = [random_record(seed) for seed in range(12)]
    for age, record in enumerate(stored):
        record.decided_ms = NOW_MS - 60_000 * age
    stored[1].attempts[0].CopyFrom(
        decisions_pb2.DecisionAttempt(attempt=1, outcome=decisions_pb2.ATTEMPT_OUTCOME_TIMED_OUT)
    )
    for batch in (stored[6:], stored[:6]):
        await catalog.stub.AppendDecisions(decisions_pb2.AppendDecisionsRequest(records=batch[::-1]))
    return stored


@pytest.mark.slow
async def test_list_filters_by_request_time_worker_and_reason(
    cli: Cli, records: list[decisions_pb2.DecisionRecord]
) -> None:
    ids = [record.request_id for record in records]
    worker = records[0].worker
    assert await cli.listed() == ids
    assert len(await cli.listed("--limit 5")) == 5
    assert await cli.listed("--request r3") == ["r3"]
    assert await cli.listed(f"--since {BEFORE_NEWEST_THREE}") == ids[:3]
    assert await cli.listed(f"--until {BEFORE_NEWEST_THREE}") == ids[3:]
    offered = [record.request_id for record in records if worker in (record.ranked[0].worker, record.worker)]
    assert await cli.listed(f"--worker {worker}") == offered
    assert await cli.listed("--reason timed-out") == ["r1"]
    assert await cli.listed("--reason queue-full") == ["r0", *ids[2:]]
    assert (await cli.text("list")).count("declined (queue-full), completed") == len(records) - 1  # All but r1.


async def test_show_prints_every_term_of_every_candidate(cli: Cli, records: list[decisions_pb2.DecisionRecord]) -> None:
    (document,) = await cli.json("show r0")
    for row, candidate in zip(document["ranked"], records[0].ranked, strict=True):
        assert all(row[field.name] == value for field, value in candidate.ListFields() if field.name != "tier")
        assert row["score_ms"] == row["ttft_ms"] + row["decode_ms"] + row["interference_ms"] + row["copy_ms"]
    assert [attempt["measured_ttft_ms"] for attempt in document["attempts"]] == [None, 11.0]
    text = await cli.text("show r0")
    assert "→1" in text and "→2" in text and "revision 5" in text
    assert "missing" in await cli.text("show missing", exit_code=1)
    assert "no plan 7" in await cli.text("show r0 --plan 7", exit_code=1)


async def test_a_shed_request_is_listed_and_shown_with_its_step(
    cli: Cli, catalog: RunningCatalog, records: list[decisions_pb2.DecisionRecord]
) -> None:
    await catalog.stub.AppendDecisions(decisions_pb2.AppendDecisionsRequest(records=[shed_record()]))
    (document,) = await cli.json("list --reason shed")
    assert (document["request_id"], document["task_step"], document["shed_reason"]) == ("refused", "first", "no room")
    assert "shed (first step)" in await cli.text("list")
    assert "task first step shed no room" in " ".join((await cli.text("show refused")).split())


async def test_usage_and_connection_errors_are_explained() -> None:
    cli = Cli("127.0.0.1:1")
    assert "one of completed, declined" in await cli.text("list --reason nonsense", exit_code=1)
    assert "is not a time" in await cli.text("list --since nonsense", exit_code=1)
    assert "127.0.0.1:1" in await cli.text("list", exit_code=1)
