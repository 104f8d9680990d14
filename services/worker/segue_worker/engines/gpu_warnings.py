"""Startup warnings of the native and vLLM engines, for a worker that runs more slowly than its GPU would allow."""

from __future__ import annotations

from segue.service.logs import get_logger

log = get_logger(__name__)


def warn_of_unused_gpu(cause: str, remedy: str) -> None:
    """Report that the device "auto" has become the CPU on a machine with NVIDIA's driver."""
    log.warning(
        "running on the CPU, although this machine has an NVIDIA driver",
        cause=cause,
        remedy=f"{remedy}, or pass --device cpu if you want the CPU",
    )


def warn_of_unpinned_memory(size: int, cause: str) -> None:
    """Report that CUDA has refused to pin `size` bytes of host memory."""
    log.warning(
        "cannot pin host memory, so copies of KV cache to and from the GPU will be slower",
        size_mib=size >> 20,
        cause=cause,
        remedy="lower ram_bytes (SEGUE_WORKER_RAM_BYTES), or raise the limits on memory and locked memory",
    )
