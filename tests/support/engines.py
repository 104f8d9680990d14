"""The device and the vLLM interpreter that tests use. `make test-gpu` changes both through the environment."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import Literal

from tests.support.paths import REPO_ROOT

DEVICE = os.environ.get("SEGUE_TEST_DEVICE", "cpu")
"""`cpu` or `cuda`. Tests run in float32 on both, because they compare tokens exactly."""

VLLM_PYTHON = os.environ.get("SEGUE_TEST_VLLM_PYTHON", str(REPO_ROOT / f".venv-vllm-{DEVICE}/bin/python"))
"""The interpreter that has vLLM. Tests marked `vllm` are reported as unsupported if the default one does not exist."""

VLLM_BLOCK_SIZE = 32
"""The smallest block size that vLLM supports on both devices."""

SLOW_GPU_PREFILL = {"lanes": "1", "max_num_batched_tokens": "4"} if DEVICE == "cuda" else {}
"""Worker settings under which a restore beats prefill, although a GPU runs small models faster than a disk reads."""


def vllm_settings(arguments: str = "", *, compiled: bool = False) -> dict[str, str]:
    """Return the worker settings for a small vLLM engine, with further vLLM `arguments`.

    On a CPU the model runs eagerly unless `compiled` is set, because compiling takes minutes. On a GPU it is always
    compiled, because the tests must cover CUDA graphs.
    """
    eager = "--enforce-eager" if DEVICE == "cpu" and not compiled else ""
    return {
        "engine": "vllm",
        "vllm_python": VLLM_PYTHON,
        "vllm_args": f"{eager} {arguments}".strip(),
        "engine_timeout_s": "900",  # A long prefill on a busy machine must not count as a hang.
        "device": DEVICE,
        "dtype": "float32",
        "page_size": str(VLLM_BLOCK_SIZE),
        "kv_cache_bytes": "512MiB",
        # vLLM starts only if this share of the GPU is free, and tests run several engines at once.
        "gpu_memory_utilization": "0.1",
    }


def vllm_python_with_runner(runner: Literal["v1", "v2"], folder: Path) -> str:
    """Write a script into `folder` that stands in for `VLLM_PYTHON` and selects a model runner. GPUs default to V2."""
    command = ["env", f"VLLM_USE_V2_MODEL_RUNNER={int(runner == 'v2')}"]
    if (runner, DEVICE) == ("v2", "cpu"):
        command.append(f"PYTHONPATH={Path(__file__).with_name('vllm_v2')}")
    script = folder / "python"
    script.write_text(f'#!/bin/sh\nexec {shlex.join([*command, VLLM_PYTHON])} "$@"\n')
    script.chmod(0o755)
    return str(script)
