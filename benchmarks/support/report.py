"""Summarize measurements and save them with the commit and the machine that produced them."""

from __future__ import annotations

import json
import os
import platform
import re
import statistics
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from tests.support.paths import REPO_ROOT

REPORTS = REPO_ROOT / "reports"


def spread(samples: Iterable[float]) -> dict[str, float]:
    """Return the median and the range of repeated measurements, to four significant digits."""
    values = list(samples)
    summary = {"median": statistics.median(values), "min": min(values), "max": max(values)}
    return {name: float(f"{value:.4g}") for name, value in summary.items()}


def write_report(name: str, results: Mapping[str, object]) -> None:
    """Print `results` and save them as `reports/<name>.json`."""
    text = json.dumps({"benchmark": name, "commit": _commit(), "machine": _machine(), "results": results}, indent=2)
    REPORTS.mkdir(exist_ok=True)
    (REPORTS / f"{name}.json").write_text(text + "\n")
    print(text)


def _machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = model[1] if model else platform.machine()
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{processor}, {os.cpu_count()} cores, {memory_gib:.0f} GiB, Python {platform.python_version()}"


def _commit() -> str:
    command = ["git", "describe", "--always", "--dirty"]
    return subprocess.run(command, cwd=REPO_ROOT, capture_output=True, text=True).stdout.strip() or "unknown"
