"""What `segue sim` refuses: paths, settings, claims and traces that mean nothing."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from cli.sim.app import app
from libs.simulation.figures import figures, unmet
from libs.simulation.schedule import Ask, Expectation, Schedule, ScheduleError, Settings, WorkerSpec
from libs.simulation.strict import parse
from libs.simulation.traces.recorded import TraceError, read
from libs.simulation.world import World

TRACE = "dynamo_mooncake_trace_1000.jsonl"
LINE = b'{"timestamp": %b, "input_length": %b, "output_length": 1, "hash_ids": [1]}\n'


@pytest.mark.parametrize(
    "command",
    [
        "fuzz --plot no/f.png",
        "fuzz --save file/found",
        "run drain --trace no/t",
        "run drain --trace .",
        "run drain --plot p.txt",
        f"trace {TRACE} --plot no/x.png",
    ],
)
def test_a_bad_output_is_refused_before_the_run(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    for work in ("fuzzing.batches", "running.World", "trace._document"):
        monkeypatch.setattr(f"cli.sim.{work}", lambda *_: pytest.fail("it ran"))
    done = CliRunner().invoke(app, command.split())
    assert done.exit_code == 2 and "Invalid value" in done.output


def test_only_counters_are_zero_when_absent() -> None:
    ask = Ask("a", at_ms=500.0, prefix="chat", shared=16, deadline_ms=1.0)
    world = World(Schedule("x", Settings((WorkerSpec("w0"),)), (ask,)))
    found = figures(world, world.run())
    for name in ("ask.a.tokens", "decline/DUPLICATE", "fault/crash", "restored.SSD", "computed.chat"):
        assert not unmet((Expectation(name, most=0.0),), found)
    for name in ("ask.a.tokenz", "ask.a.ttft_ms", "ttft.most_ms", "decline/DUPE", "restored.SDD", "computed.cat"):
        assert unmet((Expectation(name, most=0.0),), found), name


@pytest.mark.parametrize(
    "wrong", [{"heartbeat_ms": 0}, {"expiry_ms": 0}, {"latency_ms": -1}, {"workers": [{"name": "w", "ssd_ms": -1}]}]
)
def test_settings_out_of_range_are_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(ScheduleError, match=r"_ms is .*: at least"):
        parse(json.dumps({"name": "x", "settings": {"workers": [{"name": "w"}], **wrong}, "asks": []}))


@pytest.mark.parametrize(
    "content",
    [LINE % (b"Infinity", b"9"), LINE % (b"NaN", b"9"), LINE % (b"0", b"Infinity"), gzip.compress(LINE % (b"0", b"9"))],
    ids=["never", "nan", "endless", "gzip"],
)
def test_what_is_no_trace_is_refused(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "odd").write_bytes(content)
    with pytest.raises(TraceError, match="odd"):
        read(tmp_path / "odd")


@pytest.mark.parametrize(("folder", "status"), [("", 0), ("./", 2), ("no/such/", 2)])
def test_only_a_bare_name_means_a_shipped_trace(folder: str, status: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("libs.simulation.traces.suite.compare", lambda *_: [])
    assert CliRunner().invoke(app, ["trace", folder + TRACE, "--limit", "2"]).exit_code == status
