"""Handlers for vLLM's POST /tokenize and POST /detokenize, which generate nothing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Self

from pydantic import Field, model_validator

from segue.images import MAX_IMAGES, find_image_spans
from segue.token_ids import TokenIds
from segue_ingress.http.endpoint import Exchange, JsonResponse
from segue_ingress.http.fields import Body, FailFastList, SaltedBody, invalid
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.image_intake import take_images
from segue_ingress.inference.prompts import MAX_TOKENIZED, check_token_ids, tokenize_input
from segue_ingress.inference.request import InferenceRequest
from segue_ingress.limits import BYTES_PER_TOKEN, MemoryReservation, offload
from segue_ingress.openai.chat_fields import ChatMessage, TemplateFields, check_new_chat_message
from segue_ingress.openai.envelope import BYTES_PER_ECHOED_CHARACTER
from segue_ingress.openai.output_formats import OutputFormatFields
from segue_ingress.openai.request_fields import TokenId
from segue_ingress.upstream.model_directory import ServedModel

_INLINE_TOKENS = 2_048  # More ids than this are measured on a thread.


class TokenizeBody(TemplateFields, OutputFormatFields, SaltedBody):
    """The body of POST /tokenize."""

    model: str | None = None
    prompt: str | None = None
    messages: Annotated[FailFastList[ChatMessage], Field(min_length=1)] | None = None
    add_special_tokens: bool | None = None
    return_token_strs: bool = False

    @model_validator(mode="after")
    def _check_single_input(self) -> Self:
        if (self.prompt is None) == (self.messages is None):
            raise invalid("give either prompt or messages", "prompt")
        check_new_chat_message(self.messages or ())
        return self

    def to_request(self) -> InferenceRequest:
        _, constraint = self.constraint()  # A JSON schema is shown in the prompt, so it changes the ids.
        return InferenceRequest(
            model=self.model,
            input=self.conversation(self.messages) if self.messages else [self.prompt or ""],
            input_param="messages" if self.messages else "prompt",
            add_special_tokens=self.add_special_tokens,
            constraint=constraint,
        )


class DetokenizeBody(Body):
    """The body of POST /detokenize."""

    model: str | None = None
    tokens: FailFastList[TokenId] = Field(max_length=MAX_TOKENIZED)


async def tokenize(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """Return exactly the ids that a chat or completion with the same input would send to the router.

    For a chat, `spliced_tokens` is the position at which the last earlier answer ends whose generated ids were reused.
    """
    tenant, body = await api.authenticate_and_read(exchange, TokenizeBody)
    model = await api.find_model(body.model, exchange)
    await take_images(api, exchange, tenant, body.model, counting=True)
    request = await exchange.offload_if_large(body.to_request)
    (prompt,) = await exchange.run_while_connected(
        tokenize_input(api, exchange.memory, tenant, model, request, must_fit=False)
    )
    token_strs = None
    if body.return_token_strs:
        exchange.memory.add(2 * len(prompt.ids) * BYTES_PER_TOKEN)
        token_strs = await model.tokenizer.token_strings(prompt.ids)
    return JsonResponse(
        {
            "model": model.name,
            "tokens": prompt.unpack(exchange.memory),
            "token_strs": token_strs,
            "count": len(prompt.ids),
            "spliced_tokens": prompt.spliced_tokens,
            "max_context": model.max_context,
            "max_model_len": model.max_context,
        }
    )


async def detokenize(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """Return the text of token ids, including special tokens, and the template's marker for an image's ids."""
    api.authenticate(exchange)
    body = await exchange.read_json(DetokenizeBody)
    model = await api.find_model(body.model, exchange)

    # An image is a sequence of ids beyond the vocabulary. Replacing from the end keeps the earlier positions valid.
    tokens = list(body.tokens)
    rule = model.tokenizer.image_rule
    if rule and max(tokens, default=0) >= model.vocab_size:
        marker = await model.tokenizer.encode(rule.marker)
        spans = await exchange.offload_if_large(lambda: find_image_spans(TokenIds(tokens))[:MAX_IMAGES])
        for span in reversed(spans):
            tokens[span.start : span.end] = marker

    check_token_ids(tokens, model, "tokens")
    return JsonResponse({"prompt": await decode_prompt(model, tokens, exchange.memory)})


async def decode_prompt(model: ServedModel, ids: Sequence[int], memory: MemoryReservation) -> str:
    """Decode ids as the start of a text. Memory is reserved first, because one token can be hundreds of bytes."""
    tokenizer = model.tokenizer
    small = len(ids) <= _INLINE_TOKENS
    size = await offload(lambda: sum(len(tokenizer.token_bytes.spelling(token)) for token in ids), inline=small)
    memory.add(size * BYTES_PER_ECHOED_CHARACTER)
    return await tokenizer.decode(ids, small=small)
