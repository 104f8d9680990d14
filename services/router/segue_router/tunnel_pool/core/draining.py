"""Decide when a draining writer is closed, and when a fallback stops accepting routes.

In each reconciliation, `PoolCore` first takes the fallback role from every writer for which `fallback_can_end` is true.
It then closes the writers that `sweep_draining` selects. These functions change nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from segue_router.tunnel_pool.core.coverage import Coverage
from segue_router.tunnel_pool.core.inventory import Contour, Transition, WriterRecord
from segue_router.tunnel_pool.core.model import CellFamily, EndpointKey
from segue_router.tunnel_pool.core.policy import PoolPolicy


@dataclass(frozen=True, slots=True)
class DrainSweep:
    """The draining writers to close, each with the reason, and those to warn about."""

    close: tuple[tuple[WriterRecord, Transition], ...]
    warn: tuple[WriterRecord, ...]


def fallback_can_end(
    record: WriterRecord,
    active: Coverage,
    serving: Coverage,
    listed: Collection[EndpointKey],
    required: Collection[CellFamily],
    policy: PoolPolicy,
    now: float,
) -> bool:
    """Return whether a fallback writer should stop accepting routes.

    It stops once Active writers replace it or `fallback_until` has passed, unless a cell would fall below its minimum.

    Args:
        record: The fallback writer.
        active: Coverage by Active writers only.
        serving: Coverage including fallbacks.
        listed: The endpoints that are in the catalog's map and that no operator has drained.
        required: The groups that must stay covered.
        policy: Supplies `survivability_min`, each cell's minimum number of writers.
        now: The current time.
    """
    groups_are_covered = all(active.groups[group] for group in record.endpoint.groups if group in required)
    endpoint_needs_it = record.key in listed and not active.endpoints[record.key]
    is_replaced = groups_are_covered and not endpoint_needs_it
    has_expired = record.fallback_until is not None and now >= record.fallback_until
    if not is_replaced and not has_expired:
        return False

    # The checks above are per address family. The cell as a whole must also keep its minimum.
    return serving.can_spare((record,), {group.cell for group in required}, policy.survivability_min)


def sweep_draining(records: Sequence[WriterRecord], policy: PoolPolicy, now: float) -> DrainSweep:
    """Select the draining writers to close or warn about. Fallbacks are exempt."""
    draining = [
        record for record in records if record.contour is Contour.DRAINING and record.live and not record.fallback
    ]

    # There are four cases:
    # 1. The writer has no routes left. It is closed.
    # 2. Only a timer replaced it. It is exempt from the deadline, because an answer can run for an hour.
    # 3. It has reached the deadline, `force_close_after_s`. It is closed, and its routes end.
    # 4. It has reached `drain_ttl_s`. The operator is warned once.
    close: dict[WriterRecord, Transition] = {}
    warn = []
    for record in draining:
        draining_s = now - record.contour_since
        if not record.open_routes:
            close[record] = Transition.EMPTIED
        elif record.exempt_from_deadline:
            continue
        elif draining_s >= policy.force_close_after_s:
            close[record] = Transition.DEADLINE
        elif draining_s >= policy.drain_ttl_s and not record.warned:
            warn.append(record)

    # An endpoint keeps at most `drain_threshold` draining writers.
    remaining_by_endpoint: dict[EndpointKey, list[WriterRecord]] = {}
    for record in draining:
        if record not in close:
            remaining_by_endpoint.setdefault(record.key, []).append(record)
    for remaining in remaining_by_endpoint.values():
        excess = max(0, len(remaining) - policy.drain_threshold)
        remaining.sort(key=lambda record: (record.contour_since, record.writer))  # The longest draining goes first.
        with_deadline = [record for record in remaining if not record.exempt_from_deadline]
        exempt = [record for record in remaining if record.exempt_from_deadline]
        closing_order = with_deadline + exempt
        for record in closing_order[:excess]:
            close[record] = Transition.THRESHOLD
    return DrainSweep(close=tuple(close.items()), warn=tuple(warn))
