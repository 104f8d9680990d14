"""Write the output of a local cluster's processes to log files, and show the important lines on the terminal."""

from __future__ import annotations

import logging
import re
from logging.handlers import RotatingFileHandler
from pathlib import Path

from rich.console import Console
from rich.text import Text

_MAX_FILE_BYTES = 32 << 20
# A warning or error of a Segue service in either log format, or a notice from the process supervisor.
_WARNING = re.compile(r'[\d:.]+ (warning|error) |\{"time": "[^"]+", "level": "(warning|error)"|supervisor: ')
# The messages with which `segue.service.lifecycle` reports a fatal error.
_START_FAILURE = re.compile("cannot start: |stopping on a failure")


class ClusterLogs:
    """A `children.Sink` that keeps one rotating file per process, named `<process>.log`.

    Args:
        folder: Where the files go. It is created with the first line.
        console: Receives warnings and errors.
        verbose: Send every line to the console.

    Attributes:
        starting: While this is set, fatal errors stay off the console, because the failed start reports the first one.
    """

    def __init__(self, folder: Path, console: Console, *, verbose: bool) -> None:
        self.folder = folder
        self.starting = True
        self._console = console
        self._verbose = verbose
        self._files: dict[str, RotatingFileHandler] = {}

    def __call__(self, process: str, line: str) -> None:
        if process not in self._files:
            self.folder.mkdir(parents=True, exist_ok=True)
            self._files[process] = RotatingFileHandler(
                self.path(process), maxBytes=_MAX_FILE_BYTES, backupCount=1, encoding="utf-8"
            )
        self._files[process].handle(logging.makeLogRecord({"msg": line}))
        warning = _WARNING.match(line) and not (self.starting and _START_FAILURE.search(line))
        if warning or self._verbose:
            prefix = (f"{process:<10} | ", "yellow" if warning else "cyan")
            self._console.print(Text.assemble(prefix, line), soft_wrap=True)

    def path(self, process: str) -> Path:
        """Return the log file of a process."""
        return self.folder / f"{process}.log"

    def close(self) -> None:
        """Close the files."""
        for file in self._files.values():
            file.close()
