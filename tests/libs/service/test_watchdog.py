"""A shutdown step that blocks the event loop cannot keep the process alive."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.paths import REPO_ROOT


@pytest.mark.slow
def test_a_stuck_process_is_ended_by_its_watchdog() -> None:
    program = "import time; from segue.service.lifecycle import _exit_after; _exit_after(0.2, 1); time.sleep(600)"
    ended = subprocess.run([sys.executable, "-c", program], cwd=REPO_ROOT, capture_output=True, text=True, timeout=90)
    assert ended.returncode == 1
    assert "shutdown is stuck after 0.2 s" in ended.stderr
