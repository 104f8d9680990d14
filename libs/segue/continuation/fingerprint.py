"""The model fingerprint. Two workers can share KV cache if and only if their fingerprints are equal.

    fingerprint = H("fingerprint", "weights", w, "arch", a, "layout", l, "variant", v)

H is `hashing.derive`. No input depends on file names, sharding, repository revisions or library versions, so a model
keeps its cache when it is moved, resharded or downloaded again.

Frozen (stored caches depend on it):

- w is the raw hash H("weights", ...) over the tensors, sorted by name. Each tensor contributes its name, safetensors
  dtype, number of dimensions, each dimension, and the raw BLAKE3 hash of its little-endian bytes. The number of
  dimensions makes the flat sequence of fields unambiguous.
- a and l are canonical JSON, and v is `NumericVariant.text`.
- With a cache version n above 0, the fingerprint is H("cache version", the raw hash above, n).
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from segue.continuation.canonical import JsonValue, canonical_json
from segue.continuation.errors import IdentityError
from segue.continuation.hashing import Field, derive, to_raw
from segue.continuation.layout import Layout

_VARIANT_PART = re.compile(r"[a-z0-9][a-z0-9_-]*")


@dataclass(frozen=True, slots=True)
class TensorIdentity:
    """A weight tensor's name, safetensors dtype (such as "F32"), shape, and the hex BLAKE3 hash of its bytes."""

    name: str
    dtype: str
    dims: tuple[int, ...]
    blake3: str


@dataclass(frozen=True, slots=True)
class NumericVariant:
    """The execution choices that affect a model's numerical results, such as `cpu.float32.none.paged.fp32.1`.

    They are one of the four inputs of the fingerprint, and so only a part of what makes a model variant.

    No field may be "auto", because two workers could resolve it differently and still share a fingerprint.

    Attributes:
        dtype: The compute dtype.
        quant: The quantization scheme, or "none".
        attention: The attention implementation.
        head_product: How the LM head's matrix product is computed.
        revision: Incremented when a kernel change alters results by more than rounding.
    """

    device: str
    dtype: str
    quant: str
    attention: str
    head_product: str
    revision: int

    def __post_init__(self) -> None:
        for name in ("device", "dtype", "quant", "attention", "head_product"):
            value = getattr(self, name)
            if value == "auto" or not _VARIANT_PART.fullmatch(value):
                raise IdentityError(
                    f"variant {name} is {value!r}: resolve it to lowercase letters, digits, '_' or '-' (never 'auto')"
                )
        if self.revision < 0:
            raise IdentityError(f"variant revision is {self.revision}: expected an integer from 0")

    @property
    def text(self) -> str:
        """The fields joined by dots, as hashed into the fingerprint."""
        return ".".join((self.device, self.dtype, self.quant, self.attention, self.head_product, str(self.revision)))


def weights(tensors: Iterable[TensorIdentity]) -> str:
    """Return the hex hash of a model's weight tensors, regardless of their order.

    It is an input of both the fingerprint and the weights hash.

    Raises:
        IdentityError: If there are no tensors, a name repeats, or a hash or dimension is invalid.
    """
    fields: list[Field] = []
    previous: str | None = None
    for tensor in sorted(tensors, key=lambda tensor: tensor.name):
        if tensor.name == previous:
            raise IdentityError(f"weights hold two tensors named {tensor.name!r}: pass each stored tensor once")
        previous = tensor.name
        fields += (tensor.name, tensor.dtype, len(tensor.dims), *tensor.dims)
        fields.append(to_raw(tensor.blake3, f"blake3 of {tensor.name!r}"))
    if not fields:
        raise IdentityError("weights hold no tensors: check that the model folder has safetensors files")
    return derive("weights", *fields).hex()


def fingerprint(weights_id: str, arch: Mapping[str, JsonValue], layout: Layout, variant: NumericVariant) -> str:
    """Return the model fingerprint as 64 hex digits.

    Args:
        weights_id: The result of `weights`.
        arch: Architecture fields from Segue's model descriptor. Do not pass a whole transformers config, which
            changes between library versions.
        layout: The model's layer groups.
        variant: The execution choices that affect numerics.
    """
    return derive(
        "fingerprint",
        "weights", to_raw(weights_id, "weights"),
        "arch", canonical_json(arch),
        "layout", layout.json,
        "variant", variant.text,
    ).hex()  # fmt: skip


def with_cache_version(base_fingerprint: str, cache_version: int) -> str:
    """Return the fingerprint of a worker with this `cache_version` setting, given the result of `fingerprint`.

    Every tier stores KV cache under the fingerprint, so a new version starts with an empty cache.
    """
    if cache_version == 0:
        return base_fingerprint
    return derive("cache version", to_raw(base_fingerprint, "fingerprint"), cache_version).hex()
