"""What `make` shows while it installs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE

import pytest

from cli import run_step

DOWNLOAD = r"print('Downloading torch'); print('\r━━ 1/9 MB\r\x1b[2K━━━╸ \x1b[32m5/9 MB', end='', flush=True)"


def step(folder: Path, program: str, line_interval_s: int = 0) -> list[str]:
    """Return the command for a step that runs a Python program."""
    runner = f"from cli import run_step; run_step.LINE_INTERVAL_S = {line_interval_s}; exit(run_step.main())"
    return [sys.executable, "-c", runner, str(folder / "log"), "installing", sys.executable, "-c", program]


def run(folder: Path, program: str) -> subprocess.CompletedProcess[str]:
    command = step(folder, program, line_interval_s=3_600)
    return subprocess.run(command, capture_output=True, text=True, timeout=100)


@pytest.fixture(autouse=True)
def in_checkout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(run_step.__file__).parent.parent))


def test_a_step_that_succeeds_shows_only_its_title(tmp_path: Path) -> None:
    result = run(tmp_path, DOWNLOAD)
    assert (result.returncode, result.stdout, result.stderr) == (0, "installing\n", "")
    assert (tmp_path / "log").read_text() == "Downloading torch\n━━━╸ 5/9 MB\n"


@pytest.mark.parametrize(("ending", "status"), [("sys.exit(7)", 7), ("os.kill(os.getpid(), 9)", 137)])
def test_a_step_that_fails_shows_its_output_and_keeps_its_status(tmp_path: Path, ending: str, status: int) -> None:
    result = run(tmp_path, f"import os, sys; print(*range(5000), sep='\\n'); print('no', file=sys.stderr); {ending}")
    assert result.returncode == status
    assert result.stderr.split()[:5001] == [*map(str, range(5000)), "no"]
    assert str(tmp_path / "log") in result.stderr


def test_a_terminal_gets_one_line_that_is_erased_at_the_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    reader, writer = os.openpty()
    with subprocess.Popen(step(tmp_path, f"{DOWNLOAD}; input()"), stdin=PIPE, stdout=writer) as process:
        shown = b""
        while b"5/9 MB  Downloading torch" not in shown:
            shown += os.read(reader, 1000)
        process.communicate(b"\n")
    while not shown.endswith(b"\r\x1b[K"):
        shown += os.read(reader, 1000)
    os.close(reader)
    os.close(writer)
    assert process.returncode == 0
    assert shown.count(b"\n") == 1


@pytest.mark.parametrize(("signum", "send"), [(signal.SIGINT, os.killpg), (signal.SIGTERM, os.kill)])
def test_a_signal_stops_the_command_without_showing_its_output(
    tmp_path: Path, signum: int, send: Callable[[int, int], None]
) -> None:
    """Ctrl-C reaches the whole process group, whereas make passes SIGTERM only to its own child."""
    command = step(tmp_path, "import os, time; print(f'pid {os.getpid()}'); time.sleep(600)")
    with subprocess.Popen(command, stdout=PIPE, stderr=PIPE, text=True, start_new_session=True) as process:
        assert process.stdout is not None
        pid = next(int(line.split()[-1]) for line in process.stdout if "pid" in line)
        send(process.pid, signum)
        _, errors = process.communicate(timeout=60)
    assert (process.returncode, errors) == (128 + signum, "")
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_a_signal_while_the_command_starts_stops_it_too(tmp_path: Path) -> None:
    runner = textwrap.dedent("""
        import os
        import signal

        from cli import run_step

        def open_terminal_after_a_signal():
            signal.raise_signal(signal.SIGTERM)
            return os.pipe()

        run_step._open_terminal = open_terminal_after_a_signal
        exit(run_step.main())
    """)
    command = [sys.executable, "-c", runner, str(tmp_path / "log"), "installing", "sleep", "600"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (result.returncode, result.stderr) == (128 + signal.SIGTERM, "")
