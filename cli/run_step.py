"""Run one step of an installation for the Makefile, and show its progress in place of its output.

    $ python cli/run_step.py .venv/install.log "installing Segue" python -m pip install .
    installing Segue
      0:42  61.3/190.4 MB 9.1 MB/s eta 0:00:15  Downloading torch-2.13.0.whl (190.4 MB)

A terminal gets one line that is redrawn, and anything else a new line every 30 seconds. The output is appended to the
log, and is shown only if the command fails. The exit status is the command's.

This runs before anything is installed, so it uses only the standard library.
"""

from __future__ import annotations

import argparse
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

REDRAW_INTERVAL_S = 0.2
LINE_INTERVAL_S = 30.0
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_BAR = re.compile("[━╸╺]")
_ERASE_LINE = "\r\x1b[K"
_SIGNAL_STATUS = 128  # A shell reports a death by signal N as 128 + N.


class Output:
    """A command's output as a terminal would show it, so a progress bar counts only in its latest state."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._unfinished = b""

    def add(self, data: bytes) -> list[str]:
        """Take in further output, and return the lines that it finishes."""
        *finished, self._unfinished = (self._unfinished + data).split(b"\n")
        lines = [_visible_text(line) for line in finished]
        self.lines += lines
        return lines

    def latest(self) -> str:
        """Return the figures of the current progress bar, if there is one, and the line before it."""
        last_line = next((line for line in reversed(self.lines) if line.strip()), "")
        parts = [_BAR.sub("", text).strip() for text in (_visible_text(self._unfinished), last_line)]
        return "  ".join(filter(None, parts))


def _visible_text(line: bytes) -> str:
    text = _ESCAPE_SEQUENCE.sub("", line.decode(errors="replace"))
    return text.rstrip("\r").rpartition("\r")[2]


class StatusLine:
    """The elapsed time and the command's latest output."""

    def __init__(self) -> None:
        self._redraws = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
        self._started_at = time.monotonic()
        self._shown_at = self._started_at

    def update(self, output: Output) -> None:
        now = time.monotonic()
        if now - self._shown_at < (REDRAW_INTERVAL_S if self._redraws else LINE_INTERVAL_S):
            return
        self._shown_at = now

        minutes, seconds = divmod(int(now - self._started_at), 60)
        width = shutil.get_terminal_size().columns - 1  # A line that wraps could not be erased.
        text = f"  {minutes}:{seconds:02}  {output.latest()}"[:width]
        print(_ERASE_LINE + text if self._redraws else text + "\n", end="", flush=True)

    def erase(self) -> None:
        if self._redraws:
            print(_ERASE_LINE, end="", flush=True)


def run(command: list[str], log: Path) -> int:
    """Run the command to its end, and return its exit status."""
    process: subprocess.Popen[bytes] | None = None
    stop_signals = []

    def note_signal(signum: int, _frame: object) -> None:
        stop_signals.append(signum)
        # Ctrl-C reaches the command by itself, and a second one would cut its cleanup.
        if process is not None and signum != signal.SIGINT:
            process.send_signal(signum)

    signal.signal(signal.SIGINT, note_signal)
    signal.signal(signal.SIGTERM, note_signal)

    reader, writer = _open_terminal()
    # The status line would hide a prompt for an index's password, so pip must fail instead of waiting.
    environment = {**os.environ, "TERM": "xterm", "PIP_NO_INPUT": "1"}
    process = subprocess.Popen(command, stdout=writer, stderr=writer, env=environment)
    os.close(writer)
    if stop_signals:  # The command may have missed that signal, and has nothing to clean up yet.
        process.terminate()

    output = Output()
    status_line = StatusLine()
    with log.open("a", encoding="utf-8") as file:
        for data in _read(reader, process):
            file.writelines(line + "\n" for line in output.add(data))
            file.flush()
            status_line.update(output)
    status = process.wait()
    status_line.erase()

    if stop_signals:
        return _SIGNAL_STATUS + stop_signals[0]
    if status != 0:
        print(*output.lines, f"This step failed. Its output is also in {log}.", sep="\n", file=sys.stderr)
    return status if status >= 0 else _SIGNAL_STATUS - status


def _open_terminal() -> tuple[int, int]:
    """Return both ends of a pseudo-terminal, because pip draws its progress only there, or failing that of a pipe."""
    try:
        return os.openpty()
    except OSError:
        return os.pipe()


def _read(reader: int, process: subprocess.Popen[bytes]) -> Iterator[bytes]:
    """Yield the process's output, and b"" now and then while it is silent. A final newline finishes its last line."""
    while True:
        has_exited = process.poll() is not None
        is_readable, _, _ = select.select([reader], [], [], REDRAW_INTERVAL_S)
        try:
            data = os.read(reader, 1 << 16) if is_readable else b""
        except OSError:  # This is how Linux reports that the terminal's other end is closed.
            break
        if not data and (is_readable or has_exited):
            break
        yield data
    yield b"\n"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("log", type=Path)
    parser.add_argument("title")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()

    print(options.title, flush=True)
    return run(options.command, options.log)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except OSError as error:
        sys.exit(str(error))
