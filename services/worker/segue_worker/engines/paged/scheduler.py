"""The continuous batching policy: which jobs run in the next step, and with how many tokens.

The native and echo engines follow these rules:

1. Every decoding job gets one token.
2. Prefilling jobs use the rest of the token budget in order of admission, which the worker has already made fair. A
   long prompt thus spans several steps. While other jobs decode, the engine may lower that budget to keep their tokens
   flowing.
3. While a job that overtakes (`GenerationRequest.overtakes`) prefills, the other prompts sit out.

With 100 tokens per step, one job decoding, and two with 60 and 500 prompt tokens left:

    >>> lanes = [LaneView(0, pending=1, admission_order=0), LaneView(2, pending=60, admission_order=1)]
    >>> lanes.append(LaneView(1, pending=500, admission_order=2))
    >>> schedule(lanes, BatchLimits(lanes=3, tokens=100))
    Batch(decodes=(0,), prefills=(Prefill(lane=2, tokens=60), Prefill(lane=1, tokens=39)))

The budget exceeds the number of lanes, so decode is never skipped and a prompt always advances. This follows Orca
(Yu et al., OSDI 2022) and the chunked prefill of Sarathi-Serve (Agrawal et al., OSDI 2024).
"""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heapreplace
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """Maximum sequences and tokens in one step (vLLM's `max_num_seqs` and `max_num_batched_tokens`)."""

    lanes: int
    tokens: int

    def __post_init__(self) -> None:
        # With several lanes, a step needs a token for each lane and one more.
        min_tokens = 1 if self.lanes == 1 else self.lanes + 1
        if self.lanes < 1 or self.tokens < min_tokens:
            raise ValueError(
                f"{self.lanes} lanes need a budget of at least {min_tokens} tokens per step, got {self.tokens}"
            )


@dataclass(slots=True)
class LaneView:
    """An occupied lane, as the scheduler sees it.

    Attributes:
        pending: Tokens that its job must compute before it can sample. 1 means that it is decoding.
        admission_order: Lower for jobs that got their lanes earlier.
        overtakes: Whether its job overtakes other prompts.
    """

    lane: int
    pending: int
    admission_order: int
    overtakes: bool = field(default=False, kw_only=True)


class Prefill(NamedTuple):
    """The number of prompt tokens that a lane computes in one step."""

    lane: int
    tokens: int


@dataclass(frozen=True, slots=True)
class Batch:
    """The work of one step.

    Attributes:
        decodes: The lanes that compute one token.
        prefills: The prompts that advance, oldest first.
    """

    decodes: tuple[int, ...]
    prefills: tuple[Prefill, ...]


def schedule(lanes: Collection[LaneView], limits: BatchLimits, prefill_beside_decode: int | None = None) -> Batch:
    """Plan the next step.

    Args:
        lanes: The occupied lanes.
        limits: The size of a step.
        prefill_beside_decode: A further, positive limit on prompt tokens, which applies if the step also decodes.
    """
    decodes = tuple(sorted(view.lane for view in lanes if view.pending == 1))
    budget = limits.tokens - len(decodes)
    if decodes and prefill_beside_decode is not None:
        budget = min(budget, prefill_beside_decode)

    prefilling = [view for view in lanes if view.pending > 1]
    overtaking = [view for view in prefilling if view.overtakes]
    prefills: list[Prefill] = []
    for view in sorted(overtaking or prefilling, key=lambda view: view.admission_order):
        if budget == 0:
            break
        tokens = min(view.pending, budget)
        prefills.append(Prefill(view.lane, tokens))
        budget -= tokens
    return Batch(decodes, tuple(prefills))


def free_lanes(occupied: Container[int], lanes: int) -> list[int]:
    """Return the indices of the free lanes, in the order in which waiting jobs take them."""
    return [lane for lane in range(lanes) if lane not in occupied]


def steps_until_free_lane(running: Sequence[int], waiting: Sequence[int], lanes: int) -> int:
    """Predict the decode steps until a new job gets a lane, if every job generates its predicted output.

    Args:
        running: Predicted further tokens of each running job.
        waiting: Predicted output tokens of each queued job, oldest first.

    Here the queued job takes the first lane after 10 steps, and frees it 5 steps later:

    >>> steps_until_free_lane(running=[10, 30], waiting=[5], lanes=2)
    15
    """
    if len(running) + len(waiting) < lanes:
        return 0

    # A heap of the step at which each lane becomes free. Each waiting job takes the earliest lane, and prolongs it.
    free_at = [0] * (lanes - len(running)) + sorted(running)
    heapify(free_at)
    for steps in waiting:
        heapreplace(free_at, free_at[0] + steps)
    return free_at[0]
