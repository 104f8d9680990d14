"""The prefix hash chain that identifies KV cache chunks, similar to vLLM's block hashes.

    root = H("root", fingerprint, chunk size, salt)
    hash[i] = H("chunk", hash[i - 1], tokens of chunk i)

H is `hashing.derive`. A hash covers the model, the tenant and the entire prefix, so a prefix cache lookup never needs
to compare prompts. Hashing can resume from any full chunk, given only its hash and the tokens that follow it.

A node of the chain is a full chunk or a tail. Both are hashed alike, and the model's `Chunking` gives their lengths. On
the native engine, a chunk has 256 tokens and a tail has 16, 32, ... or 240, so finding the longest stored tail takes at
most 15 lookups.

A prompt of 600 tokens has two full chunks and a tail. Its last 8 tokens are too few to store:

    tokens   0          256        512    592   600
    nodes    | chunk 0  | chunk 1  | tail | none |
    parent     root       chunk 0    chunk 1

    >>> first_parent = root(fingerprint="ab" * 32, salt="cd" * 32, chunking=NATIVE_CHUNKING)
    >>> prompt = list(range(600))
    >>> chain = build_chain(first_parent, prompt)
    >>> [(node.start, node.end, node.is_tail) for node in chain.nodes]
    [(0, 256, False), (256, 512, False), (512, 592, True)]

The conversation's next turn extends the prompt, so it finds the same full chunks:

    >>> next_turn = chain.extend([7] * 200)
    >>> len(next_turn.chunks), next_turn.chunks[:2] == chain.chunks
    (3, True)

A different token at position 300 changes chunk 1 and every later node, although the tail's own tokens are the same:

    >>> prompt[300] = 7
    >>> edited = build_chain(first_parent, prompt)
    >>> [old.hash == new.hash for old, new in zip(chain.nodes, edited.nodes)]
    [True, False, False]

Frozen (stored caches depend on it): both formulas.
"""

import itertools
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from segue.continuation.chunking import NATIVE_CHUNKING, Chunking
from segue.continuation.hashing import Tokens, chunk_digests, derive, pack_tokens, sibling_digests, to_raw

_TOKEN_BYTES = 4


class Node(NamedTuple):
    """A chunk or tail that covers token positions [start, end). `hash` and `parent` are hex digests.

    A tail is shorter than a full chunk and never has children.
    """

    hash: str
    parent: str
    start: int
    end: int
    is_tail: bool = False


# Builds a node from a tuple of all its fields. Unlike `Node(...)`, it runs no Python code, and a prompt has many.
_node_of = partial(tuple.__new__, Node)


def root(fingerprint: str, salt: str, chunking: Chunking) -> str:
    """Return the parent hash of the first chunk. For a request, `salt` must be its `prefix_salt`."""
    return derive("root", to_raw(fingerprint, "fingerprint"), chunking.chunk_tokens, to_raw(salt, "salt")).hex()


def node_hash(parent: str, tokens: Tokens, chunking: Chunking = NATIVE_CHUNKING) -> str:
    """Return the hash of the chunk or tail that holds `tokens` and follows `parent`.

    Raises:
        IdentityError: If neither a chunk nor a tail has that many tokens.
    """
    chunking.check_length(len(tokens))
    return node_hashes(parent, tokens, [len(tokens)])[0]


def node_hashes(parent: str, tokens: Tokens, lengths: Iterable[int]) -> list[str]:
    """Return the `node_hash` of `tokens[:length]` for each of the `lengths`, which must be those of chunks or tails."""
    sizes = [length * _TOKEN_BYTES for length in lengths]
    return [digest.hex() for digest in sibling_digests(to_raw(parent, "parent"), pack_tokens(tokens), sizes)]


def chunk_hashes(parent: str, tokens: Tokens, chunking: Chunking = NATIVE_CHUNKING) -> list[str]:
    """Return the hashes of `chunks_after`, which is quicker than building its nodes."""
    size = chunking.chunk_tokens * _TOKEN_BYTES
    return [digest.hex() for digest in chunk_digests(to_raw(parent, "parent"), pack_tokens(tokens), size)]


def common_chunks(left: Sequence[str], right: Sequence[str]) -> int:
    """Count the leading hashes that two chains share. Each hash covers all earlier ones, so binary search works.

    >>> common_chunks(["a", "ab", "abc"], ["a", "ab", "abx", "abxy"])
    2
    """
    return bisect_left(range(min(len(left), len(right))), True, key=lambda index: left[index] != right[index])


def chunks_after(parent: str, tokens: Tokens, start: int = 0, chunking: Chunking = NATIVE_CHUNKING) -> Iterator[Node]:
    """Lazily yield the full chunks that follow a known node.

    Args:
        parent: The hash of the root, or of the full chunk that ends at `start`.
        tokens: Token ids from `start` on. Any after the last full chunk are ignored.
        start: The position of `tokens[0]` in the sequence.

    Raises:
        IdentityError: If an argument is invalid. It is raised by the call, before iteration begins.
    """
    chunking.check_start(start)
    to_raw(parent, "parent")  # Called only to validate the hash.
    return _chunks(parent, pack_tokens(tokens), start, chunking)


def tails_after(parent: str, tokens: Tokens, start: int = 0, chunking: Chunking = NATIVE_CHUNKING) -> tuple[Node, ...]:
    """Return the possible tails that directly follow `parent`, shortest first. See `chunks_after` for the arguments.

    `tokens` may be longer than a chunk, because a tail may be cached even though the full chunk is not.
    """
    chunking.check_start(start)
    to_raw(parent, "parent")  # Called only to validate the hash.
    return _tails(parent, pack_tokens(tokens[: chunking.chunk_tokens]), start, chunking)


def _chunks(parent: str, packed: bytes, start: int, chunking: Chunking) -> Iterator[Node]:
    length = chunking.chunk_tokens
    digests = chunk_digests(bytes.fromhex(parent), packed, length * _TOKEN_BYTES)
    hashes, earlier_hashes = itertools.tee(map(bytes.hex, digests))
    parents = itertools.chain([parent], earlier_hashes)
    starts = itertools.count(start, length)
    ends = itertools.count(start + length, length)
    return map(_node_of, zip(hashes, parents, starts, ends, itertools.repeat(False), strict=False))


def _tails(parent: str, packed: bytes, start: int, chunking: Chunking) -> tuple[Node, ...]:
    longest = min(len(packed) // _TOKEN_BYTES, chunking.chunk_tokens - 1)
    lengths = range(chunking.tail_tokens, longest + 1, chunking.tail_tokens)
    return _tails_of_lengths(parent, packed, start, lengths)


def _tails_of_lengths(parent: str, packed: bytes, start: int, lengths: Sequence[int]) -> tuple[Node, ...]:
    digests = sibling_digests(bytes.fromhex(parent), packed, [length * _TOKEN_BYTES for length in lengths])
    pairs = zip(digests, lengths, strict=True)
    return tuple([_node_of((digest.hex(), parent, start, start + length, True)) for digest, length in pairs])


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
    chunking: Chunking = NATIVE_CHUNKING

    def __post_init__(self) -> None:
        self.chunking.check_start(self.start)
        to_raw(self.base, "chain base")  # Called only to validate the hash.

    def extend(self, tokens: Tokens) -> "Chain":
        """Return a new chain with `tokens` appended."""
        packed = self.remainder + pack_tokens(tokens)
        new_chunks = tuple(_chunks(self.head, packed, self.full_end, self.chunking))
        chunks = self.chunks + new_chunks if new_chunks else self.chunks
        remainder = packed[len(new_chunks) * self.chunking.chunk_tokens * _TOKEN_BYTES :]
        return Chain(self.base, self.start, chunks, remainder, self.chunking)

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

    def hash_at(self, position: int) -> str:
        """Return the hash of the full chunk that ends at `position`, or the base if the chain starts there.

        In a chain that starts at 0 and has chunks of 256, position 0 gives the base and 512 gives `chunks[1].hash`.
        """
        count = (position - self.start) // self.chunking.chunk_tokens
        return self.chunks[count - 1].hash if count else self.base

    def tails(self) -> tuple[Node, ...]:
        """Every possible tail after the last full chunk, shortest first."""
        return _tails(self.head, self.remainder, self.full_end, self.chunking)

    @property
    def tail(self) -> Node | None:
        """The longest possible tail, which is the one to store, or None if too few tokens remain."""
        rest = len(self.remainder) // _TOKEN_BYTES
        length = rest - rest % self.chunking.tail_tokens  # Rounded down, such as from 88 tokens to 80.
        return _tails_of_lengths(self.head, self.remainder, self.full_end, [length])[0] if length else None

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The full chunks followed by the longest tail, if any."""
        tail = self.tail
        return self.chunks if tail is None else (*self.chunks, tail)


def build_chain(root_hash: str, tokens: Tokens, chunking: Chunking = NATIVE_CHUNKING) -> Chain:
    """Return the chain of a token sequence that starts at position 0."""
    return Chain(root_hash, chunking=chunking).extend(tokens)
