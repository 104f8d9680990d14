"""Limits how long a KV cache restore may take before the worker prefills instead. This module does no I/O.

A restore is abandoned when it is more than a *slack* behind all of these:

- Its predicted duration. A source that has never been measured is predicted to take no time.
- Prefill of the positions that it has loaded, counting only those from which prefill could resume.
- Its latest bytes, provided that they arrive faster than prefill would compute them.

The last keeps a healthy restore alive when its prediction is too low, as after a probe of an idle tier. Chunks are
fetched concurrently and so are complete only together, and a model with sliding windows can resume only near the end.

A source that delivers nothing therefore wastes at most the prediction and the slack. One that stops halfway is given
up a slack after its last bytes. Time spent on earlier plans counts against the slack.

Positions are token offsets in the prompt. A plan restores [`plan.start`, `plan.boundary`).
"""

from __future__ import annotations

from collections.abc import Sequence

from segue.continuation.layout import Layout
from segue.protocol.messages import PrefillCost, prefill_ms_per_token
from segue_worker.kv_transfer.base import RestorePlan
from segue_worker.kv_transfer.settings import RestoreSettings

_SLACK_FRACTION = 0.1
"""The slack is at least this fraction of the prefill time, because a longer restore varies more."""
_RATE_STEP_TOKENS = 256
"""The prefill rate depends on the position, and is looked up once for this many tokens."""


def predict_prefill_ms(costs: Sequence[PrefillCost], start: int, end: int) -> float:
    """Predict the time to prefill positions [start, end), or return 0 if prefill has not been measured."""
    total_ms = 0.0
    while costs and start < end:
        step_end = min(end, (start // _RATE_STEP_TOKENS + 1) * _RATE_STEP_TOKENS)
        total_ms += (step_end - start) * prefill_ms_per_token(costs, step_end)
        start = step_end
    return total_ms


def resumable_positions(plan: RestorePlan, layout: Layout) -> frozenset[int]:
    """Return the chunk ends from which prefill could resume if the plan stopped there.

    With full attention, that is every chunk end. Sliding-window layers are loaded only for the window before the plan's
    end, so an earlier position usually lacks its own window. Recurrent state is loaded only for the plan's end.
    """
    first_loaded: dict[str, int] = {}
    for chunk in plan.chunks:
        for group_range in chunk.ranges:
            first_loaded.setdefault(group_range.group, group_range.start)

    def has_all_windows(position: int) -> bool:
        return all(
            first_loaded.get(group.name, plan.boundary) <= max(plan.start, position - group.window)
            for group in layout.groups
            if group.window
        )

    return frozenset(filter(has_all_windows, (chunk.entry.chunk.end for chunk in plan.chunks)))


class RestoreBudget:
    """The time limits of a plan whose fetches should take `predicted_ms`. There are none until prefill is measured."""

    def __init__(
        self, plan: RestorePlan, predicted_ms: float, prefill: Sequence[PrefillCost], settings: RestoreSettings
    ) -> None:
        self._predicted_ms = predicted_ms
        self._spent_ms = plan.spent_ms
        self._prefill = tuple(prefill)
        self._start = plan.start
        self._full_prefill_ms = predict_prefill_ms(prefill, plan.start, plan.boundary)
        self._slack_ms = max(settings.slack_ms, _SLACK_FRACTION * self._full_prefill_ms)

    def allows(self) -> bool:
        """Return whether the restore is worth starting, given the time that earlier plans have taken."""
        restore_ms = self._spent_ms + self._predicted_ms
        return not self._full_prefill_ms or restore_ms <= self._full_prefill_ms + self._slack_ms

    def limit_ms(self, position: int, arrived: float = 0.0, arrived_ms: float = 0.0) -> float | None:
        """Return the total time allowed to the restore, or None if it is unlimited.

        Args:
            position: The last resumable position that it has loaded.
            arrived: The fraction of its bytes that have arrived, including parts of objects.
            arrived_ms: Its total time when the last of them did.
        """
        if not self._full_prefill_ms:
            return None
        loaded_ms = predict_prefill_ms(self._prefill, self._start, position)
        return self._slack_ms + max(self._predicted_ms, loaded_ms, min(arrived_ms, arrived * self._full_prefill_ms))
