"""Parsing of trace files."""

from __future__ import annotations

import gzip
import json
import math
from pathlib import Path

import pytest

from benchmarks.support.traces.trace_file import TraceError, read_trace


def line(**changes: object) -> str:
    return json.dumps({"timestamp": 0, "input_length": 600, "output_length": 1, "hash_ids": [1, 2]} | changes)


def test_requests_with_one_timestamp_are_spread_up_to_the_next(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    path.write_text("\n\n".join(line(timestamp=timestamp) for timestamp in (90, 0, 0, 0, 90)))
    assert [request.arrival_ms for request in read_trace(path)] == [0, 30, 60, 90, 1_590]


@pytest.mark.parametrize(
    "malformed",
    [
        "{",
        "[]",
        '{"timestamp": 0}',
        line(hash_ids=[1]),
        line(timestamp=math.inf),
        line(timestamp=math.nan),
        line(input_length=math.inf),
    ],
)
def test_an_error_names_the_malformed_line(tmp_path: Path, malformed: str) -> None:
    path = tmp_path / "trace"
    path.write_text(f"{line()}\n{malformed}\n")
    with pytest.raises(TraceError, match="trace:2"):
        read_trace(path)


@pytest.mark.parametrize("content", [b"", gzip.compress(line().encode())], ids=["empty", "compressed"])
def test_a_file_without_json_lines_is_rejected(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "trace").write_bytes(content)
    with pytest.raises(TraceError, match="trace"):
        read_trace(tmp_path / "trace")
