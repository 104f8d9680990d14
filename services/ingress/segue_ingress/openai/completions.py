"""Handler for POST /v1/completions, with its own request fields and the format of its choices.

A request may have several prompts. For each, `max(n, best_of)` choices are generated and `n` are returned. Lists that
have an entry for each generated choice are ordered by prompt: with two prompts and `best_of=3`, indexes 0 to 2 continue
the first prompt, and 3 to 5 the second.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Annotated, Any, Self

from pydantic import Field, field_validator, model_validator

from segue_ingress.http.endpoint import Exchange, JsonResponse
from segue_ingress.http.fields import FailFastList, invalid, refuse_if_set
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.custom_calls import CustomCall
from segue_ingress.inference.events import Delta, Finished, Json, Logprob, Started, TextDelta
from segue_ingress.inference.generation import Generation, prepare
from segue_ingress.inference.request import MAX_CHOICES, InferenceRequest
from segue_ingress.limits import MemoryReservation, offload
from segue_ingress.openai.envelope import (
    BYTES_PER_ECHOED_CHARACTER,
    ChunkStream,
    finish_fields,
    response_header,
    usage_fields,
)
from segue_ingress.openai.logprobs import CompletionLogprobs, prompt_logprobs
from segue_ingress.openai.request_fields import GenerationBody, TokenId, TopLogprobs
from segue_ingress.openai.tokenize import decode_prompt

_DEFAULT_MAX_TOKENS = 16  # as in OpenAI's API and vLLM
_BATCH = Field(min_length=1, max_length=MAX_CHOICES)
_TokenIds = Annotated[FailFastList[TokenId], Field(min_length=1)]


class CompletionBody(GenerationBody):
    """The body of POST /v1/completions."""

    prompt: str | _TokenIds | Annotated[FailFastList[str], _BATCH] | Annotated[FailFastList[_TokenIds], _BATCH]
    max_tokens: int | None = Field(None, ge=0)
    logprobs: TopLogprobs | None = None
    echo: bool = False
    best_of: int | None = Field(None, ge=1)
    suffix: Annotated[Any, refuse_if_set("the prompt itself must use the model's format for insertions")] = None
    prompt_embeds: Annotated[Any, refuse_if_set("a prompt must be text or token ids")] = None

    @field_validator("logprobs", mode="before")
    @classmethod
    def _convert_switch(cls, value: object) -> object:
        """Accept the boolean that chats take, as vLLM does."""
        if isinstance(value, bool):
            return 1 if value else None
        return value

    @model_validator(mode="after")
    def _check_counts(self) -> Self:
        if self.max_tokens == 0 and not self.echo:
            raise invalid("0 is only allowed when echo is true", "max_tokens")
        if self.best_of and 1 < self.best_of < self.n:  # Some clients send the default of 1 with any n.
            raise invalid(f"it must be at least n, which is {self.n}", "best_of")
        if self.generated_per_prompt > self.n and self.stream:
            raise invalid("choices cannot be ranked when stream is true", "best_of")
        total = len(self.prompts) * self.generated_per_prompt
        if total > MAX_CHOICES:
            field = "best_of" if self.generated_per_prompt > self.n else "n"
            raise invalid(f"the request asks for {total} choices in all; the limit is {MAX_CHOICES}", field)
        return self

    @property
    def prompts(self) -> tuple[str | list[int], ...]:
        """The `prompt` field normalized to a batch, in which each prompt is text or token ids."""
        if isinstance(self.prompt, str):
            return (self.prompt,)
        if isinstance(self.prompt[0], int):
            return (self.prompt,)
        return tuple(self.prompt)

    @property
    def generated_per_prompt(self) -> int:
        """The choices to generate per prompt, of which the best `n` are returned."""
        return max(self.n, self.best_of or 1)

    def to_request(self) -> InferenceRequest:
        logprobs = self.logprobs
        if self.generated_per_prompt > self.n and logprobs is None:
            logprobs = 0  # Ranking needs the log probability of each chosen token.
        prompt_logprobs = self.prompt_logprobs
        if self.echo and prompt_logprobs is None:
            prompt_logprobs = self.logprobs  # The echoed prompt has log probabilities too.
        return replace(
            self.shared_request(self.prompts),
            input_param="prompt",
            n=self.generated_per_prompt,
            max_tokens=_DEFAULT_MAX_TOKENS if self.max_tokens is None else self.max_tokens,
            clip_max_tokens=self.max_tokens is None,
            logprobs=logprobs,
            prompt_logprobs=prompt_logprobs,
        )


async def create_completion(api: ApiContext, exchange: Exchange) -> JsonResponse | None:
    """Continue one or more prompts. Return None if the response was streamed."""
    tenant, body = await api.authenticate_and_read(exchange, CompletionBody, generates=True)
    generation = await prepare(api, exchange, tenant, body.to_request())
    await generation.measure_memory(body)
    header = response_header(exchange, generation, "cmpl", "text_completion")
    text_format = _CompletionFormat(body, generation, await _echoes(body, generation, exchange.memory))
    if body.stream:
        await ChunkStream(generation, body, header, text_format).run()
        return None

    finished = await generation.run(header["id"])
    small = body.logprobs is None and body.prompt_logprobs is None
    choices = await offload(lambda: text_format.choices(finished), inline=small)
    return JsonResponse({**header, "choices": choices, **usage_fields(finished, body.generated_per_prompt)})


async def _echoes(body: CompletionBody, generation: Generation, memory: MemoryReservation) -> list[str]:
    """Return the text with which each generated choice begins."""
    if not body.echo:
        return [""] * len(generation.prompts)
    echoes = []
    for text, prompt in zip(body.prompts, generation.prompts[:: body.generated_per_prompt], strict=True):
        if not isinstance(text, str) or body.truncate_prompt_tokens is not None:
            text = await decode_prompt(generation.model, prompt.ids, memory)
        memory.add(body.n * len(text) * BYTES_PER_ECHOED_CHARACTER)
        echoes += [text] * body.generated_per_prompt
    return echoes


def _mean_logprob(choice: Finished) -> float:
    return fmean(token.logprob for token in choice.logprobs) if choice.logprobs else 0.0


class _CompletionFormat:
    """Formats a completion's choices: `choices` for a whole response, and the methods of `ChunkFormat` for a stream."""

    def __init__(self, body: CompletionBody, generation: Generation, echoes: Sequence[str]) -> None:
        self._body = body
        self._prompts = generation.prompts
        # `generation.prompts` has an entry for each generated choice, whereas `_prompt_ids` has one for each prompt.
        returned = generation.prompts[:: body.generated_per_prompt] if body.return_token_ids else []
        self._prompt_ids = [prompt.unpack(generation.exchange.memory) for prompt in returned]
        self._token_bytes = generation.model.tokenizer.token_bytes
        self._echoes = echoes
        self._logprobs = [CompletionLogprobs(body.return_tokens_as_token_ids) for _ in echoes]

    def choices(self, finished: Sequence[Finished]) -> list[Json]:
        """Return `n` choices per prompt. With `best_of`, they have the highest mean log probability per token."""
        n = self._body.n
        group_size = self._body.generated_per_prompt
        kept = []
        for start in range(0, len(finished), group_size):
            group = list(range(start, start + group_size))
            if group_size > n:
                group.sort(key=lambda index: -_mean_logprob(finished[index]))
            kept += group[:n]
        return [{"index": position, **self._choice(index, finished[index])} for position, index in enumerate(kept)]

    async def opening(self, index: int, started: Started) -> Json | None:
        if not (self._body.echo or self._body.return_token_ids):
            return None
        logprobs = started.prompt_logprobs
        return await offload(lambda: self._from_start(index, generated="", logprobs=logprobs), inline=not logprobs)

    def delta(self, delta: Delta | CustomCall) -> Json:
        assert isinstance(delta, TextDelta)  # Only a chat's output is parsed.
        return {"text": delta.text}

    def keep_alive(self, index: int) -> Json:
        return {"text": ""}

    def closing(self, finished: Finished) -> Json:
        return {"text": "", **finish_fields(finished)}

    def logprobs(self, index: int, tokens: Sequence[Logprob]) -> Json:
        return self._logprobs[index].format(tokens)

    def _choice(self, index: int, finished: Finished) -> Json:
        logprobs = [*finished.prompt_logprobs, *finished.logprobs] if self._body.echo else finished.logprobs
        choice = self._from_start(index, finished.message.content, logprobs) | finish_fields(finished)
        if self._body.return_token_ids:
            choice["token_ids"] = finished.token_ids
        if self._body.prompt_logprobs is not None:
            choice["prompt_logprobs"] = prompt_logprobs(finished.prompt_logprobs)
        return choice

    def _from_start(self, index: int, generated: str, logprobs: Sequence[Logprob]) -> Json:
        """Return a whole choice or a stream's first chunk: the echoed prompt, if requested, and the `generated` text.

        With `echo`, `logprobs` begins at the prompt's second token, because the first token has no probability.
        """
        body = self._body
        ids = self._prompts[index].ids
        choice: Json = {"text": self._echoes[index] + generated, "logprobs": None}
        if body.logprobs is not None and body.echo:
            first = Logprob(id=ids[0], data=self._token_bytes.spelling(ids[0]), logprob=0.0)
            # A BOS token that the ingress has added is in the list of tokens, but not in the echoed text.
            added_bos = ids[0] in self._token_bytes.special_ids and not choice["text"].startswith(first.text)
            choice["logprobs"] = self._logprobs[index].format_echo(first, logprobs, first_is_shown=not added_bos)
        elif body.logprobs is not None:
            choice["logprobs"] = self.logprobs(index, logprobs)
        if body.return_token_ids:
            choice["prompt_token_ids"] = self._prompt_ids[index // body.generated_per_prompt]
        return choice
