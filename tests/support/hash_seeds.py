"""Run code under several values of PYTHONHASHSEED, to detect results that depend on the order of a set."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence

from tests.support.paths import REPO_ROOT


def outputs_with_hash_seeds(code: str, hash_seeds: Sequence[str], timeout_s: float = 100.0) -> set[str]:
    """Return the distinct outputs of `python -c CODE`. Deterministic code yields exactly one."""
    outputs = set()
    for hash_seed in hash_seeds:
        env = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(REPO_ROOT)}
        argv = [sys.executable, "-c", code]
        result = subprocess.run(argv, cwd=REPO_ROOT, env=env, capture_output=True, text=True, timeout=timeout_s)
        assert result.returncode == 0, result.stderr
        outputs.add(result.stdout.strip())
    return outputs
