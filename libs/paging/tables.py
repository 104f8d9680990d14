"""Values that name physical pages. They stay inside an engine."""

from __future__ import annotations

from dataclasses import dataclass

from libs.controller.catalog_facts import Node


@dataclass(frozen=True, slots=True)
class GroupPages:
    """Pages of one layer group in token order: `pages[i]` holds positions [start + i * page, start + (i + 1) * page).

    `start` is a multiple of the page size; `end` too, except for a lease that ends at a tail (a multiple of 16).
    """

    group: str
    start: int
    end: int
    pages: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PageCopy:
    """Copy-on-write: the first `slots` tokens of `source` go to `target`, in every layer of the group."""

    group: str
    source: int
    target: int
    slots: int


@dataclass(frozen=True, slots=True)
class JobStart:
    """Prefill begins at position `start`; `copies` must be done before the first row."""

    start: int
    copies: tuple[PageCopy, ...]


@dataclass(frozen=True, slots=True)
class NodeFill:
    """One chain node and the pages its objects go to; groups not named need no load. Rows outside a fill's range are
    unused.
    """

    node: Node
    tokens: tuple[int, ...]
    """The request's token ids of [node.start, node.end): to be compared with the object's."""
    fills: tuple[GroupPages, ...]
