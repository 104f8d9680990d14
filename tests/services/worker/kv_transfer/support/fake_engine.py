"""A made-up model, and an engine whose KV cache is reproducible random bytes."""

from __future__ import annotations

import io
import itertools
import mmap
import random
import secrets
from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from segue.continuation import chain, tenancy
from segue.continuation.layout import LayerSpec, Layout
from segue.continuation.object_format import TOKENS_TENSOR
from segue.continuation.objects import ObjectView
from segue.contracts.v1 import registration_pb2
from segue.protocol.common import AssignmentId, GenerationRequest
from segue.protocol.wire.convert import to_proto
from segue.token_ids import TokenIds
from segue_worker.engines.base import CheckpointRange, ChunkLoad, catalog_groups
from segue_worker.read_cost import CostMeter, ReadCost

LAYOUT = Layout.from_layers(LayerSpec(layer, window, 2, 16, "float32") for layer, window in enumerate([512, None, 512]))
WINDOWED, FULL = (group.name for group in LAYOUT.groups)
GEMMA_LAYOUT = Layout.from_layers(
    LayerSpec(layer, None if layer in (5, 11, 17) else 512, 1, 256, "float32") for layer in range(18)
)
_SEQUENCE_IDS = itertools.count(1)


def llama_layout(layers: int) -> Layout:
    return Layout.from_layers(LayerSpec(layer, None, 8, 128, "bfloat16") for layer in range(layers))


def random_tokens(count: int, seed: int = 0) -> tuple[int, ...]:
    return tuple(random.Random(seed).choices(range(512), k=count))


PROMPT = random_tokens(4 * 256 + 64, seed=1_000)
"""Four full chunks and a tail."""
PROMPT_CHUNKS = 5
OBJECTS_PER_CHUNK = len(LAYOUT.groups)
PROMPT_OBJECTS = PROMPT_CHUNKS * OBJECTS_PER_CHUNK
RESTORED_OBJECTS = 8
"""Objects that a restore of `PROMPT` reads. The first two chunks lie outside the sliding window."""


@dataclass
class Model:
    """A model and one tenant. Random identities keep tests apart in the shared bucket."""

    layout: Layout = LAYOUT
    fingerprint: str = field(default_factory=lambda: secrets.token_hex(32))
    salt: str = field(default_factory=lambda: secrets.token_hex(32))
    cache_salt: str = ""
    memory_only: bool = False

    @property
    def owner(self) -> str:
        return tenancy.owner(self.salt)

    @property
    def root(self) -> str:
        return chain.root(self.fingerprint, self.request([0]).prefix_salt, self.layout.chunking)

    def request(self, tokens: Sequence[int], output_start: int = 0) -> GenerationRequest:
        """Return a request of this tenant, which with `output_start` is a resumed one."""
        output_start = output_start or len(tokens)
        return GenerationRequest(
            "r",
            "m",
            TokenIds(tokens),
            output_start,
            1,
            tenant_salt=self.salt,
            cache_salt=self.cache_salt,
            memory_only=self.memory_only,
        )

    def ranges(self, tokens: Sequence[int]) -> list[CheckpointRange]:
        """Return the ranges that an engine would announce for a new request with these tokens."""
        sequence = next(_SEQUENCE_IDS)
        chunking = self.layout.chunking
        return [
            CheckpointRange(
                sequence_id=sequence,
                assignment=AssignmentId(f"r{sequence}", 1),
                fingerprint=self.fingerprint,
                owner=self.owner,
                parent=node.parent,
                hash=node.hash,
                start=node.start,
                end=node.end,
                tail=node.is_tail,
                tokens=tuple(tokens[node.start : node.end]),
                sequence_tokens=len(tokens),
                memory_only=self.memory_only,
            )
            for node in chain.build_chain(self.root, tokens, chunking).nodes
        ]

    def registration(self, endpoint: registration_pb2.Endpoint) -> registration_pb2.RegisterRequest:
        model = registration_pb2.Model(
            fingerprint=self.fingerprint,
            groups=[to_proto(group) for group in catalog_groups(self.layout)],
            chunk_tokens=self.layout.chunking.chunk_tokens,
            weights_hash="ab" * 32,
            variant="cpu.float32.none.test.linear.1",
            max_context=32_768,
            vocab_size=512,
        )
        return registration_pb2.RegisterRequest(endpoint=endpoint, models=[model], names=["model"])


class FakeEngine:
    """The part of `KVConnector` that storage calls. Engines with different seeds compute different bytes.

    Attributes:
        resident: The layer groups that can be captured, by chunk hash.
        captures: Successful captures by chunk hash.
        settled: Each settled range and whether it was durable, in order.
        loaded: Restored KV cache by (chunk hash, layer group).
    """

    def __init__(self, layout: Layout = LAYOUT, seed: str = "") -> None:
        self.layout = layout
        self.seed = seed
        self.load_meter = CostMeter(ReadCost(0.1, 4e6))
        self.resident: dict[str, list[str]] = {}
        self.captures: Counter[str] = Counter()
        self.settled: list[tuple[CheckpointRange, bool]] = []
        self.loaded: dict[tuple[str, str], bytes] = {}

    def compute(self, ranges: Iterable[CheckpointRange], without: Collection[str] = ()) -> None:
        """Make ranges available for capture, except in the layer groups named in `without`."""
        for token_range in ranges:
            self.resident[token_range.hash] = [group.name for group in self.layout.groups if group.name not in without]

    def kv(self, chunk_hash: str, group_name: str, tokens: int) -> bytes:
        """Return the KV cache that this engine computes for a chunk."""
        size = self.layout.group(group_name).stored_bytes(tokens)
        return random.Random(self.seed + chunk_hash + group_name).randbytes(size)

    def outcomes(self, ranges: Iterable[CheckpointRange]) -> list[bool]:
        """Return whether each range became durable, and check that each was settled exactly once."""
        results = [[durable for settled, durable in self.settled if settled is enqueued] for enqueued in ranges]
        assert all(len(result) == 1 for result in results), results
        return [durable for (durable,) in results]

    async def load(self, assignment: AssignmentId, chunk: ChunkLoad, objects: Sequence[ObjectView]) -> None:
        for group_range, view in zip(chunk.ranges, objects, strict=True):
            self.loaded[chunk.entry.chunk.hash, group_range.group] = read_kv(view)

    async def allocate_host_memory(self, size: int) -> memoryview:
        return memoryview(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE))

    def capture(self, token_range: CheckpointRange, targets: Mapping[str, ObjectView]) -> Collection[str] | None:
        groups = self.resident.get(token_range.hash)
        # Like the paged engine, this one refuses a settled range even while its KV cache is resident.
        if groups is None or any(settled == token_range and not settled.with_window for settled, _ in self.settled):
            return None
        self.captures[token_range.hash] += 1
        filled = [name for name in targets if name in groups]
        for name in filled:
            kv = io.BytesIO(self.kv(token_range.hash, name, len(token_range.tokens)))
            for tensor in _kv_tensors(targets[name]):
                kv.readinto(tensor)
        return filled

    def settle_checkpoint(self, token_range: CheckpointRange, *, durable: bool) -> None:
        self.settled.append((token_range, durable))

    def backfill(self, last: CheckpointRange, skip: Container[str]) -> Sequence[CheckpointRange]:
        return ()


def read_kv(view: ObjectView) -> bytes:
    """Copy the keys and values, or the opaque pages, out of a stored object."""
    return b"".join(_kv_tensors(view))


def _kv_tensors(view: ObjectView) -> list[memoryview]:
    return [view.raw(slot.name) for slot in view.format.slots if slot.name != TOKENS_TENSOR]
