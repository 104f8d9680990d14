"""Log files receive every line; the terminal receives only warnings unless it is verbose."""

from __future__ import annotations

import io
from contextlib import closing
from pathlib import Path

import pytest
from rich.console import Console

from segue_cli.embedded.logs import ClusterLogs

ROUTINE = ["12:00:00.000 info    no error in 100% of [bold] requests"]
WARNINGS = [
    "12:00:00.001 warning catalog unavailable",
    '{"time": "2026-01-01T12:00:00.002Z", "level": "error", "event": "device failed"}',
    "supervisor: exited with code 1; starting it again in 0.5 s",
]


@pytest.mark.parametrize(("verbose", "shown"), [(False, WARNINGS), (True, ROUTINE + WARNINGS)])
def test_lines_reach_the_file_and_the_terminal(tmp_path: Path, verbose: bool, shown: list[str]) -> None:
    terminal = io.StringIO()
    with closing(ClusterLogs(tmp_path, Console(file=terminal, color_system=None), verbose=verbose)) as logs:
        for line in ROUTINE + WARNINGS:
            logs("router", line)
    assert (tmp_path / "router.log").read_text().splitlines() == ROUTINE + WARNINGS
    assert terminal.getvalue().splitlines() == [f"router     | {line}" for line in shown]
