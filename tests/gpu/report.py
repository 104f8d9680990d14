"""A pytest plugin that writes the report of `make test-gpu`, for a user to attach to an issue.

The file is written again after each test, so a run that hangs or is interrupted also leaves one.
"""

from __future__ import annotations

import os
import platform
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.engines import DEVICE, VLLM_036

REPORT = Path("reports/gpu.md")
_FAILURE_LINES = 60
_LOG_LINES = 150
_LINE_CHARACTERS = 400
_SECRET_NAME = re.compile("TOKEN|SECRET|KEY|PASSWORD|CREDENTIAL", re.IGNORECASE)
_MIN_SECRET_CHARACTERS = 8  # Shorter values, such as "false", are switches.
_LIST_PACKAGES = """
from importlib.metadata import distributions
names = "vllm", "torch", "triton", "transformers", "flashinfer-python"
print(*sorted(f"{package.name} {package.version}" for package in distributions() if package.name in names), sep=", ")
"""


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Report())


class _Report:
    def __init__(self) -> None:
        gpus = _output(
            "nvidia-smi", "--query-gpu=name,memory.total,compute_cap,driver_version", "--format=csv,noheader"
        )
        self._machine = {
            "Segue": _output("git", "describe", "--always", "--dirty"),
            "System": f"{platform.platform()}, Python {platform.python_version()}",
            "Device": DEVICE,
            "GPUs (name, memory, compute capability, driver)": gpus,
            "vLLM's environment": _output(VLLM_036.python, "-c", _LIST_PACKAGES),
        }
        self._outcomes: dict[str, str] = {}
        self._details: dict[str, list[str]] = {}

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._outcomes[nodeid] = "did not finish"
        self._write()

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._outcomes[report.nodeid] = "failed"
            self._details[report.nodeid] = _excerpt(report.longreprtext, _FAILURE_LINES)
            self._write()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._outcomes[report.nodeid] == "failed" or (report.passed and report.when != "call"):
            return
        details = [f"- {name}: {value}" for name, value in [*report.user_properties, ("seconds", int(report.duration))]]
        if isinstance(report.longrepr, tuple):
            details = [report.longrepr[2]]  # The reason for skipping.
        elif report.failed:
            details += _excerpt(report.longreprtext, _FAILURE_LINES)
            for log in filter(None, (report.capstdout, report.capstderr)):
                details += ["", "The end of the log:", *_excerpt(log, _LOG_LINES)]
        self._outcomes[report.nodeid] = report.outcome
        self._details[report.nodeid] = details
        self._write()

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.write_line(f"The report is in {REPORT}. Please attach it to an issue, also if tests failed.")

    def _write(self) -> None:
        lines = ["# make test-gpu", "", *(f"- {name}: {value}" for name, value in self._machine.items())]
        for test, outcome in self._outcomes.items():
            lines += ["", f"## {outcome}: {test}", "", *self._details.get(test, ())]
        REPORT.parent.mkdir(exist_ok=True)
        REPORT.write_text(_redact("\n".join(lines)) + "\n", encoding="utf-8")


def _output(*command: str) -> str:
    """Return a command's output on one line, or why there is none."""
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"unknown ({error})"
    return "; ".join((result.stdout or result.stderr).splitlines())


def _excerpt(text: str, lines: int) -> list[str]:
    # Redact first, because half of a secret would not be recognized.
    return ["", "````", *(line[:_LINE_CHARACTERS] for line in _redact(text).splitlines()[-lines:]), "````"]


def _redact(text: str) -> str:
    """Remove the secrets of the environment, passwords in URLs and the user's name in paths."""
    for name, value in os.environ.items():
        if _SECRET_NAME.search(name) and len(value) >= _MIN_SECRET_CHARACTERS:
            text = text.replace(value, f"[{name}]")
    return re.sub(r"(?<=://)[^/\s]+@", "", text).replace(f"{Path.home()}/", "~/")
