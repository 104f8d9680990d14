"""Typed comparisons and operations for etcd transactions, and their conversion to and from etcd's messages.

A transaction runs its `success` operations if all its comparisons hold, and its `failure` operations otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from aetcd import rpc

MAX_OPERATIONS = 100
"""Maximum length of each list in a transaction. It leaves a margin below etcd's default `--max-txn-ops` of 128."""


@dataclass(frozen=True, slots=True)
class KeyValue:
    """A stored key, with the revision of its last write and its lease id (0 if it has none)."""

    key: bytes
    value: bytes
    mod_revision: int
    lease: int


@dataclass(frozen=True, slots=True)
class Get:
    """Read one key."""

    key: bytes


@dataclass(frozen=True, slots=True)
class GetPrefix:
    """Read all keys that start with `prefix`, in ascending order."""

    prefix: bytes


@dataclass(frozen=True, slots=True)
class GetRange:
    """Read up to `limit` keys in `[start, end)`. etcd 3.4 visits the index entries of all keys in the range."""

    start: bytes
    end: bytes
    limit: int
    descending: bool = False


@dataclass(frozen=True, slots=True)
class Put:
    """Write one key. If `lease` is set, etcd deletes the key when that lease expires."""

    key: bytes
    value: bytes
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete one key if it exists."""

    key: bytes


@dataclass(frozen=True, slots=True)
class DeletePrefix:
    """Delete all keys that start with `prefix`."""

    prefix: bytes


@dataclass(frozen=True, slots=True)
class Unchanged:
    """Holds if the key was last written at `mod_revision`. Revision 0 means that the key must not exist."""

    key: bytes
    mod_revision: int

    @classmethod
    def absent(cls, key: bytes) -> Unchanged:
        """Require that `key` does not exist."""
        return cls(key, 0)

    @classmethod
    def since_read(cls, key: bytes, stored: KeyValue | None) -> Unchanged:
        """Require `key` to be as it was read, where `None` means that it was absent."""
        return cls(key, stored.mod_revision if stored else 0)


@dataclass(frozen=True, slots=True)
class Exists:
    """Holds if the key exists."""

    key: bytes


@dataclass(frozen=True, slots=True)
class NoneWrittenAfter:
    """Holds if no existing key that starts with `prefix` was written after `revision`."""

    prefix: bytes
    revision: int


Read = Get | GetPrefix | GetRange
Operation = Read | Put | Delete | DeletePrefix
Comparison = Unchanged | Exists | NoneWrittenAfter


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction.

    Attributes:
        succeeded: Whether all comparisons held.
        revision: etcd's revision after the transaction.
        reads: The keys returned by each operation that ran. The entry of a write is empty.
    """

    succeeded: bool
    revision: int
    reads: tuple[tuple[KeyValue, ...], ...]


def prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive end of the range of keys that start with `prefix`.

    Raises:
        ValueError: If the prefix is empty or consists only of 0xFF bytes.
    """
    stem = prefix.rstrip(b"\xff")
    if not stem:
        raise ValueError(f"prefix {prefix!r} has no end")
    return stem[:-1] + bytes([stem[-1] + 1])


def build_request(compare: Sequence[Comparison], success: Sequence[Operation], failure: Sequence[Operation]) -> Any:
    """Build an `etcdserverpb.TxnRequest`.

    Raises:
        ValueError: If a list is longer than `MAX_OPERATIONS`.
    """
    longest = max(len(compare), len(success), len(failure))
    if longest > MAX_OPERATIONS:
        raise ValueError(f"{longest} operations exceed the limit of {MAX_OPERATIONS}: split the transaction")
    request = rpc.TxnRequest(compare=[_build_comparison(comparison) for comparison in compare])
    for operation in success:
        _fill_operation(request.success.add(), operation)
    for operation in failure:
        _fill_operation(request.failure.add(), operation)
    return request


def parse_response(response: Any) -> TxnResult:
    """Convert an `etcdserverpb.TxnResponse`."""
    reads = tuple(tuple(map(parse_key_value, result.response_range.kvs)) for result in response.responses)
    return TxnResult(response.succeeded, response.header.revision, reads)


def parse_key_value(kv: Any) -> KeyValue:
    """Convert an `mvccpb.KeyValue`."""
    return KeyValue(kv.key, kv.value, kv.mod_revision, kv.lease)


def _build_comparison(comparison: Comparison) -> Any:
    match comparison:
        case Unchanged(key, mod_revision):
            return rpc.Compare(result=rpc.Compare.EQUAL, target=rpc.Compare.MOD, key=key, mod_revision=mod_revision)
        case Exists(key):
            return rpc.Compare(result=rpc.Compare.GREATER, target=rpc.Compare.CREATE, key=key, create_revision=0)
        case NoneWrittenAfter(prefix, revision):
            keys = {"key": prefix, "range_end": prefix_end(prefix)}
            return rpc.Compare(result=rpc.Compare.LESS, target=rpc.Compare.MOD, mod_revision=revision + 1, **keys)


def _fill_operation(message: Any, operation: Operation) -> None:
    """Fill a `RequestOp` in place, which avoids copying the hundreds of messages of a long lookup."""
    match operation:
        case Get(key):
            message.request_range.key = key
        case GetPrefix(prefix):
            message.request_range.key = prefix
            message.request_range.range_end = prefix_end(prefix)
        case GetRange(start, end, limit, descending):
            message.request_range.key = start
            message.request_range.range_end = end
            message.request_range.limit = limit
            message.request_range.sort_order = rpc.RangeRequest.DESCEND if descending else rpc.RangeRequest.NONE
        case Put(key, value, lease):
            message.request_put.key = key
            message.request_put.value = value
            message.request_put.lease = lease
        case Delete(key):
            message.request_delete_range.key = key
        case DeletePrefix(prefix):
            message.request_delete_range.key = prefix
            message.request_delete_range.range_end = prefix_end(prefix)
