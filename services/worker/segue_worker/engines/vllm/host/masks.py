"""Feed a job's grammar masks to vLLM's scheduler without letting a slow grammar hold up the batch.

vLLM asks for masks in the middle of a step, when it is too late to leave the job out. So a job joins a step only once
its mask is ready. There are two exceptions: async scheduling plans a step before the previous token is known, and the
masks that follow draft tokens are computed during the step. A job takes part in both until its masks have delayed the
batch by `MAX_DELAY_S` in all. It then gets no draft tokens, and with async scheduling it runs in alternate steps.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future, wait

import numpy as np
import numpy.typing as npt

from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.grammar import MASK_WAIT_S, NO_NEXT_TOKEN, Grammar, Mask

MAX_DELAY_S = 0.25


class JobMasks:
    """One job's grammar. Each step that samples calls `begin_step`, `fill_rows` and `accept_tokens`, in that order.

    The last three methods are those that vLLM calls on a `StructuredOutputGrammar`.

    Attributes:
        error: The reason why the grammar has ended the job, if it has.
    """

    def __init__(self, grammar: Grammar, stop_token_ids: Collection[int]) -> None:
        self.error: BaseException | None = None
        self._grammar = grammar
        self._stop_token_ids = stop_token_ids
        self._masks: list[Mask] = []  # Those of the step that is being sampled.
        self._preview: Future[list[Mask]] | None = None
        self._due_at = 0.0
        self._delay_s = 0.0
        self._counted_cpu_s = 0.0

    @property
    def is_slow(self) -> bool:
        """Whether the job has used up its right to delay the batch."""
        return self._delay_s >= MAX_DELAY_S

    def compiled(self) -> Future[JobMasks]:
        """Return a future that completes, or fails, with the first mask."""
        result: Future[JobMasks] = Future()

        def finish(mask: Future[Mask]) -> None:
            self.error, self._counted_cpu_s = mask.exception(), self._grammar.cpu_s
            if self.error:
                result.set_exception(self.error)
            else:
                result.set_result(self)

        self._grammar.mask.add_done_callback(finish)
        return result

    def can_join_step(self, *, token_pending: bool) -> bool:
        """Return whether to schedule the job now. `token_pending` means that its last token is still being sampled."""
        if token_pending:
            return not self.is_slow
        return bool(wait([self._grammar.mask], max(0.0, self._due_at - time.monotonic())).done)

    def begin_step(self, drafts: Sequence[int]) -> None:
        """Start on the masks for a step's draft tokens. vLLM pads them with -1."""
        self._preview = self._grammar.preview(drafts) if drafts else None

    def fill_rows(self, rows: npt.NDArray[np.int32]) -> None:
        """Wait for the step's masks, and write them as bits into `[at least 1 + drafts, ceil(vocab / 32)]` rows."""
        began = time.monotonic()
        try:
            self._masks = self._preview.result() if self._preview else [self._grammar.mask.result()]
        except Exception as error:
            self._masks, self.error = [], error
        # A grammar is not slow merely because its thread had to wait for a core.
        cpu_s, self._counted_cpu_s = self._grammar.cpu_s - self._counted_cpu_s, self._grammar.cpu_s
        self._delay_s += max(0.0, min(time.monotonic() - began, cpu_s) - MASK_WAIT_S)
        for row, mask in zip(rows.view(np.uint8), self._masks, strict=False):
            bits = np.packbits(mask, bitorder="little")
            row[: len(bits)], row[len(bits) :] = bits, 0
        # The other rows follow a forbidden draft, a stop token or a failure. vLLM must still be able to sample them.
        rows[len(self._masks) :] = -1

    def accept_tokens(self, _request_id: str, tokens: Sequence[int]) -> bool:
        """Start on the mask that follows a step's tokens, or return False to make vLLM end the job with an error."""
        if not all(mask[token] for mask, token in zip(self._masks, tokens, strict=False)):
            return False
        if len(tokens) > len(self._masks):
            self.error = self.error or InvalidJobError(NO_NEXT_TOKEN)
            return False
        if tokens[-1] not in self._stop_token_ids:
            self._grammar.advance(*tokens)
            self._due_at = time.monotonic() + MASK_WAIT_S
        return True

    def validate_tokens(self, drafts: list[int]) -> list[int]:
        """Keep all draft tokens, because checking them here would block the scheduler. Their masks reject them."""
        return drafts

    def is_terminated(self) -> bool:
        """Return False, because a complete grammar still has a mask, which allows only stop tokens."""
        return False
