"""Find the GPUs that the workers can use, before the local cluster downloads a model or starts a process.

`find_gpus` runs a short script in the engine's Python environment, because only that environment's PyTorch can tell
whether its build suits the driver. CUDA then also interprets CUDA_VISIBLE_DEVICES, with its UUIDs and MIG instances,
and numbers the GPUs as it will for the workers.
"""

from __future__ import annotations

import json
import os
import subprocess
from typing import TypedDict

from segue.nvidia import has_nvidia_driver
from segue_cli.embedded import prerequisites
from segue_cli.embedded.placement import Gpu

# Prints a JSON list of `_ListedGpu`, or exits with the reason why CUDA is unusable.
_PRINT_GPUS = """
import json, re, sys, torch
if not torch.backends.cuda.is_built():
    sys.exit("it is a build for CPUs. If make installed it, delete " + sys.prefix + " and run make again")
try:
    torch.cuda.init()
except Exception as error:
    sys.exit(str(error).strip().splitlines()[0])
oldest = min(map(int, re.findall(r"sm_([0-9]+)", " ".join(torch.cuda.get_arch_list()))), default=0)
gpus = []
for index in range(torch.cuda.device_count()):
    major, minor = torch.cuda.get_device_capability(index)
    gpus.append({"name": torch.cuda.get_device_name(index), "is_supported": 10 * major + minor >= oldest})
print(json.dumps(gpus))
"""
_TIMEOUT_S = 300.0  # The first import of torch can take minutes on a network disk.


class GpuError(RuntimeError):
    """The GPUs cannot be used. The message includes the remedy."""


class _ListedGpu(TypedDict):
    """A visible GPU. It is supported if its compute capability is at least the oldest that PyTorch was built for."""

    name: str
    is_supported: bool


def find_gpus(device: str, python: str, *, needs_compiler: bool) -> tuple[Gpu, ...]:
    """Return the GPUs that `device` stands for. There are none only if the workers are to run on the CPU.

    Args:
        device: `auto`, `cpu`, `cuda` or `cuda:N`, where N counts the visible GPUs.
        python: The interpreter that will run the model.
        needs_compiler: Whether the engine compiles kernels.

    Raises:
        GpuError: If the machine has a GPU that cannot be used, or lacks the one that `device` names.
    """
    if device == "cpu":
        return ()
    if device == "auto" and (prerequisites.gpus_are_hidden() or not has_nvidia_driver()):
        return ()

    listed = _list_gpus(python)
    if needs_compiler:
        problem = prerequisites.compiler_problem(python)
        if problem:
            raise GpuError(f"{problem}\n{prerequisites.USE_THE_CPU}")

    # A worker selects its GPUs through its own CUDA_VISIBLE_DEVICES, so each GPU needs the id that it has there.
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    ids = [entry.strip() for entry in visible.split(",")] if visible else map(str, range(len(listed)))
    # CUDA ignores an invalid entry and all after it, so it may list fewer GPUs than there are entries.
    chosen = list(zip(ids, listed, strict=False))

    if ":" in device:
        index = int(device.partition(":")[2])
        if index >= len(chosen):
            raise GpuError(f"There is no {device}: the last visible GPU is cuda:{len(chosen) - 1}.")
        chosen = [chosen[index]]

    for gpu_id, gpu in chosen:
        if not gpu["is_supported"]:
            raise GpuError(
                f"GPU {gpu_id} ({gpu['name']}) is too old for the PyTorch of {python}. "
                f"List only newer ones in CUDA_VISIBLE_DEVICES.\n{prerequisites.USE_THE_CPU}"
            )
    return tuple(Gpu(gpu_id, gpu["name"]) for gpu_id, gpu in chosen)


def _list_gpus(python: str) -> list[_ListedGpu]:
    """Return the GPUs that this interpreter's PyTorch sees, or raise GpuError with the likely causes."""
    command = [python, "-c", _PRINT_GPUS]
    try:
        result = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        reason = f"it did not answer within {_TIMEOUT_S:g} s"
    else:
        if result.returncode == 0:
            listed: list[_ListedGpu] = json.loads(result.stdout.splitlines()[-1])
            return listed
        last_error_line = result.stderr.strip().rpartition("\n")[2]
        reason = last_error_line or f"it exited with code {result.returncode}"

    lines = [f"The PyTorch of {python} cannot use a GPU: {reason.rstrip('.')}."]
    if "CUDA_VISIBLE_DEVICES" in os.environ:
        lines.append(f"CUDA_VISIBLE_DEVICES is {os.environ['CUDA_VISIBLE_DEVICES']!r}.")
    problem = prerequisites.driver_problem()
    if problem:
        lines.append(problem)
    raise GpuError("\n".join([*lines, prerequisites.USE_THE_CPU]))
