"""Log files receive every line; the terminal receives only warnings unless it is verbose."""

from __future__ import annotations

import io
from pathlib import Path
from unittest.mock import Mock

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
    logs = ClusterLogs(tmp_path, Console(file=terminal, color_system=None), verbose=verbose)
    for line in ROUTINE + WARNINGS:
        logs("router", line)
    assert (tmp_path / "router.log").read_text().splitlines() == ROUTINE + WARNINGS
    assert terminal.getvalue().splitlines() == [f"router     | {line}" for line in shown]


def test_a_full_disk_is_reported_once_and_logging_resumes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    terminal = io.StringIO()
    logs = ClusterLogs(tmp_path, Console(file=terminal), verbose=False)
    for process in ("router", "catalog"):
        logs.path(process).symlink_to("/dev/full")
        for line in ROUTINE * 3:
            logs(process, line)
    logs.path("router").unlink()
    logs("router", "there is space again")
    (report,) = terminal.getvalue().splitlines()
    assert "No space left on device" in report
    assert not capsys.readouterr().err
    assert logs.path("router").read_text() == "there is space again\n"


def test_one_report_replaces_the_warnings_each_time_that_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal = io.StringIO()
    logs = ClusterLogs(tmp_path, Console(file=terminal), verbose=False)
    still_full = 1 << 20
    plenty = 1 << 30
    for free_bytes in (0, still_full, 0, plenty, 0, 0):
        monkeypatch.setattr("shutil.disk_usage", Mock(return_value=Mock(free=free_bytes)))
        logs("router", WARNINGS[0])
    first_report, warning, second_report = terminal.getvalue().splitlines()
    assert "No space left on device" in first_report
    assert WARNINGS[0] in warning
    assert second_report == first_report


def test_warnings_are_shown_even_if_no_log_can_be_created(tmp_path: Path) -> None:
    terminal = io.StringIO()
    (tmp_path / "logs").touch()
    logs = ClusterLogs(tmp_path / "logs", Console(file=terminal), verbose=False)
    logs("router", WARNINGS[0])
    assert WARNINGS[0] in terminal.getvalue()


def test_only_one_earlier_file_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_cli.embedded.logs._MAX_FILE_BYTES", 4)
    logs = ClusterLogs(tmp_path, Console(), verbose=False)
    for line in "abcde":  # Each line takes two bytes, so the file rotates after every second line.
        logs("router", line)
    assert {log.name: log.read_text() for log in tmp_path.iterdir()} == {"router.log.1": "c\nd\n", "router.log": "e\n"}
