"""Feed a job's grammar masks to vLLM's scheduler without letting a slow grammar hold up the batch.

vLLM asks for a mask in the middle of a step, when it is too late to leave the job out. So a job joins a step only once
its mask is ready. Async scheduling is the exception, because it plans a step before the previous token is known. A job
takes part in that until its masks have delayed the batch by `MAX_DELAY_S` in all, and then runs in alternate steps.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future, wait
from typing import Any

import numpy as np

from segue_worker.engines.grammar import MASK_WAIT_S, Grammar

MAX_DELAY_S = 0.25


class JobMasks:
    """One job's grammar, with the methods that vLLM calls on a `StructuredOutputGrammar` when it does not speculate."""

    def __init__(self, grammar: Grammar, stop_token_ids: Collection[int]) -> None:
        self._grammar = grammar
        self._stop_token_ids = stop_token_ids
        self._due_at = 0.0
        self._delay_s = 0.0

    @property
    def error(self) -> BaseException | None:
        """The reason why there is no next mask, if any. This waits for the mask."""
        return self._grammar.mask.exception()

    def compiled(self) -> Future[JobMasks]:
        """Return a future that completes, or fails, with the first mask."""
        result: Future[JobMasks] = Future()
        self._grammar.mask.add_done_callback(
            lambda _: result.set_exception(self.error) if self.error else result.set_result(self)
        )
        return result

    def can_join_step(self, *, token_pending: bool) -> bool:
        """Return whether to schedule the job now. `token_pending` means that its last token is still being sampled."""
        if token_pending:
            return self._delay_s < MAX_DELAY_S
        return bool(wait([self._grammar.mask], max(0.0, self._due_at - time.monotonic())).done)

    def fill_bitmask(self, bitmask: Any, row: int) -> None:
        """Write the next mask into a row of an int32 `[rows, ceil(vocab / 32)]` array on the CPU."""
        began = time.monotonic()
        # The step must sample something for a failed grammar too. `accept_tokens` then rejects it.
        allowed = np.ones(1, bool) if self.error else self._grammar.mask.result()
        self._delay_s += max(0.0, time.monotonic() - began - MASK_WAIT_S)
        bits, target = np.packbits(allowed, bitorder="little"), np.asarray(bitmask)[row].view(np.uint8)
        target[: len(bits)] = bits
        target[len(bits) :] = 0

    def accept_tokens(self, _request_id: str, tokens: Sequence[int]) -> bool:
        """Start on the mask that follows a step's token, or return False to make vLLM end the job with an error."""
        (token,) = tokens
        if self.error:
            return False
        if token not in self._stop_token_ids:
            self._grammar.advance(token)
            self._due_at = time.monotonic() + MASK_WAIT_S
        return True

    def is_terminated(self) -> bool:
        """Return False, because vLLM would lift the mask of a complete grammar, which must allow only stop tokens."""
        return False
