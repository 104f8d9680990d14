"""Cache the exact token ids of chat turns, so that the next turn hits the workers' prefix cache.

A model may generate `[th, e]` where the tokenizer would produce `[the]`. Retokenizing the conversation for the next
turn would then change the ids, and the KV cache from that point on could not be reused. This cache maps the rendered
conversation, up to the end of a reply, to the ids that the model actually processed. A miss only costs extra prefill.

Texts are stored as digests, and each entry stores only the ids added since the previous turn.
"""

from __future__ import annotations

import hashlib
import re
from array import array
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

_ENTRY_OVERHEAD_BYTES = 256  # An estimate for the digest, the object and its dictionary slot.
_MAX_TOTAL_BYTES = 64 << 20
# A lookup runs on the event loop before the prompt's length is known. Stopping it early costs only cache hits.
_MAX_SPLIT_POINTS = 1 << 14
_MAX_SPECIAL_TOKEN_CHARACTERS = 256


@dataclass(frozen=True)
class CacheScope:
    """A partition of the cache. Tenants, models and tokenizers never share entries."""

    tenant: str
    model: str
    tokenizer: bytes = b""


@dataclass(frozen=True, eq=False)
class CacheEntry:
    """One turn of a conversation, linked to the previous turn."""

    digest: bytes
    parent: CacheEntry | None
    suffix: array[int]
    """The token ids that follow those of `parent`."""

    @property
    def size_bytes(self) -> int:
        return len(self.suffix) * self.suffix.itemsize + _ENTRY_OVERHEAD_BYTES

    def ids(self) -> list[int]:
        """Return the ids of the whole conversation up to the end of this turn."""
        parts: list[array[int]] = []
        entry: CacheEntry | None = self
        while entry is not None:
            parts.append(entry.suffix)
            entry = entry.parent
        return [token for part in reversed(parts) for token in part]


@dataclass(frozen=True)
class CacheHit:
    """A cached prefix of a text: its first `length` characters correspond to `ids`."""

    entry: CacheEntry | None
    """None if the ids come from a stored response instead of this cache."""
    length: int
    ids: list[int]


class _ScopeTable:
    """The entries of one scope by text digest, least recently used first."""

    def __init__(self) -> None:
        self.entries: OrderedDict[bytes, CacheEntry] = OrderedDict()
        self.size_bytes = 0
        self.max_text_length = 0


class TokenCache:
    """An LRU cache from conversation text to token ids. It is not thread-safe.

    Args:
        bytes_per_scope: Capacity per tenant and model; 0 disables the cache. All scopes together are limited to
            64 MiB, or to this value if it is larger.
        max_scopes: Maximum number of scopes. The least recently used scope is evicted whole.
    """

    def __init__(self, bytes_per_scope: int, max_scopes: int) -> None:
        self._bytes_per_scope = bytes_per_scope
        self._max_scopes = max_scopes
        self._tables: OrderedDict[CacheScope, _ScopeTable] = OrderedDict()

    @property
    def size_bytes(self) -> int:
        return sum(table.size_bytes for table in self._tables.values())

    def longest_prefix(self, scope: CacheScope, text: str, split_pattern: re.Pattern[str] | None) -> CacheHit | None:
        """Return the longest cached prefix of `text` that ends just before a match of `split_pattern`.

        The pattern matches special tokens, from which the rest of the text can be tokenized on its own.
        """
        table = self._tables.get(scope)
        if table is None or split_pattern is None:
            return None
        self._tables.move_to_end(scope)
        longest: tuple[CacheEntry, int] | None = None
        searched = text[: table.max_text_length + _MAX_SPECIAL_TOKEN_CHARACTERS]
        for length, digest in islice(_prefix_digests(searched, split_pattern), _MAX_SPLIT_POINTS):
            entry = table.entries.get(digest)
            if entry is not None:
                longest = (entry, length)
        if longest is None:
            return None
        self._touch(table, longest[0])
        return CacheHit(longest[0], longest[1], longest[0].ids())

    def put(self, scope: CacheScope, text: str, ids: Sequence[int], parent: CacheEntry | None) -> None:
        """Store the ids of `text`. `parent` is the entry that supplied the leading ids, if any."""
        table = self._tables.setdefault(scope, _ScopeTable())
        self._tables.move_to_end(scope)
        while len(self._tables) > self._max_scopes:
            self._tables.popitem(last=False)
        digest = text_digest(text)
        if digest in table.entries:  # Keep the existing ids, because other entries may extend them.
            self._touch(table, table.entries[digest])
            return
        if parent is not None and table.entries.get(parent.digest) is not parent:
            parent = None  # The parent was evicted during generation.
        parent_length = len(parent.ids()) if parent is not None else 0
        entry = CacheEntry(digest, parent, array("I", ids[parent_length:]))
        if entry.size_bytes > self._bytes_per_scope:
            return
        table.entries[digest] = entry
        table.size_bytes += entry.size_bytes
        table.max_text_length = max(table.max_text_length, len(text))
        self._touch(table, entry)
        while table.size_bytes > self._bytes_per_scope:
            _, evicted = table.entries.popitem(last=False)
            table.size_bytes -= evicted.size_bytes
        while self.size_bytes > max(_MAX_TOTAL_BYTES, self._bytes_per_scope):
            self._tables.popitem(last=False)

    @staticmethod
    def _touch(table: _ScopeTable, entry: CacheEntry) -> None:
        """Mark the entry and then its ancestors as recently used, so that eviction removes leaves first."""
        current: CacheEntry | None = entry
        while current is not None:
            table.entries.move_to_end(current.digest)
            current = current.parent


def text_digest(text: str, key: bytes = b"") -> bytes:
    """Hash a rendered text, including its marks. `key` has at most 64 bytes."""
    return hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=32, key=key).digest()


def _prefix_digests(text: str, split_pattern: re.Pattern[str]) -> Iterator[tuple[int, bytes]]:
    """Yield each split position with the digest of the text before it, hashing the text only once."""
    hasher, position = hashlib.blake2b(digest_size=32), 0
    for match in split_pattern.finditer(text):
        hasher.update(text[position : match.start()].encode("utf-8", "surrogatepass"))
        position = match.start()
        yield position, hasher.copy().digest()
