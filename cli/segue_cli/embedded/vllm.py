"""Check vLLM's interpreter before the local cluster downloads a model or starts a process."""

from __future__ import annotations

import subprocess
from pathlib import Path

from segue_worker.engines.vllm.host.protocol import VLLM_VERSION, VLLM_VERSIONS

_PRINT_VERSION = "import importlib.metadata as m; print(m.version('vllm'))"
_TIMEOUT_S = 60.0


def interpreter_problem(python: str) -> str | None:
    """Return why `python` cannot run the vLLM engine, with the remedy, or None if it can."""
    try:
        result = subprocess.run([python, "-c", _PRINT_VERSION], capture_output=True, text=True, timeout=_TIMEOUT_S)
    except OSError as error:
        problem = "is a folder, so add /bin/python" if Path(python).is_dir() else f"cannot be run ({error.strerror})"
    except subprocess.TimeoutExpired:
        problem = f"did not answer within {_TIMEOUT_S:g} s"
    else:
        version = result.stdout.strip().rpartition("\n")[2]
        if version.partition("+")[0] in VLLM_VERSIONS:
            return None
        problem = f"has vLLM {version}" if version else "has no vLLM"
    return (
        f"{python} {problem}. Pass the interpreter of an environment with vllm=={VLLM_VERSION}, "
        "or run `make up ENGINE=vllm`, which installs one if there is a GPU (docs/vllm.md)"
    )
