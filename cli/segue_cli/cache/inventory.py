"""Summarize the catalog's responses and convert them into the documents that `segue cache --json` prints."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from segue.contracts.v1 import chunks_pb2, maintenance_pb2


def stored_bytes(chunk: chunks_pb2.Chunk) -> int:
    """Return the total size of a chunk's objects."""
    return sum(receipt.size for receipt in chunk.receipts)


def reason_label(item: maintenance_pb2.Collected) -> str:
    """Return why the catalog removed an item, such as "unfinished_upload"."""
    return str(maintenance_pb2.CollectReason.Name(item.reason)).removeprefix("COLLECT_REASON_").lower()


@dataclass
class OwnerSummary:
    """Totals over one tenant's chunks of one variant.

    Attributes:
        fingerprint: Identifies the variant.
        owner: Identifies the tenant.
        chunks: Number of full chunks.
        tails: Number of tails.
        tokens: Tokens in the full chunks and the tails together.
        bytes: Size of their objects.
        used_ms: The latest use of any of these chunks, in Unix milliseconds.
    """

    fingerprint: str
    owner: str
    chunks: int = 0
    tails: int = 0
    tokens: int = 0
    bytes: int = 0
    used_ms: int = 0

    def add(self, listed: chunks_pb2.ListedChunk) -> None:
        chunk = listed.chunk
        if chunk.tail:
            self.tails += 1
        else:
            self.chunks += 1
        self.tokens += chunk.end - chunk.start
        self.bytes += stored_bytes(chunk)
        self.used_ms = max(self.used_ms, listed.used_ms)


def fields_to_json(message: Message) -> dict[str, Any]:
    """Convert a message with only scalar fields. Unlike protobuf's JSON mapping, 64-bit integers stay numbers."""
    return {name: getattr(message, name) for name in message.DESCRIPTOR.fields_by_name}


def chunk_to_json(listed: chunks_pb2.ListedChunk) -> dict[str, Any]:
    """Convert a chunk. `start` and `end` are token positions, and the times are in Unix milliseconds."""
    chunk = listed.chunk
    return {
        "fingerprint": listed.fingerprint,
        "hash": chunk.hash,
        "parent": chunk.parent,
        "start": chunk.start,
        "end": chunk.end,
        "tail": chunk.tail,
        "owner": chunk.owner,
        "bytes": stored_bytes(chunk),
        "created_ms": chunk.created_ms,
        "used_ms": listed.used_ms,
        "objects": [fields_to_json(receipt) for receipt in chunk.receipts],
    }


def pending_to_json(item: maintenance_pb2.PendingPurge) -> dict[str, Any]:
    """Convert a worker or volume that has not finished a purge."""
    reason = str(maintenance_pb2.PendingReason.Name(item.reason)).removeprefix("PENDING_REASON_").lower()
    return fields_to_json(item) | {"reason": reason}


def removals_to_json(
    result: maintenance_pb2.CollectGarbageResponse | maintenance_pb2.PurgeResponse | maintenance_pb2.RepairResponse,
    dry_run: bool,
) -> dict[str, Any]:
    """Convert the removed (`collected`) items and the totals of a garbage collection, a purge or a repair."""
    return {
        "dry_run": dry_run,
        "collected": [fields_to_json(item) | {"reason": reason_label(item)} for item in result.collected],
        "totals": fields_to_json(result.totals),
    }
