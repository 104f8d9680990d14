"""Identify a model's weights by their content, wherever the files came from.

Hashing the weights takes about half a second per GB. The hash is cached in the model folder for as long as the files
keep their names, sizes and modification times. A read-only folder is hashed every time.
"""

from __future__ import annotations

import json
import mmap
import os
from pathlib import Path

from segue.continuation import fingerprint as identities
from segue.continuation.fingerprint import TensorIdentity
from segue.continuation.hashing import content_id
from segue.models.errors import ModelFilesError

IDENTITY_FILE = ".segue-identity.json"
_VERSION = 1


def weights_identity(folder: Path) -> str:
    """Return the hex hash of a folder's safetensors weights. It does not depend on how they are sharded."""
    files = sorted(folder.glob("*.safetensors"))
    if not files:
        raise ModelFilesError(
            f"{folder} has no .safetensors file", "Save the model with safetensors (other weight formats are not read)"
        )
    file_stats = {file.name: [stat.st_size, stat.st_mtime_ns] for file in files for stat in [file.stat()]}
    cache = folder / IDENTITY_FILE
    cached = _read_cached_hash(cache, file_stats)
    if cached is not None:
        return cached
    weights = identities.weights([tensor for file in files for tensor in tensor_identities(file)])
    _write_cached_hash(cache, {"version": _VERSION, "files": file_stats, "weights": weights})
    return weights


def tensor_identities(file: Path) -> list[TensorIdentity]:
    """Return the name, dtype, shape and content hash of each tensor in a safetensors file."""
    with file.open("rb") as handle:
        try:
            with mmap.mmap(handle.fileno(), 0, access=mmap.ACCESS_READ) as mapped, memoryview(mapped) as view:
                # The file holds an 8-byte header size, a JSON header, and then the tensor data.
                header_size = int.from_bytes(view[:8], "little")
                header = json.loads(bytes(view[8 : 8 + header_size]))
                header.pop("__metadata__", None)
                tensors: list[TensorIdentity] = []
                for name, entry in header.items():
                    begin, end = entry["data_offsets"]
                    if 8 + header_size + end > len(view):
                        raise ValueError(f"tensor {name!r} ends past the file")
                    with view[8 + header_size + begin : 8 + header_size + end] as raw:
                        tensors.append(TensorIdentity(name, entry["dtype"], tuple(entry["shape"]), content_id(raw)))
        except (ValueError, KeyError) as error:
            raise ModelFilesError(
                f"{file} is not a valid safetensors file ({error})", "Fetch or convert it again"
            ) from error
    if not tensors:
        raise ModelFilesError(f"{file} holds no tensors", "Fetch or convert it again")
    return tensors


def _read_cached_hash(cache: Path, file_stats: dict[str, list[int]]) -> str | None:
    try:
        content = json.loads(cache.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None
    if not isinstance(content, dict) or content.get("version") != _VERSION or content.get("files") != file_stats:
        return None
    weights = content.get("weights")
    return weights if isinstance(weights, str) and len(weights) == 64 else None


def _write_cached_hash(cache: Path, content: dict[str, object]) -> None:
    temporary = cache.with_name(f"{cache.name}.{os.getpid()}")
    try:
        temporary.write_text(json.dumps(content, indent=1), encoding="utf-8")
        temporary.replace(cache)
    except OSError:
        temporary.unlink(missing_ok=True)
