"""What `segue sim` refuses: paths, settings, claims and traces that mean nothing."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest
from typer.testing import CliRunner

from cli.sim.app import app
from libs.simulation.traces.recorded import TraceError, read

TRACE = "dynamo_mooncake_trace_1000.jsonl"
LINE = b'{"timestamp": %b, "input_length": %b, "output_length": 1, "hash_ids": [1]}\n'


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
