"""Detect NVIDIA's driver without PyTorch, so that `segue up` and the workers agree on whether a machine has one.

`cli/create_venv.py` imports this module before anything is installed, so it uses only the standard library.
"""

from __future__ import annotations

import shutil
from pathlib import Path

# A container may have the device file without nvidia-smi. WSL2 has no device file, but it has the driver's library.
_DRIVER_FILES = ("/dev/nvidiactl", "/usr/lib/wsl/lib/libcuda.so.1")


def has_nvidia_driver() -> bool:
    """Return whether this machine or container has NVIDIA's driver. Its GPUs may still be unusable or missing."""
    return shutil.which("nvidia-smi") is not None or any(Path(path).exists() for path in _DRIVER_FILES)
