"""Generate one job's tokens on a stock server, with as many HTTP requests as it takes.

An answer that was never interrupted takes one request, with the server's own grammar and penalties. But the server
cannot start either in the middle of an answer. A resumed answer is therefore requested without its grammar, and the
worker checks each token against the grammar's mask before it emits the token:

    earlier output   {"name": "Ad
    request 1        a Lovelace", "born     The schema has no such key. The token `born` is dropped, ending the request.
    no request       age                    The grammar allows only this token.
    request 2        ": 36}                 The first token is restricted to the mask, and the others are checked.

If the most likely token is allowed, it is also the most likely allowed token. So a greedy answer is the same as under
the server's grammar, and so is a sampled answer whose random numbers depend only on the position.

A token that is drawn again without its presence penalty also starts a new request (`penalties.py`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from llguidance import LLTokenizer

from segue.protocol.common import NO_PROMPT_LOGPROBS, FinishReason, GenerationRequest
from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.grammar import Grammar, allows, only_token, unpack, validate_grammar
from segue_worker.engines.remote.call_batches import CallBatches
from segue_worker.engines.remote.client import Client
from segue_worker.engines.remote.completions import (
    AbortedError,
    CompletionEvent,
    Json,
    ServerError,
    read_event,
    request_body,
    restrict_first_token,
    restrict_to_one_token,
    rule_out,
)
from segue_worker.engines.remote.images.sender import ImageSender, PromptImages
from segue_worker.engines.remote.penalties import RepeatFinder, can_carry_penalties, carry_penalties
from segue_worker.engines.remote.probes import Capabilities, ServedModel
from segue_worker.engines.vllm_sampling import MAX_BIASED_TOKENS

GRAMMAR_THREADS = 2


@dataclass(frozen=True, slots=True)
class Server:
    """The connection and the resources that all answers from one server share.

    Attributes:
        models: The models that the worker serves, by fingerprint.
        vocab: The size of the model's vocabulary.
        capabilities: The results of the startup probes.
        offloads: Whether it can load prefixes that have left its device, or that another server has computed.
        grammar_tokenizer: The model's tokenizer, or None if llguidance cannot use it.
        grammar_threads: The threads that compile grammars and compute masks.
        cache_version: The worker's setting. It goes into every cache salt, because the server's cache outlives workers.
        images: Sends the requests that have images, or None if the model is text-only.
    """

    client: Client
    models: Mapping[str, ServedModel]
    vocab: int
    capabilities: Capabilities
    offloads: bool
    grammar_tokenizer: LLTokenizer | None
    grammar_threads: ThreadPoolExecutor
    cache_version: int
    images: ImageSender | None


@dataclass(frozen=True, slots=True)
class _Completion:
    """One HTTP request for the rest of an answer.

    Attributes:
        remainder: The job, with the output so far appended to its tokens. So it is `resumed` once the answer has any
            output, whether from an earlier attempt or an earlier request.
        body: The JSON to send.
        repeat_finder: Finds a token that was drawn again without its presence penalty, if that can happen.
    """

    remainder: GenerationRequest
    body: Json
    repeat_finder: RepeatFinder | None


class _CheckResult(NamedTuple):
    """The outcome of checking one event's tokens.

    Attributes:
        kept: How many of the tokens, from the first on, become output.
        found_forbidden: Whether the grammar forbids the token after those.
        found_repeat: Whether a token was drawn again without its presence penalty.
    """

    kept: int
    found_forbidden: bool
    found_repeat: bool


class Answer:
    """The output of one job.

    Args:
        server: The server that generates it.
        checks: Runs the checks of its tokens on `server.grammar_threads`.
        model: The base model or an adapter.
        job: The prompt and sampling parameters. Its tokens may end with the output of earlier attempts.
        rank: The data-parallel rank that gets all its requests, or None if the server has only one.
        salt_suffix: Appended to the tenant's cache salt. A purge changes it, so that older prefixes no longer match.
        stream_interval: The tokens that the server may collect in one event, after the first token.

    Attributes:
        output: The tokens that have been emitted.
        requests_sent: The number of requests that have been sent.
        requested_at: When the latest request was sent, in seconds of `time.monotonic`.
        cached_tokens: The server's prefix cache hits for the first request, once reported. The hits of later requests
            are ignored, because the first request has computed those tokens.
        is_delayed: Whether the answer is waiting in the server's queue or for the grammar threads. It is True from each
            request until its first tokens, and while tokens are checked. The watchdog must then not treat the answer as
            stalled, even though other answers advance.
    """

    def __init__(
        self,
        server: Server,
        checks: CallBatches,
        model: ServedModel,
        job: GenerationRequest,
        rank: int | None,
        salt_suffix: str,
        stream_interval: int,
    ) -> None:
        self.output: list[int] = []
        self.requests_sent = 0
        self.requested_at = 0.0
        self.cached_tokens: int | None = None
        self.is_delayed = False

        self._server = server
        self._checks = checks
        self._model = model
        self._job = job
        self._rank = rank
        self._salt_suffix = salt_suffix
        self.stream_interval = stream_interval
        self._on_started: Callable[[], None] | None = None  # Set until the server has accepted a request.
        self._on_tokens: Callable[[CompletionEvent], None] = lambda _: None
        self._images: PromptImages | None = None
        self._grammar: Grammar | None = None
        self._prompt_logprobs = NO_PROMPT_LOGPROBS
        # This starts as the probes' result, and turns False if the server ignores a grammar for this answer.
        self._server_follows_grammar = server.capabilities.follows_grammars
        self._forbidden_token: int | None = None  # The token that ended the last request, until it is replaced.
        self._finish_reason: FinishReason | None = None  # None until the answer ends, which `_emit` usually detects.

    @property
    def has_images(self) -> bool:
        return self._images is not None

    @property
    def is_fetching(self) -> bool:
        """Whether the answer is waiting for the bucket, and thus not for the server."""
        return self._images is not None and self._images.is_fetching

    async def generate(
        self, on_started: Callable[[], None], on_tokens: Callable[[CompletionEvent], None]
    ) -> FinishReason:
        """Generate the answer.

        Each round of the loop takes the first of these cases that applies:

        1. The grammar allows only one token. It is emitted without a request.
        2. A forbidden token must be replaced, and the server ignores grammars. A request for one token replaces it.
        3. The rest of the answer is requested. The request ends early if a token fails a check.

        Args:
            on_started: Called when the server has accepted the first request.
            on_tokens: Called with the tokens that have just been added to `output`.

        Raises:
            InvalidJobError: If the job is invalid, or the server cannot be made to follow its grammar.
            ServerError: If the server fails a request.
            ImagesLostError, StoreError, TimeoutError: If its images cannot be fetched.
        """
        # vLLM looks up an adapter for each request's logits, but prompt logprobs need logits for each token. A CPU
        # build crashes at that in any batch of several requests, and the API does not reveal the build.
        if self._job.scores_prompt and (self._model.adapter_path or self._model.adapters):
            raise InvalidJobError("prompt logprobs can crash a server that has LoRA adapters; use one without adapters")

        self._on_started = on_started
        self._on_tokens = on_tokens
        if self._server.images is not None:
            self._images = self._server.images.images_of(self._job)
        if self._job.sampling.grammar:
            self._start_grammar()
        while self._finish_reason is None:
            forced = await self._forced_token()
            if forced is not None:
                await self._advance_grammar((forced,))
                self._forbidden_token = None
                self._emit(CompletionEvent(tokens=(forced,)))
            elif self._forbidden_token is not None and not self._server_follows_grammar:
                await self._request_one_token(self._forbidden_token)
            else:
                await self._request_remainder()
        return self._finish_reason

    @property
    def _takes_logit_bias(self) -> bool:
        """Whether the API that this answer uses accepts a logit bias."""
        return self._images.takes_logit_bias if self._images else self._server.capabilities.takes_logit_bias

    def _start_grammar(self) -> None:
        server = self._server
        job = self._job
        validate_grammar(job, server.grammar_tokenizer)
        assert server.grammar_tokenizer is not None

        # A new answer with structured output or a forced tool call needs the server's own grammar. The ingress marks
        # such jobs as non-preemptible. A grammar that only checks the arguments of optional tool calls (strict tools)
        # is not marked, and can run with the worker's checks alone.
        needs_server_grammar = job.non_preemptible and not job.resumed
        if needs_server_grammar and not self._server_follows_grammar:
            raise self._grammar_ignored()
        self._grammar = Grammar(job, server.grammar_tokenizer, server.vocab, server.grammar_threads)

    async def _forced_token(self) -> int | None:
        """Return the next token if the grammar leaves no choice, and nothing else is needed from the server."""
        # The server must produce the first token, which marks the end of the prefill, and any token with logprobs.
        needs_server = not self.output or self._job.sampling.logprobs
        if self._grammar is None or needs_server:
            return None
        return only_token(await asyncio.wrap_future(self._grammar.mask))

    # --- Requests ---

    async def _request_remainder(self) -> None:
        """Request the rest of the answer, and emit it up to the first token that needs a new request."""
        completion = self._next_completion()
        if self._grammar is None or not self._server_follows_grammar:
            # The server samples freely. If there is a grammar, only the worker's checks enforce it.
            completion.body.pop("structured_outputs", None)
            await self._run_request(completion)
        elif completion.remainder.resumed:  # There is output from an earlier attempt or an earlier request.
            # In the middle of an answer, the server can be restricted only for its first token.
            output_length = len(self.output)
            await self._run_request(await self._restricted(completion, restrict_first_token))
            # If nothing was emitted, the first token was forbidden, so the server has ignored the mask.
            self._server_follows_grammar = len(self.output) > output_length
        else:
            # A new answer runs under the server's own grammar. It ends early only if the server ignores that grammar,
            # as a reasoning parser can for some prompts.
            await self._run_request(completion, body_has_grammar=True)
            if self._finish_reason is None:  # The request ended early, at a forbidden token.
                self._server_follows_grammar = False
                # Advancing by no tokens only computes the current mask, which the checks so far have not needed.
                self._grammar.advance()

    async def _request_one_token(self, forbidden: int) -> None:
        """Replace a forbidden token, with a restriction that must not apply to the tokens after it."""
        completion = await self._restricted(self._next_completion(), restrict_to_one_token)
        completion = replace(completion, body=rule_out(completion.body, forbidden, takes_bias=self._takes_logit_bias))
        with suppress(InvalidJobError):  # A large mask is sent as a grammar, which such a server may refuse.
            await self._run_request(completion)
        if self._forbidden_token is not None:  # There was no replacement, or it was forbidden too.
            raise self._grammar_ignored()

    def _grammar_ignored(self) -> InvalidJobError:
        kind = self._server.client.kind
        return InvalidJobError(
            f"the {kind.name} server does not enforce the grammar; start it with {kind.grammar_flag}"
        )

    def _next_completion(self) -> _Completion:
        """Build the request that continues after the output so far."""
        capabilities = self._server.capabilities
        job = self._job
        remainder = replace(job, tokens=job.tokens + self.output, max_new_tokens=job.max_new_tokens - len(self.output))

        if self._takes_logit_bias:
            remainder = replace(remainder, sampling=job.sampling.with_suppression_as_bias(MAX_BIASED_TOKENS))

        sampling = remainder.sampling
        repeat_finder = None
        if self._takes_logit_bias and can_carry_penalties(remainder):
            sampling = carry_penalties(remainder)
            if remainder.sampling.presence_penalty:
                repeat_finder = RepeatFinder(remainder, sampling)

        # Unless it draws by position, a server restarts a seed's random numbers with each request. The ingress's own
        # seed is then of no use, and a resumed answer would repeat the numbers of its beginning. Seeds also move a
        # batch to a slower sampler, and can crash vLLM's V1 runner on a CPU.
        is_seed_wanted = sampling.has_client_seed or self._server.client.kind.needs_seeds
        seeded = capabilities.draws_by_position or (is_seed_wanted and not remainder.resumed)
        request = replace(remainder, sampling=sampling)
        if self._images:
            request = self._images.with_markers(request)
        body = request_body(request, self._server.vocab, seeded=seeded)
        body["model"] = self._model.name
        body["cache_salt"] += self._salt_suffix
        if self._server.cache_version:
            body["cache_salt"] += f"-v{self._server.cache_version}"

        # If a check can end the request at any token, the later tokens of the same event would be wasted work.
        is_resumed_grammar = self._grammar is not None and remainder.resumed
        may_be_aborted = is_resumed_grammar or repeat_finder is not None
        if self.stream_interval > 1 and not may_be_aborted:
            body["stream_interval"] = self.stream_interval
        return _Completion(remainder, body, repeat_finder)

    async def _restricted(self, completion: _Completion, restrict: Callable[..., Json]) -> _Completion:
        """Return the request with `restrict(body, mask)` as its body, for the grammar's current mask.

        `restrict` runs on a thread, because listing the tokens of a large mask takes too long for the event loop.
        """
        assert self._grammar is not None
        mask = unpack(await asyncio.wrap_future(self._grammar.mask), self._server.vocab)
        restricted = self._server.grammar_threads.submit(restrict, completion.body, mask)
        return replace(completion, body=await asyncio.wrap_future(restricted))

    async def _run_request(self, completion: _Completion, *, body_has_grammar: bool = False) -> None:
        """Send one request and emit its tokens. Returning early closes the connection, which aborts the request.

        Afterwards, `_finish_reason` is set if the answer is complete, and `_forbidden_token` if the grammar has ended
        the request.

        `body_has_grammar` says that the body has the job's whole grammar, and not just a mask for the first token.
        """
        self.requests_sent += 1
        self.requested_at = time.monotonic()
        self.is_delayed = True  # The request may wait in the server's queue.
        max_tokens = completion.body["max_tokens"]
        received = 0
        final: CompletionEvent | None = None  # The event that ends the request's output, once it has arrived.
        reason = FinishReason.UNSPECIFIED
        scores_prompt = completion.remainder.scores_prompt
        has_checks = self._grammar is not None or completion.repeat_finder is not None

        complete = self._images.complete if self._images else self._server.client.complete
        async with aclosing(complete(completion.body, self._rank, self._on_accepted)) as stream:
            async for data in stream:
                event = read_event(data, completion.remainder, self._server.vocab)
                if scores_prompt and not received:
                    event = self._with_prompt_logprobs(event)
                if event.cached_tokens is not None and self.requests_sent == 1:
                    self.cached_tokens = event.cached_tokens
                received += len(event.tokens)
                if received > max_tokens or (event.tokens and final is not None):
                    raise ServerError("the server generated more tokens than were requested")

                if event.tokens and has_checks:
                    self.is_delayed = True  # The check may wait for the grammar threads.
                    check = await self._check_and_consume(event.tokens, completion.repeat_finder, body_has_grammar)
                    self._forbidden_token = event.tokens[check.kept] if check.found_forbidden else None
                    if check.found_forbidden or check.found_repeat:  # `generate` continues with a new request.
                        kept = check.kept
                        self._emit(event._replace(tokens=event.tokens[:kept], logprobs=event.logprobs[:kept]))
                        return
                if event.tokens:
                    self.is_delayed = False

                reason = event.finish_reason or reason
                has_stop_token = bool(event.tokens) and event.tokens[-1] in self._job.stop_token_ids
                if final is None and (reason or has_stop_token or received == max_tokens):
                    # Hold the last tokens back until the stream's usage event has given `cached_tokens`. A router
                    # completes the answer as soon as it has its last token.
                    final = event
                else:
                    self._emit(event)

        if final is None or not reason or not received:  # vLLM 0.32 gives no reason if it aborts before any token.
            raise AbortedError("the server's stream ended without an answer")
        self._emit(final)

        # A request for a single token ends with "length" too, but the answer goes on.
        is_partial_request = max_tokens < completion.remainder.max_new_tokens
        answer_continues = is_partial_request and reason is FinishReason.LENGTH
        if self._finish_reason is None and not answer_continues and not self._server.client.kind.may_end_early:
            self._finish_reason = reason

    def _with_prompt_logprobs(self, event: CompletionEvent) -> CompletionEvent:
        """Add the prompt's logprobs to the event with the first tokens. They may have come in an earlier event."""
        if event.prompt_logprobs.logprobs:
            self._prompt_logprobs = event.prompt_logprobs
        if event.tokens and len(self._prompt_logprobs.logprobs) != len(self._job.tokens) - 1:
            raise ServerError("the server did not send the prompt's logprobs")
        return event._replace(prompt_logprobs=self._prompt_logprobs)

    def _on_accepted(self) -> None:
        if self._on_started is not None:
            self._on_started()
            self._on_started = None

    # --- Checks ---

    async def _check_and_consume(
        self, tokens: Sequence[int], repeat_finder: RepeatFinder | None, body_has_grammar: bool
    ) -> _CheckResult:
        """Check an event's tokens for repeats and against the grammar, and advance the grammar past those to keep."""
        repeat_index = repeat_finder.find(tokens) if repeat_finder else None
        if repeat_index is not None:
            # The token at this index was drawn without its presence penalty. There are two cases:
            # - The next request will use the same random numbers. Drop the token, so that its position is drawn again
            #   with the penalty.
            # - It will use new random numbers. Keep the token, because having to win two independent draws would make
            #   it far too rare.
            is_draw_repeatable = self._server.capabilities.draws_by_position or not self._job.sampling.temperature
            tokens = tokens[: repeat_index if is_draw_repeatable else repeat_index + 1]

        if self._grammar is None:
            allowed = len(tokens)
        elif body_has_grammar:
            # This check is cheaper than masks, and accepts however the server tokenizes text that the grammar forces.
            allowed = await self._checks.run(partial(self._grammar.consume_allowed, tokens))
        else:
            allowed = await self._advance_grammar(tokens)

        return _CheckResult(kept=allowed, found_forbidden=allowed < len(tokens), found_repeat=repeat_index is not None)

    async def _advance_grammar(self, tokens: Sequence[int]) -> int:
        """Advance the grammar up to the first token that its mask forbids, and return the number of allowed tokens."""
        assert self._grammar is not None
        for index, token in enumerate(tokens):
            if not allows(await asyncio.wrap_future(self._grammar.mask), token):
                return index
            if token not in self._job.stop_token_ids:
                self._grammar.advance(token)
        return len(tokens)

    def _emit(self, event: CompletionEvent) -> None:
        """Add checked tokens to `output`, set `_finish_reason` if they end the answer, and pass them on."""
        if not event.tokens:
            return
        self.output += event.tokens
        if event.tokens[-1] in self._job.stop_token_ids:
            self._finish_reason = FinishReason.STOP
        elif len(self.output) == self._job.max_new_tokens:
            self._finish_reason = FinishReason.LENGTH
        self._on_tokens(event)
