"""Parsing and validation of schedule files."""

from __future__ import annotations

import json

import pytest

from tests.simulator.core.schedule import ScheduleError
from tests.simulator.core.schedule_json import parse, render
from tests.simulator.fuzz.generate import generate

WORKERS = [{"name": "w0"}]
MINIMAL = {"name": "x", "settings": {"workers": WORKERS}, "requests": [{"name": "a"}]}


def test_generated_schedules_round_trip() -> None:
    for schedule in map(generate, range(30)):
        assert parse(render(schedule)) == schedule


@pytest.mark.parametrize(
    ("change", "where"),
    [
        ({"colour": 1}, "schedule"),
        ({"requests": 1}, "schedule.requests"),
        ({"requests": [1]}, "schedule.requests[0]"),
        ({"requests": [{"at_ms": 1}]}, "schedule.requests[0]"),
        ({"requests": [{"name": "a", "max_new_tokens": "8"}]}, "schedule.requests[0].max_new_tokens"),
        ({"requests": [{"name": "a", "at_ms": float("nan")}]}, "schedule.requests[0].at_ms"),
        ({"requests": [{"name": "a", "unique_tokens": 0}]}, "request a"),
        ({"requests": [{"name": "a", "output_tokens": 99}]}, "request a"),
        ({"requests": [{"name": "a", "router": 1}]}, "request a"),
        ({"requests": [{"name": "a"}, {"name": "a"}]}, "names"),
        ({"faults": [{"at_ms": 1, "kind": "explode"}]}, "schedule.faults[0].kind"),
        ({"faults": [{"at_ms": 1, "kind": "crash", "target": "w9"}]}, "faults[0] (crash)"),
        ({"faults": [{"at_ms": 1, "kind": "jitter", "target": "r0", "peer": "w0"}]}, "faults[0] (jitter)"),
        ({"settings": {"workers": []}}, "settings"),
        ({"settings": {"workers": WORKERS, "heartbeat_ms": 0}}, "settings"),
        ({"settings": {"workers": WORKERS, "expiry_ms": 0}}, "settings"),
        ({"settings": {"workers": WORKERS, "latency_ms": -1}}, "settings"),
        ({"settings": {"workers": [{"name": "w0", "page_tokens": 7}]}}, "worker w0"),
        ({"settings": {"workers": [{"name": "w0", "ssd_ms": -1}]}}, "worker w0"),
    ],
)
def test_invalid_schedule_is_rejected_with_the_location(change: dict[str, object], where: str) -> None:
    assert parse(json.dumps(MINIMAL)).requests[0].name == "a"
    with pytest.raises(ScheduleError) as error:
        parse(json.dumps(MINIMAL | change))
    assert error.value.where == where
