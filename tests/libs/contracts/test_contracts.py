"""The generated protobuf code is up to date, and the reason for avoiding the etcd3 package still applies."""

import subprocess
import sys
from pathlib import Path

from tests.support.paths import REPO_ROOT


def run_generator_check(root: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(root / "protos" / "generate.py"), "--check"], capture_output=True, text=True, timeout=60
    )


def test_generated_code_is_current() -> None:
    result = run_generator_check(REPO_ROOT)
    assert result.returncode == 0, result.stdout + result.stderr


def test_etcd3_package_still_cannot_be_imported() -> None:
    """If this fails, etcd3 supports current protobuf and docs/decisions/0001 should be revisited."""
    result = subprocess.run([sys.executable, "-c", "import etcd3"], capture_output=True, text=True, timeout=60)
    assert result.returncode != 0
    assert "Descriptors cannot be created directly" in result.stderr
