"""The lengths of a model's chunks and tails.

This module must not import numpy, because the vLLM host imports it before it knows whether numpy is installed.

Frozen (stored caches depend on it): `CHUNK_TOKENS`, `TAIL_TOKENS` and `Chunking.of_pages`.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from segue.continuation.errors import IdentityError

CHUNK_TOKENS = 256
TAIL_TOKENS = 16


@dataclass(frozen=True, slots=True)
class Chunking:
    """How a model's token sequences are cut into nodes. The default is that of the native engine.

    Attributes:
        chunk_tokens: The length of a full chunk.
        tail_tokens: A tail's length is a multiple of this. If it equals `chunk_tokens`, there are no tails.
    """

    chunk_tokens: int = CHUNK_TOKENS
    tail_tokens: int = TAIL_TOKENS

    @classmethod
    def of_pages(cls, page_tokens: int, *, tails: bool = True) -> "Chunking":
        """Return the chunking for pages that cannot be cut: a chunk is the fewest pages that hold 256 tokens.

        >>> Chunking.of_pages(48)
        Chunking(chunk_tokens=288, tail_tokens=48)
        >>> Chunking.of_pages(48, tails=False)
        Chunking(chunk_tokens=288, tail_tokens=288)
        """
        chunk_tokens = -(-CHUNK_TOKENS // page_tokens) * page_tokens
        return cls(chunk_tokens, page_tokens if tails else chunk_tokens)

    def check_start(self, start: int) -> None:
        """Raise `IdentityError` unless a node may begin at token `start`."""
        if start < 0 or start % self.chunk_tokens:
            raise IdentityError(f"invalid start position {start}: chunks begin at multiples of {self.chunk_tokens}")

    def check_length(self, count: int) -> None:
        """Raise `IdentityError` unless a node may hold `count` tokens."""
        if not 0 < count <= self.chunk_tokens or count % self.tail_tokens:
            raise IdentityError(
                f"invalid length of {count} tokens: a chunk has {self.chunk_tokens}, "
                f"and a tail has a multiple of {self.tail_tokens} below that"
            )


NATIVE_CHUNKING = Chunking()


def common_chunking(chunkings: Iterable[Chunking]) -> Chunking:
    """Return a model's chunking, given those of its layer groups, which all have the same `chunk_tokens`.

    A tail exists only if every group allows it, so the group with the largest `tail_tokens` decides.
    """
    return max(chunkings, key=lambda chunking: chunking.tail_tokens, default=NATIVE_CHUNKING)
