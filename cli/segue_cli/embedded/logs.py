"""Write the output of a local cluster's processes to log files, and show the important lines on the terminal."""

from __future__ import annotations

import errno
import os
import re
import shutil
from pathlib import Path

from rich.console import Console
from rich.text import Text

_MAX_FILE_BYTES = 32 << 20
# etcd allocates its log in files of this size, so it fails before the last byte is taken.
_MIN_FREE_BYTES = 64_000_000
# A warning or error of a Segue service in either log format, or a notice from the process supervisor.
_WARNING = re.compile(r'[\d:.]+ (warning|error) |\{"time": "[^"]+", "level": "(warning|error)"|supervisor: ')
# The messages with which `segue.service.lifecycle` reports a fatal error.
_START_FAILURE = re.compile("cannot start: |stopping on a failure")


class ClusterLogs:
    """A `children.Sink` that keeps one rotating file per process, named `<process>.log`.

    A full disk is reported once. Until there is space again, warnings stay off the console, where they would bury
    their cause.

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
        self._reported_errnos: set[int | None] = set()
        self._disk_is_full = False

    def __call__(self, process: str, line: str) -> None:
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            self._check_free_space()
            self._append(self.path(process), line)
        except OSError as error:
            self._report_once(error)
        warning = _WARNING.match(line) and not (self.starting and _START_FAILURE.search(line))
        if self._verbose or (warning and not self._disk_is_full):
            prefix = (f"{process:<10} | ", "yellow" if warning else "cyan")
            self._console.print(Text.assemble(prefix, line), soft_wrap=True)

    def path(self, process: str) -> Path:
        """Return the log file of a process."""
        return self.folder / f"{process}.log"

    def _check_free_space(self) -> None:
        was_full = self._disk_is_full
        self._disk_is_full = shutil.disk_usage(self.folder).free < _MIN_FREE_BYTES
        if self._disk_is_full:
            self._report_once(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
        elif was_full:
            self._reported_errnos.clear()

    def _append(self, path: Path, line: str) -> None:
        """The file does not stay open, so that deleting it frees its space on a full disk."""
        with path.open("ab") as file:
            file.write(f"{line}\n".encode(errors="replace"))
            size = file.tell()
        if size >= _MAX_FILE_BYTES:
            path.replace(f"{path}.1")

    def _report_once(self, error: OSError) -> None:
        if error.errno in self._reported_errnos:
            return
        self._reported_errnos.add(error.errno)
        message = (
            f"segue up: cannot write to {self.folder} ({error.strerror}); "
            "free some space or make it writable. Until then, logs, warnings and new data may be lost"
        )
        self._console.print(Text(message, "yellow"), soft_wrap=True)
