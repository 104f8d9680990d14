"""The KV cache layout of a model, and the objects needed to restore a prefix.

Layers with the same KV shape, dtype and attention window form a group. A chunk is stored as one object per group.

The boundary is the number of prefix tokens to restore. For boundary P, a full-attention group needs positions [0, P),
and a group with sliding window w needs only [max(0, P - w), P). Keeping w positions works whether or not a model counts
the query in its window. A chunk without its sliding-window objects is therefore still useful for much later boundaries.

A node is a full chunk or a shorter tail (see `chain`). The boundary may fall inside one, for example because the last
prompt token must be recomputed for its logits. The whole node is then fetched and its extra rows are ignored.

Frozen (stored caches depend on it): the group names and `Layout.json`, which are part of the model fingerprint.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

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
class ChunkNeed:
    """An object to fetch, and the positions [start, end) to use from it. `node` is an index into the node list."""

    node: int
    group: str
    start: int
    end: int


class Span(Protocol):
    """Anything that covers the token positions [start, end), such as a chain node."""

    @property
    def start(self) -> int: ...
    @property
    def end(self) -> int: ...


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


def needed_chunks(layout: Layout, nodes: Sequence[Span], boundary: int) -> tuple[ChunkNeed, ...]:
    """Return the objects needed to restore the first `boundary` tokens, ordered by node and then by group.

    Raises:
        IdentityError: If the nodes are not contiguous from position 0, or end before the boundary.
    """
    covered = _covered_tokens(nodes)
    if boundary > covered:
        raise IdentityError(
            f"boundary {boundary} is past the {covered} tokens of the nodes given: pass the whole chain"
        )
    needs = layout.needed(boundary)
    return tuple(
        ChunkNeed(index, need.group, max(node.start, need.start), min(node.end, need.end))
        for index, node in enumerate(nodes)
        for need in needs
        if node.start < need.end and need.start < node.end
    )


def longest_restorable(layout: Layout, nodes: Sequence[Span], present: Sequence[Collection[str]], limit: int) -> int:
    """Return the length of the longest prefix that the available objects can restore, which may be 0.

    Args:
        layout: The model's layer groups.
        nodes: Contiguous nodes, starting at position 0.
        present: For each node, the names of the groups whose object is available.
        limit: The maximum length to return.
    """
    boundary = min(limit, _covered_tokens(nodes))
    if len(present) != len(nodes):
        raise IdentityError(f"{len(nodes)} nodes but {len(present)} sets of groups: pass one set per node")
    ranges = {group: _available_ranges(nodes, present, group.name) for group in layout.groups}
    # Lowering the boundary for one group moves the windows of the others, so repeat until it is stable.
    while boundary > 0:
        lowered = min(_longest_for_group(group, ranges[group], boundary) for group in layout.groups)
        if lowered == boundary:
            break
        boundary = lowered
    return max(boundary, 0)


def _covered_tokens(nodes: Sequence[Span]) -> int:
    position = 0
    for node in nodes:
        if node.start != position:
            raise IdentityError(f"nodes leave a gap: one begins at {node.start}, expected {position}")
        position = node.end
    return position


def _available_ranges(nodes: Sequence[Span], present: Sequence[Collection[str]], group: str) -> list[tuple[int, int]]:
    """Return the maximal position ranges [start, end) that the group's available objects cover."""
    ranges: list[tuple[int, int]] = []
    for node, groups in zip(nodes, present, strict=True):
        if group not in groups:
            continue
        if ranges and ranges[-1][1] == node.start:
            ranges[-1] = (ranges[-1][0], node.end)
        else:
            ranges.append((node.start, node.end))
    return ranges


def _longest_for_group(group: LayerGroup, ranges: Sequence[tuple[int, int]], limit: int) -> int:
    for start, end in reversed(ranges):
        boundary = min(end, limit)
        if boundary > start and group.first_needed(boundary) >= start:
            return boundary
    return 0
