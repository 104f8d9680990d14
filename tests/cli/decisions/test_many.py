"""`segue decisions replay --all` over many records."""

from __future__ import annotations

import asyncio
import json
import weakref
from collections.abc import AsyncIterator

import pytest
from typer.testing import CliRunner

from cli.decisions import app as subject
from libs.contracts.segue.v1 import catalog_pb2 as pb


def test_what_came_out_the_same_is_looked_at_once_and_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    alive: weakref.WeakSet[object] = weakref.WeakSet()
    kept: list[int] = []

    class Outcome:
        def __init__(self, record: pb.DecisionRecord) -> None:
            alive.add(self)

        @property
        def same(self) -> bool:
            kept.append(len(alive))
            return True

    async def records(*_: object) -> AsyncIterator[pb.DecisionRecord]:
        for plan in range(50):
            yield pb.DecisionRecord(plan_id=plan)

    monkeypatch.setattr(subject, "replay", Outcome)
    monkeypatch.setattr(subject, "_all", records)
    monkeypatch.setattr(subject, "run", lambda _, command: asyncio.run(command(None)))
    done = CliRunner().invoke(subject.app, ["replay", "--all", "--json"])
    assert json.loads(done.stdout) == {"replayed": 50, "skipped": {}, "different": []}
    assert kept == [1] * 50
