"""Excerpts of page tables that tell an engine which KV cache pages to read, write or copy."""

from __future__ import annotations

from dataclasses import dataclass

from segue.protocol.catalog_facts import ChunkEntry
from segue.token_ids import TokenIds


@dataclass(frozen=True, slots=True)
class GroupPages:
    """The ids of the pages that hold token positions [start, end) of one layer group, in token order.

    `start` is a multiple of the page size. The last page may be partly filled.
    """

    group: str
    start: int
    end: int
    pages: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PageCopy:
    """A copy-on-write: copy the first `slots` tokens of page `source` to page `target`, in every layer of a group."""

    group: str
    source: int
    target: int
    slots: int


@dataclass(frozen=True, slots=True)
class JobStart:
    """The position at which prefill starts, and the page copies that the engine must make first."""

    start: int
    copies: tuple[PageCopy, ...]


@dataclass(frozen=True, slots=True)
class ChunkPages:
    """The pages into which one stored chunk is restored.

    Attributes:
        tokens: The request's token ids in this chunk, for verifying the stored objects.
        groups: The destination pages. A layer group that needs nothing from this chunk is absent.
    """

    entry: ChunkEntry
    tokens: TokenIds
    groups: tuple[GroupPages, ...]
