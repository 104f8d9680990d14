"""Tracks which KV cache objects the RAM and SSD tiers hold, so that heartbeats can report them in bounded pieces.

Each router has a cursor. A new cursor starts a *listing* of all objects, newest first, which takes one page per report.
Every report also carries the changes since the previous one. Both describe an object as it is when the report is made,
so an object may change, or be reported twice, during a listing.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterable
from itertools import islice

from segue.continuation.keys import ObjectKey
from segue.continuation.layout import Layout
from segue.protocol.messages import HeldObjects, Tier, short_hash
from segue_worker.kv_transfer.base import JournalCursor, JournalReport
from segue_worker.kv_transfer.tiers.base import TierKind

_TIERS = {TierKind.RAM: Tier.RAM, TierKind.SSD: Tier.SSD}


class TierJournal:
    """A thread-safe `TierContents`.

    Args:
        layout: The model's layer groups.
        fingerprint: The model variant. Objects of other variants, which an SSD may still hold, are ignored.
        page_size: Maximum objects of a listing in one report. A report has at most twice as many changes.
        max_changes: A reader that falls further behind starts a new listing.
    """

    def __init__(self, layout: Layout, fingerprint: str, page_size: int = 2_048, max_changes: int = 65_536) -> None:
        self._fingerprint = fingerprint
        self._page_size = page_size
        self._places = [(tier, group.name) for tier in _TIERS.values() for group in layout.groups]
        self._place_numbers = {place: number for number, place in enumerate(self._places)}
        self._lock = threading.Lock()
        # An entry packs a chunk's short hash and the number of a place into one integer.
        self._content_ids: dict[int, tuple[str, ...]] = {}  # By entry, oldest first.
        self._changed: deque[int] = deque(maxlen=max_changes)  # One entry per version, newest first.
        self._version = 0

    def record(self, kind: TierKind, key: ObjectKey, present: bool) -> None:
        """Record that an object has entered or left a tier. The calls for one tier must be in the order of events."""
        place = self._place_numbers.get((_TIERS[kind], key.group))
        if place is None or key.fingerprint != self._fingerprint:
            return
        entry = short_hash(key.hash) * len(self._places) + place
        with self._lock:
            before = self._content_ids.get(entry, ())
            after = tuple(content_id for content_id in before if content_id != key.content_id)
            if present:
                after += (key.content_id,)
            if after:
                self._content_ids[entry] = after
            else:
                self._content_ids.pop(entry, None)
            if bool(before) == bool(after):
                return
            self._version += 1
            self._changed.appendleft(entry)

    def report(self, cursor: JournalCursor | None, *, next_page: bool = True) -> JournalReport:
        """Return what a reader at `cursor` should learn next. See `TierContents.report`."""
        with self._lock:
            reset = cursor is None or self._version - cursor.version > len(self._changed)
            if cursor is None or reset:
                cursor = JournalCursor(self._version, tuple(self._content_ids), len(self._content_ids))
            behind = self._version - cursor.version
            postponed = max(0, behind - 2 * self._page_size)
            unlisted = max(0, cursor.unlisted - self._page_size) if next_page or reset else cursor.unlisted
            entries = {*islice(self._changed, postponed, behind), *cursor.listing[unlisted : cursor.unlisted]}
            after = JournalCursor(self._version - postponed, cursor.listing if unlisted else (), unlisted)
            return JournalReport(self._describe(entries), reset, after)

    def _describe(self, entries: Iterable[int]) -> tuple[HeldObjects, ...]:
        changes: list[tuple[list[int], list[int]]] = [([], []) for _ in self._places]
        for entry in entries:
            chunk, place = divmod(entry, len(self._places))
            added, removed = changes[place]
            (added if entry in self._content_ids else removed).append(chunk)
        return tuple(
            HeldObjects(tier, group, tuple(added), tuple(removed))
            for (tier, group), (added, removed) in zip(self._places, changes, strict=True)
            if added or removed
        )
