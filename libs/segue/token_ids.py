"""Token ids as one packed buffer, so that passing a long prompt on never costs a Python integer for each token.

Unpacking 100,000 ids takes about 4 ms, and copying their bytes takes 0.02 ms. This module needs only the standard
library, because the vLLM host imports it.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, overload

TOKEN_BYTES = 4

if sys.byteorder != "little":  # pragma: no cover
    raise ImportError("Segue needs a little-endian machine, such as x86-64 or arm64")


class TokenIds(Sequence[int]):
    """An immutable sequence of token ids. Slicing, concatenating and comparing work on the bytes.

    It equals a tuple or list of the same ids. Iterating and hashing unpack every id, so use `data` for long sequences.

    Attributes:
        data: The ids as little-endian u32, which is also their form in chunk hashes, stored objects and messages.

    Raises:
        TypeError: If an id is not an integer, or if `ids` is a bytes object, which belongs in `from_bytes`.
        OverflowError: If an id does not fit u32.
    """

    __slots__ = ("data",)
    data: bytes

    def __init__(self, ids: Iterable[int] = ()) -> None:
        if isinstance(ids, bytes | bytearray):
            raise TypeError("expected integers, but got bytes; use TokenIds.from_bytes for packed ids")
        self.data = ids.data if isinstance(ids, TokenIds) else array("I", ids).tobytes()

    @classmethod
    def from_bytes(cls, data: bytes) -> TokenIds:
        """Wrap packed ids without copying them. Raises `ValueError` unless the length is a multiple of 4."""
        if len(data) % TOKEN_BYTES:
            raise ValueError(f"{len(data)} bytes are not a whole number of token ids")
        ids = cls.__new__(cls)
        ids.data = data
        return ids

    def tolist(self) -> list[int]:
        """Unpack the ids."""
        return memoryview(self.data).cast("I").tolist()

    def __len__(self) -> int:
        return len(self.data) // TOKEN_BYTES

    def __iter__(self) -> Iterator[int]:
        return iter(memoryview(self.data).cast("I"))

    @overload
    def __getitem__(self, index: int) -> int: ...

    @overload
    def __getitem__(self, index: slice) -> TokenIds: ...

    def __getitem__(self, index: int | slice) -> int | TokenIds:
        view = memoryview(self.data).cast("I")
        return self.from_bytes(view[index].tobytes()) if isinstance(index, slice) else view[index]

    def __add__(self, other: Iterable[int]) -> TokenIds:
        return self.from_bytes(self.data + TokenIds(other).data)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, TokenIds):
            return self.data == other.data
        return self.tolist() == list(other) if isinstance(other, tuple | list) else NotImplemented

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return self.from_bytes, (self.data,)

    def __repr__(self) -> str:
        return f"TokenIds({self.tolist()})"
