"""Immutable values that describe models, workers and stored KV cache chunks. They mirror `catalog.proto`.

A `Chunk` has a `Receipt` for each layer group that is in the object store, and nothing but those receipts ever changes.

The workers that hold a chunk (its `Replica`s) change often, and only routers know them. They are therefore not part of
the `Chunk`, and a `ChunkEntry` pairs the two.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from segue.continuation.chunking import NATIVE_CHUNKING, Chunking, common_chunking
from segue.continuation.layout import DTYPES, OpaqueGroup, restorable_chunks, sparse_groups

SHORT_HASH_DIGITS = 16
"""Hex digits of a chunk hash that suffice to tell one tenant's chunks apart, when workers report which were used."""
REMOTE_DEVICE = "remote"
"""The first part of `Model.variant` if the model runs in a server whose KV cache Segue cannot reach."""
MAX_MODELS_PER_WORKER = 32
"""A registration writes each model, its name and its fallback bundle in one etcd transaction."""
SERVED_NAME = re.compile(r"[\x21-\x7e]{1,256}")
"""Printable ASCII characters without spaces."""


@dataclass(frozen=True, slots=True)
class LayerGroup:
    """Layers that are stored together, in one of two forms (see registration.proto).

    - The native engine stores tensors, and sets `kv_heads`, `head_dim` and `dtype`.
    - The vLLM engine stores whole pages that only it can interpret (opaque), and sets `page_tokens` and `page_bytes`.

    `window` is in tokens; 0 means full attention.
    """

    name: str
    layers: tuple[int, ...]
    window: int
    kv_heads: int = 0
    head_dim: int = 0
    dtype: str = ""
    page_tokens: int = 0
    page_bytes: int = 0

    @property
    def chunking(self) -> Chunking:
        """The lengths that the group's objects may have."""
        return self._opaque().chunking if self.page_tokens else NATIVE_CHUNKING

    @property
    def bytes_per_token(self) -> int:
        """Bytes that each token adds. Recurrent state does not grow."""
        if self.page_tokens:
            return self._opaque().bytes_per_token
        _, dtype_bytes = DTYPES.get(self.dtype, DTYPES["float32"])
        return 2 * len(self.layers) * self.kv_heads * self.head_dim * dtype_bytes  # Keys and values.

    def stored_bytes(self, tokens: int) -> int:
        """Return the KV cache bytes in an object of `tokens` tokens."""
        if self.page_tokens:
            padding = -tokens % self.page_tokens  # A page is stored whole, so round up to a multiple of its length.
            return self._opaque().stored_bytes(tokens + padding)
        return tokens * self.bytes_per_token

    def _opaque(self) -> OpaqueGroup:
        return OpaqueGroup(self.window or None, self.page_tokens, self.page_bytes)


@dataclass(frozen=True, slots=True)
class Model:
    """A model variant.

    Workers can exchange KV cache only if their variants have the same `fingerprint`. They can continue each other's
    streams if they have the same `weights_hash`, which covers the tensors, config.json and its overrides.
    """

    fingerprint: str
    groups: tuple[LayerGroup, ...]
    chunk_tokens: int
    weights_hash: str = ""
    variant: str = ""  # The choices that affect numerics, such as `cpu.float32.none.paged.fp32.1`.
    max_context: int = 0
    vocab_size: int = 0

    @property
    def is_remote(self) -> bool:
        """Whether the remote engine serves this variant."""
        return self.variant.partition(".")[0] == REMOTE_DEVICE

    @property
    def chunking(self) -> Chunking:
        """The lengths of the model's chunks and tails. The catalog checks `chunk_tokens` against them."""
        return common_chunking(group.chunking for group in self.groups)

    @property
    def sparse_groups(self) -> dict[str, int]:
        """The groups that only some chunks have, by name, each with the number of chunks that its window spans."""
        return sparse_groups([group.name for group in self.groups])

    def restorable(self, entries: Sequence[ChunkEntry]) -> int:
        """Return how many of a prefix's leading entries a restore from the object store can use.

        That is all of them, unless the model has sparse groups. A restore must then end at a boundary for which the
        store has every such group's whole window.
        """
        return restorable_chunks(
            self.sparse_groups, len(entries), lambda index, group: entries[index].chunk.has_groups([group])
        )


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A registered worker process: its address, its location and the fingerprints of the models it serves."""

    worker: str
    epoch: int
    address: str
    zone: str = ""
    family: str = ""  # `ipv4` or `ipv6`.
    models: tuple[str, ...] = ()  # Fingerprints.
    capacity_pages: int = 0  # KV cache pages in its largest layer group.
    volume_id: str = ""  # Identifies its SSD tier's directory. It is empty without a persistent one.
    bundle: str = ""  # The digest of the bundle that it has published.
    tokenizer: str = ""  # The hash of its tokenizer.json.
    names: tuple[str, ...] = ()  # The names under which it serves its models.
    aliases: tuple[str, ...] = ()  # Further names, from its bundle.
    non_preemptible_features: tuple[str, ...] = ()  # Sampling features that it resumes only approximately or slowly.
    max_context: int = 0  # In tokens. The catalog copies it from the registered models.
    peer_port: int = 0  # Where other workers read its KV cache. It is 0 if it stores none.
    node: str = ""  # Identifies its machine.
    build: str = ""  # Segue's version, with its image's commit.


@dataclass(frozen=True, slots=True)
class Receipt:
    """The location of one layer group of a chunk in the object store. `size` is in bytes."""

    group: str
    bucket: str
    key: str
    size: int
    content_id: str


@dataclass(frozen=True, slots=True)
class Replica:
    """A worker that has one layer group of a chunk in its RAM or on its SSD."""

    worker: str
    group: str


@dataclass(frozen=True, slots=True)
class Chunk:
    """The KV cache of token positions `[start, end)`, following the prefix whose hash is `parent`.

    A tail is a final chunk that is shorter than the chunk size.
    """

    hash: str
    parent: str
    start: int
    end: int
    owner: str = ""
    receipts: tuple[Receipt, ...] = ()
    created_ms: int = 0
    tail: bool = False

    def has_groups(self, groups: Iterable[str]) -> bool:
        """Return whether the object store has all of these layer groups."""
        return {receipt.group for receipt in self.receipts}.issuperset(groups)


@dataclass(frozen=True, slots=True)
class ChunkEntry:
    """One link of a prefix's hash chain: a chunk and, in an offer, some of the workers that hold it."""

    chunk: Chunk
    replicas: tuple[Replica, ...] = ()
