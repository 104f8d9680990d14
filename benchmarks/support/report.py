"""Summarize measurements and save them with the commit and the machine that produced them."""

from __future__ import annotations

import json
import os
import platform
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from tests.support.paths import REPO_ROOT

REPORTS = REPO_ROOT / "reports"
_START_S = time.monotonic()


def spread(samples: Iterable[float]) -> dict[str, float]:
    """Return the median and the range of repeated measurements, to four significant digits."""
    values = list(samples)
    summary = {"median": statistics.median(values), "min": min(values), "max": max(values)}
    return {name: float(f"{value:.4g}") for name, value in summary.items()}


def write_report(name: str, results: Mapping[str, object]) -> None:
    """Print `results` and save them as `reports/<name>.json`."""
    print(save_report(name, results))


def save_report(name: str, results: Mapping[str, object]) -> str:
    """Replace `reports/<name>.json` atomically, and return its text."""
    text = json.dumps({"benchmark": name, "commit": commit(), "machine": machine(), "results": results}, indent=2)
    REPORTS.mkdir(exist_ok=True)
    partial = REPORTS / f"{name}.partial"
    partial.write_text(text + "\n")
    partial.replace(REPORTS / f"{name}.json")
    return text


def earlier_systems(name: str, settings: Mapping[str, object], key: str = "systems") -> dict[str, Any]:
    """Return the results under `key` in the saved report, if it has this machine and the same `settings`."""
    path = REPORTS / f"{name}.json"
    if not path.exists():
        return {}
    report = json.loads(path.read_text())
    if report["machine"] == machine() and report["results"].get("settings") == settings:
        systems: dict[str, Any] = report["results"][key]
        return systems
    progress(f"{path} has other settings, so it is kept as {name}.previous.json")
    path.replace(path.with_suffix(".previous.json"))
    return {}


def progress(message: str) -> None:
    """Print a message with the minutes and seconds since the benchmark started."""
    minutes, seconds = divmod(int(time.monotonic() - _START_S), 60)
    print(f"[{minutes:2}:{seconds:02}] {message}", file=sys.stderr, flush=True)


def machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = model[1] if model else platform.machine()
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{processor}, {os.cpu_count()} cores, {memory_gib:.0f} GiB, Python {platform.python_version()}"


def commit() -> str:
    command = ["git", "describe", "--always", "--dirty"]
    return subprocess.run(command, cwd=REPO_ROOT, capture_output=True, text=True).stdout.strip() or "unknown"
