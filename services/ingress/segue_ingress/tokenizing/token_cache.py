"""Cache the token ids of text that a tenant has sent before, so that a request tokenizes only its new text.

Keys are digests, which `segments` and `chat_prompt` choose. An entry is a `Piece`, which has the ids of some text, or
`TurnTokens`, which has the ids of an answer that no prompt has repeated yet. A miss only costs tokenizing, or prefill
if the ids were an answer's. A `Piece` without ids records only that a message has been seen.

Tenants and cache salts share no entries, so the time of a request reveals nothing about another client's prompts.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field

from segue_ingress.conversation.messages import TurnTokens
from segue_ingress.tokenizing.pieces import Piece

_ENTRY_OVERHEAD_BYTES = 384  # An estimate for the key, the objects and the dictionary slot.
_MAX_SCOPES = 256
_FULL_SCOPES = 2  # The whole cache is as large as this many full scopes.


@dataclass(frozen=True)
class CacheScope:
    """A partition of the cache. Tenants, models and tokenizers never share entries. `tokenizer` is a digest.

    Scopes that differ only in `cache_salt` are equal, and so share one capacity. The salt goes into their entries' keys
    instead. Otherwise a tenant could evict all others by varying it.
    """

    tenant: str
    model: str
    tokenizer: bytes = b""
    cache_salt: str = field(default="", repr=False, compare=False)


class _Table:
    """The entries of one scope under all cache salts, least recently used first."""

    def __init__(self) -> None:
        self.entries: OrderedDict[bytes, Piece | TurnTokens] = OrderedDict()
        self.size_bytes = 0


class ScopeTable:
    """The entries of one scope and cache salt. Do not keep it across an `await`, which may evict them."""

    def __init__(self, table: _Table, key_prefix: bytes) -> None:
        self._entries = table.entries
        self._key_prefix = key_prefix

    def __contains__(self, key: bytes) -> bool:
        return self._key_prefix + key in self._entries

    def get[Entry: (Piece, TurnTokens)](self, key: bytes, kind: type[Entry]) -> Entry | None:
        """Return the entry if there is one of this `kind`, and mark it as recently used."""
        key = self._key_prefix + key
        entry = self._entries.get(key)
        if not isinstance(entry, kind):
            return None
        self._entries.move_to_end(key)
        return entry


class TokenCache:
    """An LRU cache of token ids for each tenant and model. It is not thread-safe.

    Args:
        bytes_per_scope: Capacity per tenant and model; 0 disables the cache. All scopes together are limited to
            twice that, at the expense of the least recently used scope's oldest entries.
        max_scopes: Maximum number of scopes. The least recently used scope is evicted whole.

    Attributes:
        size_bytes: The size of all entries.
    """

    def __init__(self, bytes_per_scope: int, max_scopes: int = _MAX_SCOPES) -> None:
        self.size_bytes = 0
        self._bytes_per_scope = bytes_per_scope
        self._max_scopes = max_scopes
        self._tables: OrderedDict[CacheScope, _Table] = OrderedDict()

    def table(self, scope: CacheScope) -> ScopeTable:
        """Return a scope's entries, and mark it as recently used. An unknown scope gets a temporary empty table."""
        return ScopeTable(self._use_table(scope), _key_prefix(scope))

    def put(self, scope: CacheScope, key: bytes, entry: Piece | TurnTokens) -> None:
        """Store an entry, and evict others until the limits hold."""
        if _size_bytes(entry) > self._bytes_per_scope:
            return
        key = _key_prefix(scope) + key
        table = self._use_table(scope)
        self._tables[scope] = table
        if key in table.entries:
            self._resize(table, -_size_bytes(table.entries.pop(key)))
        table.entries[key] = entry
        self._resize(table, _size_bytes(entry))

        # Apply the limits on this scope's size, on the number of scopes, and on the total size.
        while table.size_bytes > self._bytes_per_scope:
            self._evict_oldest(scope)
        if len(self._tables) > self._max_scopes:
            _, oldest_table = self._tables.popitem(last=False)
            self.size_bytes -= oldest_table.size_bytes
        while self.size_bytes > _FULL_SCOPES * self._bytes_per_scope:
            self._evict_oldest(next(iter(self._tables)))

    def _use_table(self, scope: CacheScope) -> _Table:
        if scope not in self._tables:
            return _Table()
        self._tables.move_to_end(scope)
        return self._tables[scope]

    def _evict_oldest(self, scope: CacheScope) -> None:
        table = self._tables[scope]
        _, entry = table.entries.popitem(last=False)
        self._resize(table, -_size_bytes(entry))
        if not table.entries:
            del self._tables[scope]

    def _resize(self, table: _Table, change_bytes: int) -> None:
        table.size_bytes += change_bytes
        self.size_bytes += change_bytes


def _key_prefix(scope: CacheScope) -> bytes:
    return bytes.fromhex(scope.cache_salt)


def _size_bytes(entry: Piece | TurnTokens) -> int:
    return len(entry.ids.data) + _ENTRY_OVERHEAD_BYTES
