"""The KV cache layout of a model, and the positions needed to restore a prefix.

Layers with the same KV shape, dtype and attention window form a group. A chunk is stored as one object per group.

The boundary is the number of prefix tokens to restore. For boundary P, a full-attention group needs positions [0, P),
and a group with sliding window w needs only [max(0, P - w), P). Keeping w positions works whether or not a model counts
the query in its window. A chunk without its sliding-window objects is therefore still useful for much later boundaries.

The boundary may fall inside a chunk, for example because the last prompt token must be recomputed for its logits. The
whole chunk is then fetched and its extra rows are ignored.

Frozen (stored caches depend on it): the group names and `Layout.json`, which are part of the model fingerprint.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from segue.continuation.canonical import canonical_json
from segue.continuation.errors import IdentityError

# Maps a dtype to its safetensors name and its size in bytes.
DTYPES: dict[str, tuple[str, int]] = {"float32": ("F32", 4), "float16": ("F16", 2), "bfloat16": ("BF16", 2)}

_GROUP_NAME = re.compile(r"(?:full|w([1-9][0-9]*))-kv([1-9][0-9]*)-d([1-9][0-9]*)-([a-z0-9]+)")


@dataclass(frozen=True, slots=True)
class LayerSpec:
    """The KV shape of one layer. `window` is the sliding window in tokens, or None for full attention."""

    index: int
    window: int | None
    kv_heads: int
    head_dim: int
    dtype: str


@dataclass(frozen=True, slots=True)
class LayerGroup:
    """Layers that share a KV shape, dtype and window. `layers` holds their indices in ascending order."""

    window: int | None
    kv_heads: int
    head_dim: int
    dtype: str
    layers: tuple[int, ...]

    def __post_init__(self) -> None:
        if self.dtype not in DTYPES:
            raise IdentityError(f"dtype {self.dtype!r} cannot be stored: use one of {', '.join(DTYPES)}")
        if (self.window is not None and self.window < 1) or self.kv_heads < 1 or self.head_dim < 1:
            raise IdentityError(f"layer group {self.name} has a size below 1: check the model's descriptor")
        if (
            not self.layers
            or self.layers[0] < 0
            or any(a >= b for a, b in zip(self.layers, self.layers[1:], strict=False))
        ):
            raise IdentityError(f"layer group {self.name} has layers {self.layers}: expected ascending indices from 0")

    @property
    def name(self) -> str:
        """The name used in object keys, such as `full-kv1-d256-float32` or `w512-kv1-d256-float32`."""
        scope = "full" if self.window is None else f"w{self.window}"
        return f"{scope}-kv{self.kv_heads}-d{self.head_dim}-{self.dtype}"

    @property
    def tensor_bytes_per_token(self) -> int:
        """Bytes of one layer's keys (or values) for one token."""
        return self.kv_heads * self.head_dim * DTYPES[self.dtype][1]

    @property
    def bytes_per_token(self) -> int:
        """Bytes of all layers' keys and values for one token."""
        return 2 * len(self.layers) * self.tensor_bytes_per_token

    def first_needed(self, boundary: int) -> int:
        """Return the first position that this group needs to continue after `boundary` tokens."""
        return 0 if self.window is None else max(0, boundary - self.window)


def parse_group_name(name: str, layers: tuple[int, ...]) -> LayerGroup:
    """Rebuild a group from its name and its layer indices.

    Raises:
        IdentityError: If the name is malformed.
    """
    match = _GROUP_NAME.fullmatch(name)
    if match is None:
        raise IdentityError(
            f"{name!r} is not a layer group: expected e.g. full-kv1-d256-float32 or w512-kv1-d256-float32"
        )
    window, kv_heads, head_dim, dtype = match.groups()
    return LayerGroup(int(window) if window else None, int(kv_heads), int(head_dim), dtype, layers)


@dataclass(frozen=True, slots=True)
class GroupRange:
    """A non-empty range of token positions [start, end) in one layer group."""

    group: str
    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Layout:
    """The layer groups of a model, ordered by first layer; every layer is in exactly one."""

    groups: tuple[LayerGroup, ...]

    def __post_init__(self) -> None:
        layers = [layer for group in self.groups for layer in group.layers]
        if not layers or len(set(layers)) != len(layers):
            raise IdentityError(f"layout has layers {sorted(layers)}: expected each layer once, and at least one")
        first_layers = [group.layers[0] for group in self.groups]
        if first_layers != sorted(first_layers) or len({group.name for group in self.groups}) != len(self.groups):
            raise IdentityError(
                "layout's groups must be distinct and ordered by first layer: build it with from_layers"
            )

    @classmethod
    def from_layers(cls, layers: Iterable[LayerSpec]) -> "Layout":
        """Group layers by window, KV heads, head dimension and dtype."""
        members: dict[tuple[int | None, int, int, str], list[int]] = {}
        for layer in sorted(layers, key=lambda layer: layer.index):
            members.setdefault((layer.window, layer.kv_heads, layer.head_dim, layer.dtype), []).append(layer.index)
        return cls(tuple(LayerGroup(*shape, tuple(indices)) for shape, indices in members.items()))

    @property
    def json(self) -> str:
        """Canonical JSON, as hashed into the fingerprint."""
        return canonical_json([[group.name, list(group.layers)] for group in self.groups])

    @property
    def bytes_per_token(self) -> int:
        """KV cache bytes for a token that is still inside every window."""
        return sum(group.bytes_per_token for group in self.groups)

    def group(self, name: str) -> LayerGroup:
        """Return the group with this name, or raise `IdentityError`."""
        for group in self.groups:
            if group.name == name:
                return group
        raise IdentityError(f"no layer group {name!r} in this model: it has {[group.name for group in self.groups]}")

    def needed(self, boundary: int) -> tuple[GroupRange, ...]:
        """Return the positions that each group needs to restore the first `boundary` tokens."""
        if boundary < 0:
            raise IdentityError(f"boundary {boundary} is negative: it counts processed tokens")
        if boundary == 0:
            return ()
        return tuple(GroupRange(group.name, group.first_needed(boundary), boundary) for group in self.groups)

    def restore_bytes(self, boundary: int) -> int:
        """Return the KV cache bytes copied to the device when restoring the first `boundary` tokens."""
        return sum(group.bytes_per_token * (boundary - group.first_needed(boundary)) for group in self.groups)
