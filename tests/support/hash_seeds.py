"""What a program prints in processes of its own whose dictionaries and sets are seeded otherwise."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence

from tests.support.paths import REPO_ROOT


def outputs_with_hash_seeds(code: str, hash_seeds: Sequence[str], within_s: float = 100.0) -> set[str]:
    """The different outputs of `python -c CODE`, stripped. Raises AssertionError with what it said where it fails."""
    said = set()
    for hash_seed in hash_seeds:
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(REPO_ROOT)}
        argv = [sys.executable, "-c", code]
        done = subprocess.run(argv, cwd=REPO_ROOT, env=environment, capture_output=True, text=True, timeout=within_s)
        assert done.returncode == 0, done.stderr
        said.add(done.stdout.strip())
    return said
