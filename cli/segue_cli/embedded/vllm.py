"""Check vLLM's interpreter and complete its arguments, before the local cluster downloads a model.

This module reads only two flags from `--vllm-args`: the tensor parallel size and the context length.
"""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from segue_worker.engines.vllm.command_line import parse_command
from segue_worker.engines.vllm.host.protocol import VLLM_CPU_VERSION, VLLM_VERSION, VLLM_VERSIONS
from segue_worker.engines.vllm.shell_words import split_words

_PRINT_VERSION = "import importlib.metadata as m; print(m.version('vllm'))"
_TIMEOUT_S = 60.0
# Patterns for the flags' names. vLLM accepts any unambiguous prefix of a name.
_TENSOR_PARALLEL_SIZE = r"-tp|--tensor[-a-z]*"
_MAX_MODEL_LEN = r"--max-model[-a-z]*"


def interpreter_problem(python: str, *, on_gpu: bool = False) -> str | None:
    """Return why `python` cannot run the vLLM engine, with the remedy, or None if it can."""
    try:
        result = subprocess.run([python, "-c", _PRINT_VERSION], capture_output=True, text=True, timeout=_TIMEOUT_S)
    except OSError as error:
        problem = "is a folder, so add /bin/python" if Path(python).is_dir() else f"cannot be run ({error.strerror})"
    except subprocess.TimeoutExpired:
        problem = f"did not answer within {_TIMEOUT_S:g} s"
    else:
        version = result.stdout.strip().rpartition("\n")[2]
        release = version.partition("+")[0]  # Any build will do, such as +cu130 or +cpu.
        if on_gpu and release == VLLM_CPU_VERSION:
            return (
                f"{python} has vLLM {version}, which Segue supports only on a CPU. "
                f"To run on a GPU, install vllm=={VLLM_VERSION} in that environment"
            )
        if release in VLLM_VERSIONS:
            return None
        problem = f"has vLLM {version}" if version else "has no vLLM"
    return (
        f"{python} {problem}. Pass the interpreter of an environment with vllm=={VLLM_VERSION}, "
        "or run `make up ENGINE=vllm`, which installs one if there is a GPU (docs/vllm.md)"
    )


def worker_arguments(given: str) -> str:
    """Return the `vllm_args` that `segue up` gives its workers, if the user's `--vllm-args` are `given`.

    Unless the user has set a context length, this adds `--max-model-len auto`, with which vLLM shortens the context
    to fit its KV cache. vLLM would otherwise refuse to start if the model's context is too long, after the download.
    """
    if _value(given, _MAX_MODEL_LEN) is not None or os.environ.get("SEGUE_WORKER_MAX_CONTEXT"):
        return given
    # The flag would be lost after a comment or a pipe, so only the command's own words are kept.
    return " ".join([*(word.source for word in split_words(given)), "--max-model-len auto"])


def gpus_per_worker(arguments: str) -> int:
    """Return the number of GPUs over which vLLM splits a model. An invalid size is left for vLLM to report.

    >>> gpus_per_worker("--dtype float16 -tp 4"), gpus_per_worker("--tensor_parallel_size=2"), gpus_per_worker("")
    (4, 2, 1)
    """
    # The worker refuses every other kind of parallelism.
    size = _value(arguments, _TENSOR_PARALLEL_SIZE) or ""
    is_positive_number = re.fullmatch("0*[1-9][0-9]*", size)
    return int(size) if is_positive_number else 1


def _value(arguments: str, pattern: str) -> str | None:
    """Return the value of the last flag whose name matches, or None if there is no such flag."""
    matching = [flag for flag in parse_command(arguments).flags if re.fullmatch(pattern, flag.name)]
    return next(iter(matching[-1].values), "") if matching else None
