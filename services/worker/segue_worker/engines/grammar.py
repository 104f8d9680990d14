"""Constrain sampling to a grammar with llguidance.

llguidance limits the work to compile a grammar and to compute each token mask, but a hostile grammar can still take a
second to reach those limits. Both therefore run on a thread pool, and an engine skips a job whose mask is late.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import TypeVar

import numpy as np
import numpy.typing as npt
from llguidance import LLMatcher, LLParserLimits, LLTokenizer

from segue.controller.protocol import GenerationRequest
from segue.service.logs import get_logger
from segue_worker.engines.base import InvalidJobError

MAX_GRAMMAR_CHARS = 1 << 20
MASK_WAIT_S = 0.005  # A job whose grammar takes longer than this sits out the step.
NO_NEXT_TOKEN = "the grammar allows no next token, or is too complex to evaluate; simplify it"  # noqa: S105

Mask = npt.NDArray[np.bool_]
_T = TypeVar("_T")

log = get_logger(__name__)


def load_grammar_tokenizer(folder: Path, eos: Sequence[int], override: Path | None = None) -> LLTokenizer | None:
    """Index the tokens of `override` or the folder's tokenizer.json for llguidance. Return None if it is unusable.

    Call this at startup: with a large vocabulary it holds the GIL for seconds, which would stop heartbeats.
    """
    try:
        tokenizer = json.loads((override or folder / "tokenizer.json").read_bytes())
        return LLTokenizer(json.dumps(tokenizer | {"padding": None, "truncation": None}), eos_token=list(eos) or None)
    except (OSError, ValueError) as error:
        log.warning("structured output is unavailable: tokenizer.json cannot be used", reason=str(error))
        return None


def validate_grammar(request: GenerationRequest, tokenizer: LLTokenizer | None) -> None:
    """Raise `InvalidJobError` for the problems of a request's grammar that show without compiling it."""
    if tokenizer is None:
        raise InvalidJobError("a grammar needs the model's tokenizer.json, which this worker could not load")
    if (size := len(request.sampling.grammar)) > MAX_GRAMMAR_CHARS:
        raise InvalidJobError(f"the grammar has {size} characters; simplify it to at most {MAX_GRAMMAR_CHARS}")
    if not request.stop_token_ids:
        raise InvalidJobError("a grammar needs a stop token to end the output; set stop_token_ids")


class Grammar:
    """The state of one job's grammar. The earlier output of a resumed job is replayed into it.

    Args:
        request: A request with a grammar.
        tokenizer: The model's tokens.
        vocab: The number of logits, which may be more or fewer than the tokenizer has tokens.
        executor: Runs the work.

    Attributes:
        mask: The tokens that may come next, as a bool `[vocab]` array, or an `InvalidJobError`.
        cpu_s: The CPU time of all the work so far.
    """

    _matcher: LLMatcher

    def __init__(self, request: GenerationRequest, tokenizer: LLTokenizer, vocab: int, executor: Executor) -> None:
        self._tokenizer = tokenizer
        self._vocab = vocab
        self._executor = executor
        self._stop_ids = [token for token in request.stop_token_ids if token < vocab]
        self.cpu_s = 0.0
        self.mask: Future[Mask] = self._submit(lambda: self._compile(request))

    def advance(self, *tokens: int) -> None:
        """Consume tokens that their masks allow, and start computing the next mask."""
        self.mask = self._submit(lambda: self._mask_after(self._matcher, tokens))

    def preview(self, drafts: Sequence[int]) -> Future[list[Mask]]:
        """Start computing the masks after each of `drafts`, without consuming them. Await the result before `advance`.

        Returns:
            The current mask, followed by one for each draft. The list ends early at a draft that is negative, forbidden
            or a stop token, or after which the grammar fails. The future fails only if `mask` does.
        """
        return self._submit(lambda: self._masks_along(drafts))

    def consume_allowed(self, tokens: Sequence[int]) -> Future[int]:
        """Start consuming tokens that were drawn without a mask, up to the first forbidden one, and count them.

        This allows any tokenization of dictated text. It computes no mask, so call `advance` before reading `mask`.
        """
        return self._submit(lambda: sum(1 for _ in takewhile(self._consume_if_allowed, tokens)))

    def _consume_if_allowed(self, token: int) -> bool:
        self.mask.result()  # Waits for the compilation, and raises its error.
        if token in self._stop_ids and self._matcher.is_accepting():
            return True
        if token >= self._tokenizer.vocab_size or token in self._tokenizer.eos_tokens:
            return False
        return self._matcher.try_consume_tokens([token]) == 1

    def _submit(self, work: Callable[[], _T]) -> Future[_T]:
        def timed() -> _T:
            began = time.thread_time()
            try:
                return work()
            finally:
                elapsed_s = time.thread_time() - began
                self.cpu_s += elapsed_s

        return self._executor.submit(timed)

    def _masks_along(self, drafts: Sequence[int]) -> list[Mask]:
        masks = [self.mask.result()]
        # llguidance cannot roll back an error, nor any token of a grammar that has `stop=` or `max_tokens=`.
        matcher = self._matcher.deep_copy()
        with suppress(InvalidJobError):
            for token in drafts:
                if token < 0 or token in self._stop_ids or not masks[-1][token]:
                    break
                masks.append(self._mask_after(matcher, (token,)))
        return masks

    def _compile(self, request: GenerationRequest) -> Mask:
        limits = LLParserLimits(verbose_errors=False)
        self._matcher = LLMatcher(self._tokenizer, request.sampling.grammar, log_level=0, limits=limits)
        if self._matcher.is_error():  # llguidance's messages quote the grammar, which must not reach logs or traces.
            raise InvalidJobError("the grammar is invalid or too complex to compile; correct or simplify it")
        return self._mask_after(self._matcher, request.tokens[request.output_start :])

    def _mask_after(self, matcher: LLMatcher, tokens: Sequence[int]) -> Mask:
        for token in tokens:  # One call per token lets other threads take the GIL during a long replay.
            matcher.consume_token(token)
        bits = np.frombuffer(matcher.compute_bitmask(), np.uint8)
        # Padded logits have no token, and `count` fills their places with zeros.
        allowed = np.unpackbits(bits, count=max(self._vocab, self._tokenizer.vocab_size), bitorder="little").view(bool)
        if np.count_nonzero(allowed) == 1:
            self._correct_forced_token(matcher, allowed)
        # The request decides which tokens end the output, not the tokenizer.
        allowed[self._tokenizer.eos_tokens] = False
        if matcher.is_accepting():
            allowed[self._stop_ids] = True
        allowed = allowed[: self._vocab]
        if matcher.is_error() or not allowed.any():
            raise InvalidJobError(NO_NEXT_TOKEN)
        return allowed

    def _correct_forced_token(self, matcher: LLMatcher, allowed: Mask) -> None:
        """Replace the only allowed token with the next byte of dictated text, if the grammar would reject that token.

        llguidance tokenizes text that a grammar dictates. The tokenizer may read an added token such as `<b>` into it,
        or normalize it, and the result then no longer matches the grammar.
        """
        token = int(allowed.argmax())
        if not matcher.validate_tokens([token]) and (dictated := matcher.compute_ff_bytes()):
            allowed[token] = False
            allowed[self._tokenizer.tokenize_bytes(dictated[:1])] = True
