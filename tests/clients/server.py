"""Start a cluster through the `segue` executable, because the clients' environment cannot import Segue."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def segue_up(executable: str | Path, model: str, state: Path) -> Iterator[str]:
    """Run a cluster with one worker, and yield its URL without `/v1`."""
    flags = ["--model", model, "--device", "cpu", "--workers", "1", "--port", "0"]
    command = [executable, "up", *flags, "--state", state]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as up, ThreadPoolExecutor() as background:
        try:
            matches = (re.search(r"curl (http://\S+)/v1/", line) for line in up.stdout)
            match = next(filter(None, matches), None)
            assert match, "`segue up` exited before the cluster was ready"
            background.submit(up.stdout.read)  # A full pipe would block the command.
            yield match[1]
        finally:
            up.terminate()
