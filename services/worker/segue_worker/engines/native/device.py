"""Choose the device, size the KV cache for it, and explain CUDA failures. `factory` uses these at startup."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from segue.nvidia import has_nvidia_driver
from segue.service.errors import StartError
from segue_worker.engines.gpu_warnings import warn_of_unused_gpu
from segue_worker.engines.native.copies import CUDA_SCRATCH_BYTES
from segue_worker.engines.native.model.load import resolve_device
from segue_worker.settings import CPU_KV_BYTES, WorkerSettings

_DRIVER_REMEDY = "check the NVIDIA driver and the PyTorch build, or use --device cpu"
_MEMORY_REMEDY = "free GPU memory, run fewer workers or a smaller model, or use --device cpu"
# The KV cache's part of the GPU memory that is left after the weights. Unlike in vLLM, activations are not profiled, so
# the other part is a margin for them and for the CUDA context.
_KV_FRACTION = 0.8


def choose_device(setting: str) -> torch.device:
    """Resolve the setting `device`, and warn if "auto" leaves a GPU unused.

    Raises:
        UnsupportedDeviceError: If there is no such device.
    """
    device = resolve_device(setting)
    if setting == "auto" and device.type == "cpu" and has_nvidia_driver():
        _explain_missing_cuda()
    return device


def _explain_missing_cuda() -> None:
    if torch.version.cuda is None:
        warn_of_unused_gpu(f"PyTorch {torch.__version__} was built without CUDA", "install its build for CUDA")
        return
    cause = "PyTorch finds no GPU"
    try:
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except RuntimeError as error:  # Only this call gives the driver's own reason.
        cause = _first_line(error)
    warn_of_unused_gpu(cause, f"check CUDA_VISIBLE_DEVICES, and that the driver supports CUDA {torch.version.cuda}")


def choose_kv_cache_bytes(settings: WorkerSettings, device: torch.device) -> int:
    """Choose the KV cache size in bytes. Call this once the weights are on the device.

    Raises:
        StartError: If the weights fill this worker's share of the GPU.
    """
    if settings.kv_cache_bytes is not None:
        return int(settings.kv_cache_bytes)
    if device.type != "cuda":
        return CPU_KV_BYTES
    free, total = torch.cuda.mem_get_info(device)
    # The share is taken from total memory, so that it does not depend on which worker starts first.
    share = total * settings.gpu_memory_utilization
    weight_bytes = torch.cuda.memory_reserved(device)
    if weight_bytes >= share:
        raise StartError(
            f"the weights take {weight_bytes / 2**30:.1f} GiB, but this worker's share of {device} is "
            f"{share / 2**30:.1f} GiB (gpu_memory_utilization={settings.gpu_memory_utilization:.2f})",
            remedy="raise that setting, run fewer workers or a smaller model, or use --device cpu",
        )
    available = min(share - weight_bytes, free) - CUDA_SCRATCH_BYTES
    return int(available * _KV_FRACTION)


@contextmanager
def explain_cuda_errors(device: torch.device) -> Iterator[None]:
    """Turn a failure on a CUDA device into a one-line StartError. Errors on a CPU pass through unchanged."""
    try:
        yield
    except (RuntimeError, torch.cuda.DeferredCudaCallError) as error:
        if device.type != "cuda" or isinstance(error, StartError):
            raise
        detail = _first_line(error)
        remedy = _MEMORY_REMEDY if "out of memory" in detail else _DRIVER_REMEDY
        raise StartError(f"cannot run the model on {device} ({detail})", remedy=remedy) from error


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0]
