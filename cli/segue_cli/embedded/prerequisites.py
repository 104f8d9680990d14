"""Check what a GPU needs besides Python packages: a recent driver and card and, for vLLM, a C compiler.

`make up` runs these checks through `cli/create_venv.py` before anything is installed, so this module uses only the
standard library. "The pinned packages" are the builds of PyTorch and vLLM that `make` installs.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

USE_THE_CPU = 'To run on the CPU instead, use the native engine with --device cpu, as in `make up ARGS="--device cpu"`.'

_CUDA_VERSION = 13
"""The major version of CUDA in the pinned builds of PyTorch and vLLM."""
_OLDEST_DRIVER = 580
_OLDEST_COMPUTE_CAPABILITY = 7.5
_PRINT_HEADERS = "import sysconfig; print(sysconfig.get_python_version(), sysconfig.get_path('include'))"
_TIMEOUT_S = 60.0


def gpus_are_hidden() -> bool:
    """Return whether the user has hidden all GPUs with CUDA_VISIBLE_DEVICES."""
    return os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")


def driver_problem() -> str | None:
    """Return why the installed NVIDIA driver cannot run the pinned packages, with the remedy, or None."""
    if not shutil.which("nvidia-smi"):
        return None

    answer = _nvidia_smi("--query-gpu=driver_version", "--format=csv,noheader")
    driver = re.match(r"(?P<major>\d+)\.[\d.]+", answer)
    if driver is None:
        return f"The NVIDIA driver does not work, for nvidia-smi says {answer!r}. Reboot, or install the driver again."
    if int(driver["major"]) >= _OLDEST_DRIVER:
        return None

    # With NVIDIA's forward compatibility package, an older driver reports a newer CUDA.
    cuda = re.search(r"CUDA Version *: *(\d+)", _nvidia_smi("--query"))
    if cuda and int(cuda[1]) >= _CUDA_VERSION:
        return None
    return (
        f"The NVIDIA driver is {driver[0]}, but PyTorch and vLLM use CUDA {_CUDA_VERSION}, which needs "
        f"{_OLDEST_DRIVER} or newer. Upgrade the driver, or rent a machine with CUDA {_CUDA_VERSION}."
    )


def old_gpu_problem() -> str | None:
    """Return a message if every GPU is too old for the pinned packages, or None."""
    answer = _nvidia_smi("--query-gpu=compute_cap", "--format=csv,noheader")
    capabilities = [float(line) for line in re.findall(r"^\d+\.\d$", answer, re.MULTILINE)]
    if not capabilities or max(capabilities) >= _OLDEST_COMPUTE_CAPABILITY:
        return None
    return (
        f"The newest GPU here has compute capability {max(capabilities)}, but CUDA {_CUDA_VERSION} needs "
        f"{_OLDEST_COMPUTE_CAPABILITY} or more, as in a T4 or an RTX 2060."
    )


def compiler_problem(python: str) -> str | None:
    """Return why Triton could not compile vLLM's kernels for this interpreter, with the remedy, or None."""
    last_line = _output([python, "-c", _PRINT_HEADERS]).rpartition("\n")[2]
    version, _, headers = last_line.partition(" ")
    # Triton looks for a compiler in the same way.
    compilers = [os.environ["CC"]] if os.environ.get("CC") else ["gcc", "clang"]

    missing = {}  # A description of each missing item, by the Debian package that provides it.
    if not any(map(shutil.which, compilers)):
        missing["gcc"] = f"a C compiler ({' or '.join(compilers)})"
    if not Path(headers, "Python.h").exists():
        missing[f"python{version}-dev"] = f"Python.h in {headers}"
    if not missing:
        return None
    return (
        f"vLLM compiles kernels when it starts, and this machine lacks {' and '.join(missing.values())}. "
        f"On Debian and Ubuntu, run `sudo apt install {' '.join(missing)}`."
    )


def _nvidia_smi(*arguments: str) -> str:
    return _output(["nvidia-smi", *arguments])


def _output(command: list[str]) -> str:
    """Return a command's output, or else its error."""
    try:
        result = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return result.stdout.strip() or result.stderr.strip()
