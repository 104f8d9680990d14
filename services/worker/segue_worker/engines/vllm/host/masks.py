"""Feed a job's grammar masks to vLLM's scheduler without letting a slow grammar hold up the batch.

vLLM asks for masks in the middle of a step, when it is too late to leave the job out. So a job normally joins a step
only once another thread has computed its mask. Two kinds of mask cannot be ready by then, and can delay the batch:

- With async scheduling, a step is planned before the previous token is known.
- The masks that follow draft tokens depend on those tokens.

Waking a thread costs more than most masks do, so the step computes these two kinds itself, one after another, for as
long as they are cheap. The grammar library, llguidance, can compute a batch of masks in one call, but that would not
tell which job's grammar was slow. A delay of up to `MASK_WAIT_S` for each step is tolerated, and is not counted.

Once a job's masks have delayed the batch by `MAX_DELAY_S` in all, the job counts as slow. It then gets no draft tokens,
and with async scheduling it runs only in every other step.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import Future, wait

import numpy as np
import numpy.typing as npt

from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.grammar import MASK_WAIT_S, NO_NEXT_TOKEN, Grammar, Mask, allows

MAX_DELAY_S = 0.25
_THREAD_OVERHEAD_S = 0.0001  # The CPU time that it costs to have another thread compute a mask.


def fill_bitmask(jobs: Iterable[tuple[JobMasks, Sequence[int], npt.NDArray[np.int32]]]) -> None:
    """Write a step's masks, given each job, its draft tokens and its rows of the bitmask."""
    # Compute masks on this thread, until that has taken `MASK_WAIT_S` longer than waking other threads would have.
    remaining = deque(jobs)
    allowance_s = MASK_WAIT_S
    while remaining and allowance_s > 0:
        masks, drafts, rows = remaining.popleft()
        delay_s = masks.fill_rows(drafts, rows)
        allowance_s += _THREAD_OVERHEAD_S - delay_s

    # Compute the other masks in parallel.
    for masks, drafts, _ in remaining:
        masks.start_on_thread(drafts)
    for masks, drafts, rows in remaining:
        masks.fill_rows(drafts, rows)


class JobMasks:
    """One job's grammar. Each step that samples calls `fill_rows` and then `accept_tokens`.

    The last three methods are those that vLLM calls on a `StructuredOutputGrammar`.

    `accept_tokens` only records the new tokens. They reach the `Grammar` in one of two ways:

    - Normally, `Grammar.advance` consumes them at once, and computes the next mask on another thread. `can_join_step`
      leaves the job out of steps until that mask is ready.
    - If the next step already includes the job (`_joins_early`), that step's `fill_rows` passes them to
      `Grammar.masks_after`, which consumes them and computes the masks while the step waits.

    Attributes:
        error: The reason why the grammar has ended the job, if it has.
    """

    def __init__(self, grammar: Grammar, stop_token_ids: Collection[int]) -> None:
        self.error: BaseException | None = None
        self._grammar = grammar
        self._stop_token_ids = stop_token_ids
        self._masks: list[Mask] = []  # For the step that is being sampled: one, and one more for each draft token.
        self._on_thread: Future[list[Mask]] | None = None  # The result of `start_on_thread`.
        self._joins_early = False  # Whether the next step was allowed to include the job before its token is known.
        self._unconsumed: Sequence[int] = ()  # Accepted tokens that the grammar has not advanced over yet.
        self._due_at = 0.0  # Until this monotonic time, the scheduler waits for the mask instead of skipping the job.
        self._delay_s = 0.0  # How long the job has delayed the batch, in all.
        self._counted_cpu_s = 0.0  # The grammar's CPU time when the delay was last updated.

    @property
    def is_slow(self) -> bool:
        """Whether the job has delayed the batch too much to be allowed any further delay."""
        return self._delay_s >= MAX_DELAY_S

    def compiled(self) -> Future[JobMasks]:
        """Return a future that completes, or fails, with the first mask."""
        result: Future[JobMasks] = Future()

        def finish(mask: Future[Mask]) -> None:
            self.error = mask.exception()
            self._counted_cpu_s = self._grammar.cpu_s  # Compiling has delayed no step.
            if self.error:
                result.set_exception(self.error)
            else:
                result.set_result(self)

        self._grammar.mask.add_done_callback(finish)
        return result

    def can_join_step(self, *, token_pending: bool) -> bool:
        """Return whether to schedule the job now, and remember whether it joins the step before its token is known.

        `token_pending` means that its last token is still being sampled. Otherwise this call may wait up to
        `MASK_WAIT_S` for the job's mask.
        """
        self._joins_early = token_pending and not self.is_slow
        if token_pending:
            return self._joins_early
        self._advance()
        timeout_s = max(0.0, self._due_at - time.monotonic())
        return bool(wait([self._grammar.mask], timeout_s).done)

    def _advance(self) -> None:
        """Pass the accepted tokens to the grammar, which starts computing the next mask on its thread."""
        if self._unconsumed:
            self._grammar.advance(*self._unconsumed)
            self._unconsumed = ()
            self._due_at = time.monotonic() + MASK_WAIT_S

    def start_on_thread(self, drafts: Sequence[int]) -> None:
        """Make another thread compute the masks for the next call of `fill_rows`."""
        self._on_thread = self._grammar.executor.submit(self._grammar.masks_after, self._unconsumed, drafts)

    def fill_rows(self, drafts: Sequence[int], rows: npt.NDArray[np.int32]) -> float:
        """Write a step's masks into `[at least 1 + drafts, ceil(vocab / 32)]` rows, and return the delay in seconds."""
        began = time.monotonic()
        future = self._on_thread
        try:
            self._masks = future.result() if future else self._grammar.masks_after(self._unconsumed, drafts)
        except Exception as error:
            self._masks = []
            self.error = error
        self._unconsumed = ()
        self._on_thread = None

        # A grammar is not slow merely because its thread had to wait for a core.
        cpu_s = self._grammar.cpu_s - self._counted_cpu_s
        self._counted_cpu_s = self._grammar.cpu_s
        delay_s = min(time.monotonic() - began, cpu_s)
        self._delay_s += max(0.0, delay_s - MASK_WAIT_S)

        for index, mask in enumerate(self._masks):
            rows[index] = np.frombuffer(mask, np.int32)
        # The other rows follow a forbidden draft, a stop token or a failure. vLLM must still be able to sample them.
        rows[len(self._masks) :] = -1  # All bits are set.
        return delay_s

    def accept_tokens(self, _request_id: str, tokens: Sequence[int]) -> bool:
        """Take a step's tokens for the next mask, or return False to make vLLM end the job with an error."""
        if not all(map(allows, self._masks, tokens)):  # Each token is checked against the mask of its position.
            return False
        if self.error or len(tokens) > len(self._masks):  # A token without a mask was sampled freely.
            self.error = self.error or InvalidJobError(NO_NEXT_TOKEN)
            return False
        if tokens[-1] not in self._stop_token_ids:
            self._unconsumed = tuple(tokens)
        if not self._joins_early:
            self._advance()
        return True

    def validate_tokens(self, drafts: list[int]) -> list[int]:
        """Keep all draft tokens, because checking them here would block the scheduler. Their masks reject them."""
        return drafts

    def is_terminated(self) -> bool:
        """Return False, because a complete grammar still has a mask, which allows only stop tokens."""
        return False
