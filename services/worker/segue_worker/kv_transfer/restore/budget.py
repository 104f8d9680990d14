"""Limits how long a KV cache restore may take before the worker prefills instead. This module does no I/O.

Prefill time is weighted as `segue.protocol.restore_costs` explains. There are two limits.

The first looks ahead. A restore is skipped or abandoned once the rest of it, with its wait for other restores, is
predicted to take a *slack* longer than prefilling the rest. The prediction follows the tiers' meters, so a source that
is slower than its prior is given up within two seconds. One sample may be noise, so a restore that has begun is
abandoned only after it has been late for a slack.

The second catches a source that stalls, of which a meter learns nothing. It does not count the wait for other restores.
A restore is abandoned when it is more than a slack behind all of these:

- Its predicted duration. A source that has never been measured is predicted to take no time.
- Unweighted prefill of the positions that it has loaded, counting only those from which prefill could resume.
- Its latest bytes, provided that they arrive faster than prefill would compute them.

The last keeps a healthy restore alive when its prediction is too low, as on a fresh worker. Chunks are fetched
concurrently and so are complete only together, and a model with sliding windows can resume only near the end.

A source that delivers nothing therefore wastes at most the prediction and the slack. One that stops halfway is given
up a slack after the latest of those three. The time that earlier plans spent after their last bytes counts against
the slack.

Positions are token offsets in the prompt. A plan restores [`plan.start`, `plan.boundary`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from segue.continuation.layout import Layout
from segue.protocol.messages import PrefillCost
from segue.protocol.restore_costs import extrapolate_prefill, max_restore_ms
from segue_worker.kv_transfer.base import RestorePlan
from segue_worker.kv_transfer.settings import RestoreSettings

_SLACK_FRACTION = 0.1
"""The slack is at least this fraction of the prefill time, because a longer restore varies more."""


def predict_prefill_ms(costs: Sequence[PrefillCost], start: int, end: int) -> float:
    """Predict the time to prefill positions [start, end), or return 0 if prefill has not been measured."""
    return max(0.0, _prompt_ms(costs, end) - _prompt_ms(costs, start)) if costs else 0.0


def _prompt_ms(costs: Sequence[PrefillCost], tokens: int) -> float:
    """Interpolate the time of a whole prompt. The table has mean rates, and a long prompt's end costs far more."""
    lower_tokens = 0
    lower_ms = 0.0
    for cost in costs:
        upper_ms = cost.up_to_tokens * cost.ms_per_token
        if tokens <= cost.up_to_tokens:
            return lower_ms + (upper_ms - lower_ms) * (tokens - lower_tokens) / (cost.up_to_tokens - lower_tokens)
        lower_tokens = cost.up_to_tokens
        lower_ms = upper_ms
    return tokens * extrapolate_prefill(costs[-1].ms_per_token, costs[-1].up_to_tokens, tokens)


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
        self._plan = plan
        self._prefill = tuple(prefill)
        self._late_since_ms: float | None = None
        self._full_prefill_ms = predict_prefill_ms(prefill, plan.start, plan.boundary)
        self._slack_ms = max(settings.slack_ms, _SLACK_FRACTION * self._full_prefill_ms)

    def max_remaining_ms(self, position: int, elapsed_ms: float) -> float:
        """Return how much longer the restore may be predicted to take.

        Args:
            position: The last resumable position that it has loaded.
            elapsed_ms: Its time so far, including its wait for other restores.
        """
        if not self._full_prefill_ms:
            return math.inf
        plan = self._plan
        prefill_ms = predict_prefill_ms(self._prefill, position, plan.boundary)
        return self._slack_ms + max_restore_ms(prefill_ms, max(0.0, plan.queue_ms - elapsed_ms), plan.prefill_weight)

    def is_exhausted(self, elapsed_ms: float, *, in_time: bool) -> bool:
        """Record whether the latest prediction is within `max_remaining_ms`, and return whether to give up."""
        if in_time:
            self._late_since_ms = None
            return False
        if self._late_since_ms is None:
            self._late_since_ms = elapsed_ms
        return elapsed_ms - self._late_since_ms >= self._slack_ms

    def limit_ms(self, position: int, arrived: float = 0.0, arrived_ms: float = 0.0) -> float:
        """Return the total time allowed to the restore, without its wait for other restores.

        Args:
            position: The last resumable position that it has loaded.
            arrived: The fraction of its bytes that have arrived, including parts of objects.
            arrived_ms: Its total time when the last of them did.
        """
        if not self._full_prefill_ms:
            return math.inf
        loaded_ms = predict_prefill_ms(self._prefill, self._plan.start, position)
        arrived_prefill_ms = self._plan.prefill_weight * arrived * self._full_prefill_ms
        return self._slack_ms + max(self._predicted_ms, loaded_ms, min(arrived_ms, arrived_prefill_ms))
