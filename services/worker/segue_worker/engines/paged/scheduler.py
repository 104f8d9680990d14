"""The continuous batching policy: which jobs run in the next step, and with how many tokens.

A *lane* is a slot in the batch, which a job keeps until it ends. Each step follows these rules:

1. Waiting jobs take the free lanes in order of submission, which the worker has already made fair.
2. Every decoding job gets one token.
3. Prefilling jobs use the rest of the token budget in order of admission, so a long prompt spans several steps.
   While other jobs decode, the engine may lower that budget to keep their tokens flowing.

The budget exceeds the number of lanes, so decode is never skipped and the oldest prompt always advances. This follows
Orca (Yu et al., OSDI 2022) and the chunked prefill of Sarathi-Serve (Agrawal et al., OSDI 2024).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from heapq import heapify, heapreplace


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """Maximum sequences and tokens in one step (vLLM's `max_num_seqs` and `max_num_batched_tokens`)."""

    lanes: int
    tokens: int

    def __post_init__(self) -> None:
        min_tokens = 1 if self.lanes == 1 else self.lanes + 1
        if self.lanes < 1 or self.tokens < min_tokens:
            raise ValueError(
                f"{self.lanes} lanes need a budget of at least {min_tokens} tokens per step, got {self.tokens}"
            )


@dataclass(slots=True)
class LaneView:
    """An occupied lane. Its job must compute `pending` tokens before it can sample; 1 means that it is decoding."""

    lane: int
    pending: int
    admission_order: int


@dataclass(frozen=True, slots=True)
class Batch:
    """The work of one step.

    Attributes:
        refills: The lanes that the first waiting jobs take, in queue order.
        decodes: The lanes that compute one token.
        prefills: (lane, number of tokens) for each prompt that advances.
    """

    refills: tuple[int, ...]
    decodes: tuple[int, ...]
    prefills: tuple[tuple[int, int], ...]


def schedule(
    lanes: Collection[LaneView], waiting: Sequence[int], limits: BatchLimits, prefill_beside_decode: int | None = None
) -> Batch:
    """Plan the next step.

    Args:
        lanes: The occupied lanes.
        waiting: The prefill length of each queued job, oldest first.
        limits: The size of a step.
        prefill_beside_decode: A further, positive limit on prompt tokens, which applies if the step also decodes.
    """
    occupied = {view.lane for view in lanes}
    free = [lane for lane in range(limits.lanes) if lane not in occupied]
    refills = tuple(free[: len(waiting)])
    newest = max((view.admission_order for view in lanes), default=-1)
    views = [*lanes, *(LaneView(lane, waiting[i], newest + 1 + i) for i, lane in enumerate(refills))]
    decodes = tuple(sorted(view.lane for view in views if view.pending == 1))
    budget = limits.tokens - len(decodes)
    if decodes and prefill_beside_decode is not None:
        budget = min(budget, prefill_beside_decode)
    prefills: list[tuple[int, int]] = []
    for view in sorted((view for view in views if view.pending > 1), key=lambda view: view.admission_order):
        if budget == 0:
            break
        tokens = min(view.pending, budget)
        prefills.append((view.lane, tokens))
        budget -= tokens
    return Batch(refills, decodes, tuple(prefills))


def steps_until_free_lane(running: Sequence[int], waiting: Sequence[int], lanes: int) -> int:
    """Predict the decode steps until a new job gets a lane, if every job generates its predicted output.

    Args:
        running: Predicted further tokens of each running job.
        waiting: Predicted output tokens of each queued job, oldest first.
        lanes: Number of lanes.
    """
    if len(running) + len(waiting) < lanes:
        return 0
    free_at = [0] * (lanes - len(running)) + sorted(running)
    heapify(free_at)
    for steps in waiting:
        heapreplace(free_at, free_at[0] + steps)
    return free_at[0]
