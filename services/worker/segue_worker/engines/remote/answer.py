"""Generate one job's tokens with as many requests to the server as it takes.

An undisturbed answer is one request, with the server's own grammar and penalties. The server cannot begin either in the
middle of an answer. A resumed answer therefore runs without its grammar, and the worker checks each token against the
grammar's mask before it emits it:

    earlier output   {"name": "Ad
    request 1        a Lovelace", "born          The schema has no such key, so `born` is forbidden. The request ends.
    no request       age                         The grammar dictates this token.
    request 2        ": 36}                      The first token is restricted to the mask, and the others are checked.

The most likely token is also the most likely allowed one whenever it is allowed. So a greedy answer is the same as
under the server's grammar, and so is a sampled one whose random numbers depend only on the position.

A repeat that lacks its presence penalty ends a request too (see `penalties`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from dataclasses import dataclass, replace

from llguidance import LLTokenizer

from segue.protocol.messages import FinishReason, GenerationRequest
from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.grammar import Grammar, allows, only_token, unpack, validate_grammar
from segue_worker.engines.remote.client import Client
from segue_worker.engines.remote.completions import (
    Json,
    ServerError,
    Step,
    read_event,
    request_body,
    restrict_first_token,
    restrict_to_one_token,
)
from segue_worker.engines.remote.penalties import RepeatFinder, can_carry_penalties, carry_penalties
from segue_worker.engines.remote.probes import GRAMMAR_FLAG, Capabilities

_GRAMMAR_IGNORED = f"the vLLM server does not enforce the grammar; start it with {GRAMMAR_FLAG}"


@dataclass(frozen=True, slots=True)
class Server:
    """What all answers from one vLLM server share.

    Attributes:
        model: The model's name on the server.
        vocab: The size of the model's vocabulary.
        grammar_tokenizer: The model's tokens, or None if llguidance cannot use them.
        grammar_threads: Compile grammars and compute masks.
    """

    client: Client
    model: str
    vocab: int
    capabilities: Capabilities
    grammar_tokenizer: LLTokenizer | None
    grammar_threads: ThreadPoolExecutor


class Answer:
    """The output of one job.

    Args:
        server: The server that generates it.
        request: The job. Its tokens may end with the output of earlier attempts.
        rank: The data-parallel rank that gets all its requests, or None if the server has only one.
        salt_suffix: The end of its cache salt.
        stream_interval: The tokens that the server may collect in one event, after the first token.

    Attributes:
        output: The tokens that have been emitted.
        requests: The number of requests that have been sent.
        requested_at: When the latest of them was sent, in seconds of `time.monotonic`.
        cached_tokens: The server's cache hits, once the first request has reported them. Later requests only find what
            the first one computed.
        is_delayed: Whether it waits for the grammar threads, or in the server's queue, where each request starts at the
            back. Other answers may meanwhile advance.
        cancelled: Set this before cancelling `generate`. The HTTP client can swallow a cancellation as it connects.
    """

    def __init__(
        self, server: Server, request: GenerationRequest, rank: int | None, salt_suffix: str, stream_interval: int
    ) -> None:
        self.output: list[int] = []
        self.requests = 0
        self.requested_at = 0.0
        self.cached_tokens: int | None = None
        self.is_delayed = False
        self.cancelled = False
        self._server = server
        self._request = request
        self._rank = rank
        self._salt_suffix = salt_suffix
        self._stream_interval = stream_interval
        self._on_step: Callable[[Step], None] = lambda _: None
        self._grammar: Grammar | None = None
        self._server_follows_grammar = server.capabilities.follows_grammars
        self._is_at_forbidden_token = False
        self._finish_reason = FinishReason.UNSPECIFIED

    async def generate(self, on_step: Callable[[Step], None]) -> FinishReason:
        """Generate the answer. `on_step` is called with the tokens that have just been added to `output`.

        Raises:
            InvalidJobError: If the job is invalid, or the server cannot be made to follow its grammar.
            ServerError: If the server fails a request.
        """
        self._on_step = on_step
        if self._request.sampling.grammar:
            self._start_grammar()
        while not self._finish_reason:
            dictated = await self._dictated_token()
            if dictated is not None:
                await self._check_mask((dictated,))
                self._is_at_forbidden_token = False
                self._emit(Step((dictated,)))
            elif self._is_at_forbidden_token and not self._server_follows_grammar:
                await self._request_one_token()
            else:
                await self._request_remainder()
        return self._finish_reason

    def _start_grammar(self) -> None:
        server = self._server
        request = self._request
        validate_grammar(request, server.grammar_tokenizer)
        assert server.grammar_tokenizer is not None
        # Structured output is non-preemptible. Strict tools by themselves are not, and run on such a server too.
        if request.non_preemptible and not request.resumed and not self._server_follows_grammar:
            raise InvalidJobError(_GRAMMAR_IGNORED)
        self._grammar = Grammar(request, server.grammar_tokenizer, server.vocab, server.grammar_threads)

    async def _dictated_token(self) -> int | None:
        """Return the next token if the grammar leaves no choice, and nothing else is needed from the server."""
        # The first token marks the end of the prefill, and only the server knows logprobs.
        if self._grammar is None or not self.output or self._request.sampling.logprobs:
            return None
        return only_token(await asyncio.wrap_future(self._grammar.mask))

    # --- Requests ---

    async def _request_remainder(self) -> None:
        """Request the rest of the answer, and emit it up to the first token that needs a new request."""
        rest = self._remainder()
        body, repeats = self._body(rest)
        if self._grammar is None or not self._server_follows_grammar:
            body.pop("structured_outputs", None)
            await self._receive(rest, body, repeats)
        elif rest.resumed:
            output_length = len(self.output)
            await self._receive(rest, await self._restricted(restrict_first_token, body), repeats)
            # A forbidden first token shows that the server has ignored the mask.
            self._server_follows_grammar = len(self.output) > output_length
        else:
            await self._receive(rest, body, repeats, has_own_grammar=True)
            if not self._finish_reason:  # A reasoning parser can suspend a grammar for prompts that no probe foresees.
                self._server_follows_grammar = False
                self._grammar.advance()

    async def _request_one_token(self) -> None:
        """Replace a forbidden token on a server that does not follow grammars."""
        rest = self._remainder()
        body, repeats = self._body(rest)
        await self._receive(rest, await self._restricted(restrict_to_one_token, body), repeats)
        if self._is_at_forbidden_token:
            raise InvalidJobError(_GRAMMAR_IGNORED)

    def _remainder(self) -> GenerationRequest:
        """Return the job that continues after the output."""
        request = self._request
        remaining = request.max_new_tokens - len(self.output)
        return replace(request, tokens=request.tokens + self.output, max_new_tokens=remaining)

    def _body(self, rest: GenerationRequest) -> tuple[Json, RepeatFinder | None]:
        """Return the body of a request, and the check that its tokens need if it lacks the presence penalty."""
        capabilities = self._server.capabilities
        sampling = rest.sampling
        repeats = None
        if capabilities.takes_logit_bias and can_carry_penalties(rest):
            sampling = carry_penalties(rest)
            if rest.sampling.presence_penalty:
                repeats = RepeatFinder(rest, sampling)
        # Unless its draws follow the position, a resumed answer would repeat the random numbers of its beginning.
        seeded = capabilities.draws_by_position or not rest.resumed
        body = request_body(replace(rest, sampling=sampling), self._server.vocab, seeded=seeded)
        body["model"] = self._server.model
        body["cache_salt"] += self._salt_suffix
        # If a token can end the request, the server would waste the rest of its event.
        may_end_early = repeats is not None or (self._grammar is not None and rest.resumed)
        if self._stream_interval > 1 and not may_end_early:
            body["stream_interval"] = self._stream_interval
        return body, repeats

    async def _restricted(self, restrict: Callable[..., Json], body: Json) -> Json:
        """Restrict a request to the grammar's mask. Listing a large mask takes too long for the event loop."""
        assert self._grammar is not None
        mask = unpack(await asyncio.wrap_future(self._grammar.mask), self._server.vocab)
        return await asyncio.wrap_future(self._server.grammar_threads.submit(restrict, body, mask))

    async def _receive(
        self, rest: GenerationRequest, body: Json, repeats: RepeatFinder | None, *, has_own_grammar: bool = False
    ) -> None:
        """Send one request and emit its tokens. Returning early closes the connection, which aborts the request."""
        self.requests += 1
        self.requested_at = time.monotonic()
        self.is_delayed = True
        received = 0
        last = Step()
        async with aclosing(self._server.client.complete(body, self._rank)) as events:
            async for event in events:
                if self.cancelled:
                    raise asyncio.CancelledError
                step = read_event(event, rest, self._server.vocab, first=not received)
                if step.cached_tokens is not None and self.requests == 1:
                    self.cached_tokens = step.cached_tokens
                received += len(step.tokens)
                if received > body["max_tokens"] or (step.tokens and last.finish_reason):
                    raise ServerError("the vLLM server generated more tokens than were requested")
                if step.tokens:
                    self.is_delayed = True
                    valid_count = await self._check(step.tokens, repeats, has_own_grammar)
                    if valid_count is not None:
                        self._emit(
                            replace(step, tokens=step.tokens[:valid_count], logprobs=step.logprobs[:valid_count])
                        )
                        return
                    self.is_delayed = False
                if step.finish_reason:
                    last = step  # Held back, because a router completes the request once it has the last token.
                else:
                    self._emit(step)
        if not last.finish_reason or not received:
            raise ServerError("the vLLM server's stream ended without an answer")
        self._emit(last)
        is_limit_of_request = last.finish_reason is FinishReason.LENGTH and body["max_tokens"] < rest.max_new_tokens
        if not self._finish_reason and not is_limit_of_request:
            self._finish_reason = last.finish_reason

    # --- Checks ---

    async def _check(self, tokens: Sequence[int], repeats: RepeatFinder | None, has_own_grammar: bool) -> int | None:
        """Advance the checks over an event's tokens.

        Returns:
            None if the request can go on. Otherwise, the number of tokens to keep before it ends.
        """
        repeat_index = repeats.find(tokens) if repeats else None
        if repeat_index is not None:
            # With new random numbers, the repeat would have to be drawn twice, which would make it far too rare.
            is_draw_repeatable = self._server.capabilities.draws_by_position or not self._request.sampling.temperature
            tokens = tokens[: repeat_index if is_draw_repeatable else repeat_index + 1]

        allowed = len(tokens)
        if self._grammar is not None:
            if has_own_grammar:  # This check is cheaper, and accepts the server's way to tokenize dictated text.
                allowed = await asyncio.wrap_future(self._grammar.consume_allowed(tokens))
            else:
                allowed = await self._check_mask(tokens)

        self._is_at_forbidden_token = allowed < len(tokens)
        if self._is_at_forbidden_token or repeat_index is not None:
            return allowed
        return None

    async def _check_mask(self, tokens: Sequence[int]) -> int:
        """Advance the grammar over the tokens up to the first that its mask forbids, and return their number."""
        assert self._grammar is not None
        for index, token in enumerate(tokens):
            if not allows(await asyncio.wrap_future(self._grammar.mask), token):
                return index
            if token not in self._request.stop_token_ids:
                self._grammar.advance(token)
        return len(tokens)

    def _emit(self, step: Step) -> None:
        if not step.tokens:
            return
        self.output += step.tokens
        if step.tokens[-1] in self._request.stop_token_ids:
            self._finish_reason = FinishReason.STOP
        elif len(self.output) == self._request.max_new_tokens:
            self._finish_reason = FinishReason.LENGTH
        self._on_step(step)
