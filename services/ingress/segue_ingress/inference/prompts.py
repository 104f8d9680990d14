"""Tokenize a request's input within the limits of the model's context and the ingress's memory.

`generation.prepare` calls `tokenize_input` for every request, and so do the routes that only count tokens.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, replace

from segue.images import find_image_spans
from segue.token_ids import TokenIds
from segue_ingress.conversation.constraints import ANY_OBJECT, JsonSchema
from segue_ingress.conversation.messages import Conversation
from segue_ingress.errors import bad_request
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.request import InferenceRequest
from segue_ingress.limits import BYTES_PER_TOKEN, MemoryReservation, PromptMeter, check_context
from segue_ingress.templates.chat_template import TemplateRenderError
from segue_ingress.tenants import Tenant
from segue_ingress.tokenizing.chat_prompt import ChatPrompt, NoChatTemplateError, build_chat_prompt
from segue_ingress.tokenizing.segments import Segments, encode_segments
from segue_ingress.upstream.model_directory import ServedModel

MAX_TOKENIZED = 1 << 20
"""The most tokens of a prompt that is only counted, decoded or about to be truncated."""


@dataclass(frozen=True)
class Prompt:
    """The token ids that a worker receives, and the chat that they came from, if any."""

    ids: TokenIds
    chat: ChatPrompt | None = None

    def unpack(self, memory: MemoryReservation) -> list[int]:
        """Return the ids for a response. Call this before generating, because `MemoryReservation.add` may raise."""
        memory.add(len(self.ids) * BYTES_PER_TOKEN)
        return self.ids.tolist()

    @property
    def whole_chat(self) -> ChatPrompt | None:
        """The chat, or None if `ids` are not exactly its ids, because they were truncated or got a BOS token."""
        return self.chat if self.chat is not None and self.chat.ids is self.ids else None

    @property
    def spliced_tokens(self) -> int:
        """The prompt's tokens up to the last earlier answer whose generated ids were reused, and not retokenized."""
        return self.chat.spliced_tokens if self.chat else 0


async def tokenize_input(
    api: ApiContext,
    memory: MemoryReservation,
    tenant: Tenant,
    model: ServedModel,
    request: InferenceRequest,
    *,
    must_fit: bool = True,
) -> list[Prompt]:
    """Return the request's prompts. A chat has exactly one.

    Without `must_fit` they may exceed the context, because clients count tokens to find out how much to cut.

    Raises:
        ApiError: 400 if the template rejects the chat, an id is unknown or a prompt exceeds the context; 413 or 429
            for lack of memory.
    """
    param = request.input_param
    tokenizer = model.tokenizer
    limit = model.max_context if must_fit and request.truncate_prompt_tokens is None else MAX_TOKENIZED
    scope = model.cache_scope(tenant)

    if isinstance(request.input, Conversation):
        meter = PromptMeter(limit, param, memory)
        schema = request.constraint if isinstance(request.constraint, JsonSchema) else None
        # The prompt shows the model the answer's JSON schema, unless that allows any object.
        conversation = replace(request.input, output_schema=None if schema == ANY_OBJECT else schema)
        try:
            chat = await build_chat_prompt(tokenizer, api.token_cache, scope, conversation, meter)
        except (NoChatTemplateError, TemplateRenderError) as error:
            raise bad_request(f"Invalid '{param}': {error}.", param, "invalid_value") from None
        ids = TokenIds(tokenizer.bos_ids) + chat.ids if request.add_special_tokens else chat.ids
        return [Prompt(_truncate(ids, request, model.max_context), chat)]

    prompts: list[Prompt] = []
    for prompt in request.input:
        if prompts:
            await asyncio.sleep(0)  # Token ids are checked on the event loop, so yield to other streams.
        if isinstance(prompt, str):
            # The text is one segment, so the ids of a chat's earlier answer never replace the tokenizer's.
            segments = Segments.split(prompt, pattern=None, tokenizer_digest=tokenizer.digest)
            meter = PromptMeter(limit, param, memory)
            ids = (await encode_segments(tokenizer, api.token_cache, scope, segments, answers={}, meter=meter)).ids
            if request.add_special_tokens is not False:  # For a text prompt, None means the same as True.
                ids = tokenizer.with_bos(ids)
        else:
            check_context(len(prompt), limit, param)
            check_token_ids(prompt, model, param)
            ids = TokenIds(prompt)
        prompts.append(Prompt(_truncate(ids, request, model.max_context)))
    return prompts


def check_token_ids(ids: Iterable[int], model: ServedModel, param: str) -> None:
    """Raise ApiError (400) if an id in the request field `param` is beyond the model's vocabulary."""
    highest = max(ids, default=0)
    if highest >= model.vocab_size:
        message = f"Invalid '{param}': token id {highest} is not below the vocabulary's {model.vocab_size}."
        raise bad_request(message, param, "invalid_value")


def _truncate(ids: TokenIds, request: InferenceRequest, max_context: int) -> TokenIds:
    """Apply vLLM's `truncate_prompt_tokens`."""
    keep = request.truncate_prompt_tokens
    if keep == -1:  # Keep as much as fits beside the output.
        output_tokens = request.max_tokens or 1
        if output_tokens >= max_context:
            output_tokens = 1  # No prompt would be short enough for that limit.
        keep = max_context - output_tokens
    if keep is None or len(ids) <= keep:
        return ids

    from_left = request.truncation_side == "left"
    cut = len(ids) - keep if from_left else keep
    for image_span in find_image_spans(ids):
        if image_span.start < cut < image_span.end:  # An image is dropped whole.
            cut = image_span.end if from_left else image_span.start
    return ids[cut:] if from_left else ids[:cut]
