"""`segue decisions` against a running catalog."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import math
import time
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from segue.contracts.v1 import decisions_pb2
from segue.request_ids import new_response_id, request_id_of_response
from segue_cli.connection import Target
from segue_cli.decisions.app import app
from segue_cli.overview import open_reader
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


async def test_any_id_that_a_client_sees_finds_all_its_answers_and_slices(cli: Cli, catalog: RunningCatalog) -> None:
    response_id = new_response_id()
    request_id = request_id_of_response(response_id)
    ids = [request_id, f"{request_id}-r1", f"{request_id}-1"]
    stored = [random_record(seed) for seed in range(len(ids))]
    for index, record in enumerate(stored):
        record.request_id = ids[index]
        record.decided_ms = NOW_MS + index
    await catalog.stub.AppendDecisions(decisions_pb2.AppendDecisionsRequest(records=stored))

    async with open_reader(Target("127.0.0.1:1"), Target(catalog.target)) as reader:
        for seen in (request_id, response_id, f"chatcmpl-{request_id}", request_id.replace("req-", "msg_")):
            assert [record["request_id"] for record in await cli.json(f"show {seen}")] == ids
            assert await cli.listed(f"--request {seen}") == ids[::-1]
            assert await reader.decisions(seen) == stored
    assert (await cli.text(f"show {response_id}")).count("outcome ") == 2


async def test_the_overview_lists_the_requests_of_more_batches_than_fit_a_page(catalog: RunningCatalog) -> None:
    async def append(seed: int) -> None:
        record = random_record(seed)
        record.decided_ms = NOW_MS + seed
        await catalog.stub.AppendDecisions(decisions_pb2.AppendDecisionsRequest(records=[record]))

    for seed in range(41):
        await append(seed)
    async with open_reader(Target("127.0.0.1:1"), Target(catalog.target)) as reader:
        assert len((await reader.overview()).traffic.requests) == 41

        # Between two searches, a refresh reads one page.
        await append(41)
        reader._catalog_read_expires_s = -math.inf
        reader._next_search_s = math.inf
        with patch.object(catalog.store, "read", wraps=catalog.store.read) as read:
            assert len((await reader.overview()).traffic.requests) == 42
        assert read.call_count == 32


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
