"""The prefix hash chain that identifies KV cache chunks, similar to vLLM's block hashes.

    root = H("root", fingerprint, chunk size, tenant salt)
    hash[i] = H("chunk", hash[i - 1], tokens of chunk i)

H is `hashing.derive`. A hash covers the model, the tenant and the entire prefix, so a prefix cache lookup never needs
to compare prompts. Hashing can resume from any full chunk, given only its hash and the tokens that follow it.

A node of the chain is a full chunk of 256 tokens or a tail. A tail covers the first 16, 32, ... or 240 tokens after the
last full chunk and is hashed the same way. Finding the longest stored tail takes at most 15 lookups, and at most 15
tokens of a stored sequence need to be recomputed.

Frozen (stored caches depend on it): both formulas, `CHUNK_TOKENS` and `TAIL_TOKENS`. The sizes are independent of the
engine's page size.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from segue.continuation.errors import IdentityError
from segue.continuation.hashing import Tokens, derive, pack_tokens, to_raw

CHUNK_TOKENS = 256
TAIL_TOKENS = 16
_TOKEN_BYTES = 4
_CHUNK_BYTES = CHUNK_TOKENS * _TOKEN_BYTES


@dataclass(frozen=True, slots=True)
class Node:
    """A chunk or tail that covers token positions [start, end). `hash` and `parent` are hex digests."""

    hash: str
    parent: str
    start: int
    end: int

    @property
    def is_tail(self) -> bool:
        """Whether the node is shorter than a full chunk. A tail never has children."""
        return self.end - self.start < CHUNK_TOKENS


def root(fingerprint: str, salt: str) -> str:
    """Return the parent hash of the first chunk, for one model and tenant."""
    return derive("root", to_raw(fingerprint, "fingerprint"), CHUNK_TOKENS, to_raw(salt, "salt")).hex()


def node_hash(parent: str, tokens: Tokens) -> str:
    """Return the hash of the chunk or tail that holds `tokens` and follows `parent`.

    Raises:
        IdentityError: If the number of tokens is not a multiple of 16 from 16 to 256.
    """
    check_length(len(tokens))
    return derive("chunk", to_raw(parent, "parent"), pack_tokens(tokens)).hex()


def check_length(count: int) -> None:
    """Raises IdentityError unless a node may hold `count` tokens."""
    if not 0 < count <= CHUNK_TOKENS or count % TAIL_TOKENS:
        raise IdentityError(
            f"invalid length of {count} tokens: a chunk has {CHUNK_TOKENS}, "
            f"and a tail has a multiple of {TAIL_TOKENS} below that"
        )


def check_start(start: int) -> None:
    """Raises IdentityError unless a node may begin at token `start`."""
    if start < 0 or start % CHUNK_TOKENS:
        raise IdentityError(f"invalid start position {start}: chunks begin at multiples of {CHUNK_TOKENS}")


def chunks_after(parent: str, tokens: Tokens, start: int = 0) -> Iterator[Node]:
    """Lazily yield the full chunks that follow a known node.

    Args:
        parent: The hash of the root, or of the full chunk that ends at `start`.
        tokens: Token ids from `start` on. Any after the last full chunk are ignored.
        start: The position of `tokens[0]` in the sequence.

    Raises:
        IdentityError: If an argument is invalid. It is raised by the call, before iteration begins.
    """
    check_start(start)
    to_raw(parent, "parent")
    return _chunks(parent, memoryview(pack_tokens(tokens)), start)


def tails_after(parent: str, tokens: Tokens, start: int = 0) -> tuple[Node, ...]:
    """Return the possible tails that directly follow `parent`, shortest first. See `chunks_after` for the arguments.

    `tokens` may be longer than a chunk, because a tail may be cached even though the full chunk is not.
    """
    check_start(start)
    to_raw(parent, "parent")
    return _tails(parent, memoryview(pack_tokens(tokens[:CHUNK_TOKENS])), start)


def _chunks(parent: str, packed: memoryview, start: int) -> Iterator[Node]:
    for offset in range(0, len(packed) - _CHUNK_BYTES + 1, _CHUNK_BYTES):
        node = _node(parent, packed[offset : offset + _CHUNK_BYTES], start)
        yield node
        parent, start = node.hash, node.end


def _tails(parent: str, packed: memoryview, start: int) -> tuple[Node, ...]:
    longest = min(len(packed) // _TOKEN_BYTES, CHUNK_TOKENS - 1)
    counts = range(TAIL_TOKENS, longest + 1, TAIL_TOKENS)
    return tuple(_node(parent, packed[: count * _TOKEN_BYTES], start) for count in counts)


def _node(parent: str, packed: memoryview, start: int) -> Node:
    digest = derive("chunk", bytes.fromhex(parent), packed)
    return Node(digest.hex(), parent, start, start + len(packed) // _TOKEN_BYTES)


@dataclass(frozen=True, slots=True)
class Chain:
    """The immutable hash chain of a token sequence. Extending it hashes only the new chunks.

    Attributes:
        base: The hash of the root, or of the full chunk that ends at `start`.
        start: The position of the first token.
        chunks: The full chunks, in order.
        remainder: The token ids after the last full chunk, packed as u32.
    """

    base: str
    start: int = 0
    chunks: tuple[Node, ...] = ()
    remainder: bytes = b""

    def __post_init__(self) -> None:
        check_start(self.start)
        to_raw(self.base, "chain base")

    def extend(self, tokens: Tokens) -> "Chain":
        """Return a new chain with `tokens` appended."""
        packed = self.remainder + pack_tokens(tokens)
        new_chunks = tuple(_chunks(self.head, memoryview(packed), self.full_end))
        chunks = self.chunks + new_chunks if new_chunks else self.chunks
        return Chain(self.base, self.start, chunks, packed[len(new_chunks) * _CHUNK_BYTES :])

    @property
    def head(self) -> str:
        """Hash of the last full chunk, or the base."""
        return self.chunks[-1].hash if self.chunks else self.base

    @property
    def full_end(self) -> int:
        """Position after the last full chunk."""
        return self.chunks[-1].end if self.chunks else self.start

    @property
    def end(self) -> int:
        """Position after the last token."""
        return self.full_end + len(self.remainder) // _TOKEN_BYTES

    def tails(self) -> tuple[Node, ...]:
        """Every possible tail after the last full chunk, shortest first."""
        return _tails(self.head, memoryview(self.remainder), self.full_end)

    @property
    def tail(self) -> Node | None:
        """The longest possible tail, which is the one to store, or None if fewer than 16 tokens remain."""
        length = len(self.remainder) // _TOKEN_BYTES // TAIL_TOKENS * TAIL_TOKENS
        return _node(self.head, memoryview(self.remainder)[: length * _TOKEN_BYTES], self.full_end) if length else None

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The full chunks followed by the longest tail, if any."""
        tail = self.tail
        return self.chunks if tail is None else (*self.chunks, tail)


def plan(root_hash: str, tokens: Tokens) -> Chain:
    """Return the chain of a token sequence that starts at position 0."""
    return Chain(root_hash).extend(tokens)
