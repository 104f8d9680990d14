"""Replace a model's linear layers with ones whose weights are packed for an x86 CPU's matrix kernels.

A plain matrix product rearranges its weights on every call, which takes most of a decode step. Packing does that once,
when `load.py` calls `pack_linear_layers` at startup.

The operators are private to PyTorch, whose version is pinned, so this module is the only one that uses them.
"""

from __future__ import annotations

import os
import platform
from concurrent.futures import ThreadPoolExecutor
from typing import cast

import torch
from torch import Tensor, nn

from segue.models.errors import UnsupportedArchitectureError, UnsupportedDeviceError

# Below this size, oneDNN's overhead for each call and for each new batch size exceeds the gain.
_MIN_PACKED_WEIGHTS = 1 << 16
_SMALLEST_FLOAT16 = 2.0**-24  # The smallest positive value.
_BLOCK_WEIGHTS = 1 << 18  # Temporaries of this size stay in the CPU's cache, which makes a scan three times faster.
_MAX_PACKING_THREADS = 4

# oneDNN compiles a kernel of about 0.6 MB for each matrix shape and batch size, in about 2 ms. It and PyTorch each keep
# 1,024 by default, which prompts of different lengths would soon fill. They read these variables at first use.
os.environ.setdefault("ONEDNN_PRIMITIVE_CACHE_CAPACITY", "96")
os.environ.setdefault("LRU_CACHE_CAPACITY", "96")


class Float32Linear(nn.Module):
    """A linear layer on oneDNN. Its results differ from `nn.Linear`'s only by rounding."""

    def __init__(self, linear: nn.Linear) -> None:
        super().__init__()
        self._weight = torch.ops.mkldnn._reorder_linear_weight(linear.weight.data, None)  # No batch size hint.
        self._bias = None if linear.bias is None else linear.bias.data

    def forward(self, inputs: Tensor) -> Tensor:
        # The last three arguments select no fused activation: its name, its scalars and its algorithm.
        return cast(
            Tensor, torch.ops.mkldnn._linear_pointwise.default(inputs, self._weight, self._bias, "none", [], "")
        )


class Float16Linear(nn.Module):
    """A linear layer on FBGEMM that stores its weights in float16 and computes in float32.

    Raises:
        UnsupportedArchitectureError: If a weight is too large for float16. FBGEMM would clamp it.
    """

    def __init__(self, linear: nn.Linear) -> None:
        super().__init__()
        largest = max(abs(float(extreme)) for extreme in linear.weight.aminmax())
        if largest > torch.finfo(torch.float16).max:
            raise UnsupportedArchitectureError(
                f"the model has a weight of {largest:g}, which does not fit float16", "Use --quantization none"
            )
        self._packed = torch.ops.quantized.linear_prepack_fp16(linear.weight.data, linear.bias)

    def forward(self, inputs: Tensor) -> Tensor:
        return cast(Tensor, torch.ops.quantized.linear_dynamic_fp16.default(inputs, self._packed))


def check_quantization(quantization: str, device: torch.device) -> None:
    """Raise `UnsupportedDeviceError` unless the device can store weights as `quantization`, "none" or "float16"."""
    if quantization != "none" and not _can_pack(device):
        raise UnsupportedDeviceError(
            f"quantization {quantization!r} needs an x86-64 CPU, but the device is {device} on {platform.machine()}",
            "Use --quantization none; on a GPU, --dtype chooses the weights' precision",
        )


def suits_float16(module: nn.Module, device: torch.device) -> bool:
    """Return whether the linear layers can be packed in float16 without loss.

    That is usual for a model that was saved in 16 bits. Errors below float16's smallest value are ignored.
    """
    if not _can_pack(device):
        return False
    weights = (layer.weight for layer in module.modules() if type(layer) is nn.Linear)
    blocks = (block for weight in weights for block in torch.split(weight.flatten(), _BLOCK_WEIGHTS))
    rounding_errors = (float((block.half().float() - block).abs().max()) for block in blocks)
    return all(error < _SMALLEST_FLOAT16 for error in rounding_errors)


def pack_linear_layers(module: nn.Module, device: torch.device, quantization: str) -> None:
    """Replace the `nn.Linear` layers inside `module`. On devices other than an x86-64 CPU, they stay as they are."""
    if not _can_pack(device):
        return

    def pack(name: str) -> None:
        # Looking a layer up only now lets each original weight be freed as soon as it is packed.
        linear = cast(nn.Linear, module.get_submodule(name))
        if quantization == "float16":
            module.set_submodule(name, Float16Linear(linear))
        elif linear.weight.numel() >= _MIN_PACKED_WEIGHTS:
            module.set_submodule(name, Float32Linear(linear))

    names = [name for name, layer in module.named_modules() if type(layer) is nn.Linear]
    # FBGEMM packs a layer on one core, which takes about 30 s for a billion weights.
    with ThreadPoolExecutor(min(torch.get_num_threads(), _MAX_PACKING_THREADS), thread_name_prefix="pack") as threads:
        list(threads.map(pack, names))


def _can_pack(device: torch.device) -> bool:
    return device.type == "cpu" and platform.machine() == "x86_64" and torch.backends.mkldnn.is_available()  # type: ignore[no-untyped-call]
