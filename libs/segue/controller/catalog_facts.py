"""Immutable values that describe models, workers and stored KV cache chunks. They mirror `catalog.proto`.

A record in the catalog is called a fact. A chunk's fact only ever gains layer groups, while its SSD replicas come and
go, so `ChunkEntry` keeps the two apart.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

MAX_CRASH_REPORTS = 256
"""The catalog and each router keep this many crash reports, and forget the oldest first."""
MAX_PROMPTS_PER_CRASH = 1_024
REMOTE_DEVICE = "remote"
"""The first part of `Model.variant` if the model runs in a server whose KV cache Segue cannot reach."""


class ReplicaState(IntEnum):
    """State of an SSD replica. The numbers match the proto."""

    UNSPECIFIED = 0
    READY = 2
    REMOVED = 4


@dataclass(frozen=True, slots=True)
class LayerGroup:
    """Layers that are stored together, as tensors of a known shape or as opaque pages (see registration.proto).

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


@dataclass(frozen=True, slots=True)
class Model:
    """A model variant. Workers can exchange KV cache only if their variants have the same `fingerprint`."""

    fingerprint: str
    groups: tuple[LayerGroup, ...]
    chunk_tokens: int
    weights: str = ""
    variant: str = ""
    max_context: int = 0
    vocab_size: int = 0


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A registered worker process: its address, its location and the fingerprints of the models it serves."""

    worker: str
    epoch: int
    address: str
    zone: str = ""
    family: str = ""
    models: tuple[str, ...] = ()
    capacity_pages: int = 0
    volume_id: str = ""
    bundle: str = ""
    tokenizer: str = ""
    names: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()
    unresumable: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Receipt:
    """The location of one layer group of a chunk in the object store. `size` is in bytes."""

    group: str
    bucket: str
    key: str
    etag: str
    size: int
    content_id: str


@dataclass(frozen=True, slots=True)
class Replica:
    """A copy of one layer group of a chunk on a worker's SSD volume."""

    volume_id: str
    group: str
    state: ReplicaState
    content_id: str


@dataclass(frozen=True, slots=True)
class Chunk:
    """The KV cache of token positions `[start, end)`, following the prefix whose hash is `parent`.

    A tail is a final chunk that is shorter than the chunk size.
    """

    hash: str
    parent: str
    start: int
    end: int
    tokens_sha256: str = ""
    owner: str = ""
    receipts: tuple[Receipt, ...] = ()
    created_ms: int = 0
    tail: bool = False


@dataclass(frozen=True, slots=True)
class ChunkEntry:
    """One link of a prefix's hash chain: a chunk and its ready replicas (`ChunkEntry` in the proto)."""

    chunk: Chunk
    replicas: tuple[Replica, ...] = ()


@dataclass(frozen=True, slots=True)
class CrashReport:
    """The prompts that one router had on a worker process when it crashed. See `router.quarantine`."""

    router: str
    worker: str
    epoch: int
    ttl_ms: int
    prompts: tuple[int, ...] = ()
    strikes: tuple[int, ...] = ()
