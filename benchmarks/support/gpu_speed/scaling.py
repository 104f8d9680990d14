"""Shrink the sizes and bandwidths that are built into a worker's storage, by the same factor as its KV cache.

Without this, a prior of 0.2 GB/s would stand for 100 GB/s, and no estimate could ever be too low. Constants are found
by their type and name, so that a new prior is not overlooked. A test in tests/harnesses lists the ones that are found.
"""

from __future__ import annotations

import pkgutil
import re
from dataclasses import fields, is_dataclass, replace
from importlib import import_module
from typing import Any
from unittest.mock import patch

from benchmarks.support.gpu_speed.hardware import CORES, Shape
from segue.continuation.layout import Layout
from segue_worker import kv_transfer, read_cost
from segue_worker.kv_transfer import settings as storage
from segue_worker.kv_transfer.tiers.local import extents
from segue_worker.read_cost import ReadCost
from segue_worker.settings import WorkerSettings

_NAMES_BYTES = re.compile(r"[A-Z_]*(BYTES|SIZES)[A-Z_]*")
_NOT_SCALED = {
    # These belong to formats.
    "OWNER_BYTES",
    "TOKEN_BYTES",
    "TOKEN_ID_BYTES",
    # These split a transfer into pieces. The scaled objects stay whole, which only saves CPU time.
    "BLOCK_BYTES",
    "MAX_PUT_BYTES",
    "PIECE_BYTES",
    "_READ_BLOCK_BYTES",
}
_RAM_ALIGNMENT = 16
"""Replaces 4,096. That would pad a scaled object by 4 %, and host memory would run out before the RAM tier is full."""


def scaled_constants() -> list[str]:
    """Return the dotted names of the storage's constants that hold bytes, a bandwidth or a `ReadCost`."""
    packages = pkgutil.walk_packages(kv_transfer.__path__, f"{kv_transfer.__name__}.")
    modules = [read_cost, *(import_module(package.name) for package in packages)]
    modules.remove(storage)  # The settings are derived at full size, and scaled afterwards.
    names = []
    for module in modules:
        for name, value in vars(module).items():
            if isinstance(value, ReadCost) or (_NAMES_BYTES.fullmatch(name) and name not in _NOT_SCALED):
                names.append(f"{module.__name__}.{name}")
    return names


def scale_storage(shape: Shape) -> None:
    """Scale the constants and the settings of the storage that this process opens later."""
    for name in scaled_constants():
        patch(name, _scale_bytes(pkgutil.resolve_name(name), shape.scale)).start()
    patch.object(extents, "ALIGNMENT", _RAM_ALIGNMENT).start()
    full_size_settings = storage.storage_settings

    def scaled_settings(settings: WorkerSettings, _layout: Layout, worker_id: str = "") -> Any:
        with patch("segue.service.machine.usable_cores", return_value=CORES):
            return _scale_bytes(full_size_settings(settings, shape.layout, worker_id), shape.scale)

    patch.object(storage, "storage_settings", scaled_settings).start()


def _scale_bytes(value: Any, scale: float) -> Any:
    """Divide a number, a tuple of numbers, or the fields of a dataclass that have "bytes" in their names."""
    if isinstance(value, float):
        return value / scale
    if isinstance(value, int):
        return max(1, round(value / scale)) if value else 0
    if isinstance(value, tuple):
        return tuple(_scale_bytes(item, scale) for item in value)
    changes = {}
    for field in fields(value):
        member = getattr(value, field.name)
        if "bytes" in field.name or is_dataclass(member):
            changes[field.name] = _scale_bytes(member, scale)
    return replace(value, **changes)
