"""Constrain sampling to a grammar with llguidance.

Every engine that follows grammars creates one `Grammar` for each such job. It yields a bit mask of the tokens that may
come next:

    grammar = Grammar(request, tokenizer, vocab, executor)    # Starts compiling, and computing the first mask.
    mask = grammar.mask.result()                              # A future. The engine samples a token within the mask.
    grammar.advance(token)                                    # Starts computing the next mask.

llguidance limits the work to compile a grammar and to compute each mask, but a hostile grammar can still take a second
to reach those limits. Compilation and masks therefore run on a thread pool, and a step skips a job whose mask is late.

Three methods move a grammar past tokens, which llguidance calls consuming them:

    method            runs on         result                       use
    advance           the pool        a new future in `mask`       the usual case, as above
    masks_after       the caller      one or more masks, at once   vLLM's async scheduling and speculative decoding
    consume_allowed   the caller      how many tokens are valid    checking tokens that a remote server has sampled

Where the output so far is complete and may end, a mask also allows the request's stop tokens.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt
from llguidance import LLMatcher, LLParserLimits, LLTokenizer
from llguidance.numpy import fill_next_token_bitmask

from segue.models.errors import ModelFilesError
from segue.models.tokenizer_files import TOKENIZER, merged_files
from segue.protocol.common import GenerationRequest
from segue.service.logs import get_logger
from segue_worker.engines.base import InvalidJobError

MAX_GRAMMAR_CHARS = 1 << 20
MASK_WAIT_S = 0.005  # A job whose grammar takes longer than this is left out of the step.
NO_NEXT_TOKEN = "the grammar allows no next token, or is too complex to evaluate; simplify it"  # noqa: S105

Mask = bytearray  # One bit per token, lowest first, padded with zeros to a multiple of 32 tokens.
_WORD_BITS = 32  # llguidance writes masks as int32 words.
_WORD_BYTES = 4
_T = TypeVar("_T")

log = get_logger(__name__)


def load_grammar_tokenizer(folder: Path, eos: Sequence[int], override: Path | None = None) -> LLTokenizer | None:
    """Index a tokenizer's vocabulary for llguidance. Return None if the tokenizer is unusable.

    Call this at startup: with a large vocabulary it holds the GIL for seconds, which would stop heartbeats.

    Args:
        folder: The model's folder, which holds tokenizer.json.
        eos: The end-of-sequence token ids. If there are none, llguidance chooses one itself.
        override: A file to read in place of the folder's tokenizer.json.
    """
    try:
        merged = merged_files(folder, override).get(TOKENIZER)
        tokenizer = json.loads(merged or (override or folder / TOKENIZER).read_bytes())
        return LLTokenizer(json.dumps(tokenizer | {"padding": None, "truncation": None}), eos_token=list(eos) or None)
    except (OSError, ValueError, ModelFilesError) as error:
        log.warning("structured output is unavailable: tokenizer.json cannot be used", reason=str(error))
        return None


def validate_grammar(request: GenerationRequest, tokenizer: LLTokenizer | None) -> None:
    """Raise `InvalidJobError` for the problems of a request's grammar that show without compiling it."""
    if tokenizer is None:
        raise InvalidJobError("a grammar needs the model's tokenizer.json, which this worker could not load")
    size = len(request.sampling.grammar)
    if size > MAX_GRAMMAR_CHARS:
        raise InvalidJobError(f"the grammar has {size} characters; simplify it to at most {MAX_GRAMMAR_CHARS}")
    if not request.stop_token_ids:
        raise InvalidJobError("a grammar needs a stop token to end the output; set stop_token_ids")


def allows(mask: Mask, token: int) -> bool:
    """Return whether the token's bit is set. Token 10 is bit 2 of byte 1."""
    return bool(mask[token >> 3] >> (token & 7) & 1)


def only_token(mask: Mask) -> int | None:
    """Return the token that a mask allows, or None if it allows several."""
    bits = int.from_bytes(mask, "little")
    return bits.bit_length() - 1 if bits.bit_count() == 1 else None


def _allow(mask: Mask, tokens: Sequence[int]) -> None:
    for token in tokens:
        mask[token >> 3] |= 1 << (token & 7)


def unpack(mask: Mask, vocab: int) -> npt.NDArray[np.bool_]:
    """Expand a mask to a bool array of shape `[vocab]`."""
    return np.unpackbits(np.frombuffer(mask, np.uint8), count=vocab, bitorder="little").view(bool)


class Grammar:
    """The state of one job's grammar. The earlier output of a resumed job is replayed into it.

    Args:
        request: A request with a grammar.
        tokenizer: The result of `load_grammar_tokenizer`.
        vocab: The number of logits, which may be more or fewer than the tokenizer has tokens.
        executor: The threads that compile the grammar and compute its masks.

    Attributes:
        mask: The future mask of the tokens that may come after the last `advance`. Its result raises
            `InvalidJobError` if the grammar is invalid or allows no token.
        cpu_s: The CPU time of all the work so far.
    """

    # Both are set by `_compile`, on the thread pool.
    _matcher: LLMatcher
    _current_mask: Mask  # The latest mask. `masks_after` updates only this one, and leaves the future `mask` stale.

    def __init__(self, request: GenerationRequest, tokenizer: LLTokenizer, vocab: int, executor: Executor) -> None:
        self._tokenizer = tokenizer
        self.executor = executor
        self._stop_ids = [token for token in request.stop_token_ids if token < vocab]

        # llguidance writes one bit for each token of the tokenizer, but engines need one bit for each logit.
        self._tokenizer_words = math.ceil(tokenizer.vocab_size / _WORD_BITS)
        logit_words = math.ceil(vocab / _WORD_BITS)
        self._empty_mask = bytes(logit_words * _WORD_BYTES)

        # Two kinds of token are cleared from llguidance's masks:
        # - The tokenizer's EOS, because the request decides which tokens end the output.
        # - Tokens that have no logit but fall into the mask's last word. With 100 logits and a tokenizer of 200 tokens,
        #   the mask has 128 bits, of which 100 to 127 are cleared.
        mask_bits = logit_words * _WORD_BITS
        without_logit = range(vocab, min(tokenizer.vocab_size, mask_bits))
        self._always_cleared = [token for token in (*tokenizer.eos_tokens, *without_logit) if token < mask_bits]

        self.cpu_s = 0.0
        self.mask: Future[Mask] = executor.submit(self._timed, self._compile, request)

    def advance(self, *tokens: int) -> None:
        """Consume tokens that their masks allow, and start computing the next mask. Without tokens, only compute it."""
        self.mask = self.executor.submit(self._timed, self._update_mask, tokens)

    def masks_after(self, tokens: Sequence[int], drafts: Sequence[int]) -> list[Mask]:
        """Consume `tokens` on the calling thread, and return the next mask and the one after each of `drafts`.

        `drafts` are the proposals of speculative decoding, and are not consumed. The list ends early at a draft that
        is negative (a placeholder), forbidden or a stop token, or after which the grammar fails. For example, if
        the second of three drafts is forbidden, there are two masks: one after `tokens`, and one after the first draft.

        Raises:
            InvalidJobError: If the grammar fails before the first draft.
        """
        self.mask.result()  # Waits for the thread pool to finish with the matcher, and raises its error.
        return self._timed(self._masks_with_drafts, tokens, drafts)

    def consume_allowed(self, tokens: Sequence[int]) -> int:
        """Consume tokens that were drawn without a mask, up to the first forbidden one, and count them.

        Where the grammar forces some text, such as a JSON key, a mask allows only one tokenization of that text. This
        method accepts any tokenization.

        It waits for the compilation, so call it on a thread. It computes no mask, so call `advance` before reading
        `mask`.
        """
        for index, token in enumerate(tokens):
            if not self._consume_if_allowed(token):
                return index
        return len(tokens)

    def _consume_if_allowed(self, token: int) -> bool:
        """Return whether a token is allowed, and if so consume it. A stop token leaves a complete output as it is."""
        self.mask.result()  # Waits for the compilation, and raises its error.
        if token in self._stop_ids and self._matcher.is_accepting():
            return True
        if token >= self._tokenizer.vocab_size or token in self._tokenizer.eos_tokens:
            return False
        return self._matcher.try_consume_tokens([token]) == 1

    def _timed(self, work: Callable[..., _T], *args: Any) -> _T:
        """Call `work`, and add its CPU time to `cpu_s`."""
        began = time.thread_time()
        try:
            return work(*args)
        finally:
            self.cpu_s += time.thread_time() - began

    def _update_mask(self, tokens: Sequence[int]) -> Mask:
        """Consume `tokens` with the job's own matcher, and store and return the mask after them."""
        self._current_mask = self._consume_and_mask(self._matcher, tokens)
        return self._current_mask

    def _masks_with_drafts(self, tokens: Sequence[int], drafts: Sequence[int]) -> list[Mask]:
        masks = [self._update_mask(tokens) if tokens else self._current_mask]
        if not drafts:
            return masks
        # The drafts go to a copy, because llguidance cannot roll back an error, nor any token of a grammar that has
        # `stop=` or `max_tokens=`.
        matcher = self._matcher.deep_copy()
        with suppress(InvalidJobError):
            for token in drafts:
                if token < 0 or token in self._stop_ids or not allows(masks[-1], token):
                    break
                masks.append(self._consume_and_mask(matcher, (token,)))
        return masks

    def _compile(self, request: GenerationRequest) -> Mask:
        """Create the matcher, replay a resumed job's earlier output into it, and return the first mask."""
        limits = LLParserLimits(verbose_errors=False)
        self._matcher = LLMatcher(self._tokenizer, request.sampling.grammar, log_level=0, limits=limits)
        if self._matcher.is_error():  # llguidance's messages quote the grammar, which must not reach logs or traces.
            raise InvalidJobError("the grammar is invalid or too complex to compile; correct or simplify it")
        return self._update_mask(request.tokens[request.output_start :])

    def _consume_and_mask(self, matcher: LLMatcher, tokens: Sequence[int]) -> Mask:
        """Advance `matcher` past `tokens`, and return the mask of the token after them."""
        for token in tokens:  # One call per token lets other threads take the GIL during a long replay.
            matcher.consume_token(token)

        # The buffer covers both the tokenizer and the logits. The bits of logits without a token stay zero.
        mask = bytearray(max(_WORD_BYTES * self._tokenizer_words, len(self._empty_mask)))
        fill_next_token_bitmask(matcher, np.ndarray((1, self._tokenizer_words), np.int32, mask))
        has_one_nonzero_byte = np.count_nonzero(np.frombuffer(mask, np.uint8)) == 1
        if has_one_nonzero_byte:  # A cheap first test for a mask that allows only one token.
            self._correct_forced_token(matcher, mask)

        # Adapt the mask to the model's logits and the request's stop tokens.
        del mask[len(self._empty_mask) :]
        for token in self._always_cleared:
            mask[token >> 3] &= ~(1 << (token & 7))
        if matcher.is_accepting():
            _allow(mask, self._stop_ids)

        if matcher.is_error() or mask == self._empty_mask:
            raise InvalidJobError(NO_NEXT_TOKEN)
        return mask

    def _correct_forced_token(self, matcher: LLMatcher, mask: Mask) -> None:
        """Repair a mask, with one nonzero byte, whose only allowed token the grammar would then reject.

        Where a grammar forces some text, llguidance tokenizes that text and allows only its first token. The tokenizer
        may find an added token such as `<b>` in the text, or normalize it, and the token then no longer matches the
        grammar. The repaired mask allows the token for the text's first byte instead.
        """
        index = int(np.frombuffer(mask, np.uint8).argmax())
        byte = mask[index]
        if byte.bit_count() != 1:  # Several tokens are allowed.
            return
        token = 8 * index + byte.bit_length() - 1
        if matcher.validate_tokens([token]):  # The grammar accepts the token.
            return

        forced_text = matcher.compute_ff_bytes()  # "ff" is llguidance's fast-forward.
        if forced_text:
            mask[index] = 0
            _allow(mask, self._tokenizer.tokenize_bytes(forced_text[:1]))
