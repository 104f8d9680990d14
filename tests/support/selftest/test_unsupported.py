"""The test summary lists the tests that this machine cannot run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.paths import REPO_ROOT


def test_unsupported_tests_are_counted_by_reason(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(
        "import pytest\n"
        "def test_a(): pytest.skip('unsupported here: no mounts')\n"
        "def test_b(): pytest.skip('unsupported here: no mounts')\n"
        "def test_c(): pytest.skip('another reason')\n"
        "def test_d(): pass\n"
    )
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", "-p", "no:cacheprovider", str(tmp_path)],
        cwd=REPO_ROOT,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "unsupported here: no mounts (2)" in result.stdout
    assert "another reason" not in result.stdout
