"""Handler for POST /v1/chat/completions, and the format of its choices."""

from __future__ import annotations

from collections.abc import Sequence

from segue_ingress.conversation.custom_tools import custom_input
from segue_ingress.conversation.messages import ToolCall
from segue_ingress.http.endpoint import Exchange, JsonResponse
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.custom_calls import CustomCall
from segue_ingress.inference.events import (
    Delta,
    Finished,
    Json,
    Logprob,
    ReasoningDelta,
    Started,
    TextDelta,
    ToolCallArguments,
    ToolCallStart,
)
from segue_ingress.inference.generation import Generation, prepare
from segue_ingress.inference.image_intake import take_images
from segue_ingress.limits import offload
from segue_ingress.openai.chat_fields import ChatBody
from segue_ingress.openai.envelope import (
    BYTES_PER_ECHOED_CHARACTER,
    ChunkStream,
    finish_fields,
    response_header,
    usage_fields,
)
from segue_ingress.openai.logprobs import chat_logprobs, prompt_logprobs


async def create_chat_completion(api: ApiContext, exchange: Exchange) -> JsonResponse | None:
    """Generate the assistant's next message. Return None if the response was streamed."""
    tenant, body = await api.authenticate_and_read(exchange, ChatBody, generates=True)
    images = await take_images(api, exchange, tenant, body.model)
    request = await exchange.offload_if_large(body.to_request)
    generation = await prepare(api, exchange, tenant, request, images)
    if not body.return_prompt_text:  # That option needs the rendered text, and memory for copies of it.
        await generation.measure_memory(body)

    chat_format = _ChatFormat(body)
    prompt_fields = _prompt_fields(body, generation)
    if body.echo:
        exchange.memory.add(body.n * len(chat_format.echo) * BYTES_PER_ECHOED_CHARACTER)

    if body.stream:
        header = response_header(exchange, generation, "chatcmpl", "chat.completion.chunk")
        await ChunkStream(generation, body, header, chat_format, prompt_fields, chat_format.custom_tools).run()
        return None

    header = response_header(exchange, generation, "chatcmpl", "chat.completion")
    finished = await generation.run(header["id"])

    def format_choices() -> list[Json]:
        return [chat_format.choice(index, result) for index, result in enumerate(finished)]

    # Log probabilities make a response large, so it is then built on a thread.
    choices = await offload(format_choices, inline=not body.logprobs)
    if body.prompt_logprobs is not None:
        prompt_fields["prompt_logprobs"] = await offload(lambda: prompt_logprobs(finished[0].prompt_logprobs))
    return JsonResponse({**header, "choices": choices, **usage_fields(finished, body.n), **prompt_fields})


def _prompt_fields(body: ChatBody, generation: Generation) -> Json:
    """Return vLLM's optional fields about the prompt."""
    prompt = generation.prompts[0]
    fields: Json = {}
    if body.return_token_ids:
        fields["prompt_token_ids"] = prompt.unpack(generation.exchange.memory)
    if body.return_prompt_text and prompt.chat:
        fields["prompt_text"] = prompt.chat.plain_text(generation.model.tokenizer)
    return fields


class _ChatFormat:
    """Formats a chat's choices: `choice` for a whole response, and the methods of `ChunkFormat` for a stream.

    A request with the legacy `functions` gets `function_call` instead of `tool_calls`.

    Attributes:
        echo: The text of a final assistant message, if the request asks to have it repeated before the answer.
        custom_tools: The names of the tools whose input is free text.
    """

    def __init__(self, body: ChatBody) -> None:
        self._body = body
        self._has_sent_role: set[int] = set()  # The indexes of choices.
        self.custom_tools = body.custom_tool_names()
        last = body.messages[-1]
        self.echo = last.to_message().content if body.echo and last.role == "assistant" else ""

    def choice(self, index: int, finished: Finished) -> Json:
        reply = finished.message
        message: Json = {"role": "assistant", "content": self.echo + reply.content, **self._reasoning(reply.reasoning)}
        calls = reply.tool_calls
        if finished.retracted and calls and calls[-1].name in self.custom_tools:  # Free text cannot be retracted.
            calls = calls[:-1]
        if calls:
            message["content"] = message["content"] or None
            message |= self._calls([self._whole_call(call) for call in calls])
        logprobs = self.logprobs(index, finished.logprobs) if self._body.logprobs else None
        choice = {"index": index, "message": message, "logprobs": logprobs, **self._finish_fields(finished)}
        if self._body.return_token_ids:
            choice["token_ids"] = finished.token_ids
        return choice

    async def opening(self, index: int, started: Started) -> Json:
        return {"delta": {**self._role(index), "content": self.echo}}

    def delta(self, delta: Delta | CustomCall) -> Json | None:
        match delta:
            case TextDelta():
                fields = {"content": delta.text}
            case ReasoningDelta():
                fields = self._reasoning(delta.text)
            case ToolCallStart():
                fields = self._calls([{"index": delta.index, **_call(delta.id, delta.name, "")}])
            case ToolCallArguments():
                fields = self._calls([{"index": delta.index, "function": {"arguments": delta.text}}])
            case CustomCall(start=start):
                fields = self._calls([{"index": start.index, **_custom_call(start.id, start.name, delta.input)}])
        return {"delta": fields} if fields else None

    def keep_alive(self, index: int) -> Json:
        return {"delta": self._role(index)}

    def closing(self, finished: Finished) -> Json:
        return {"delta": {}, **self._finish_fields(finished)}

    def logprobs(self, index: int, tokens: Sequence[Logprob]) -> Json:
        return chat_logprobs(tokens, self._body.return_tokens_as_token_ids)

    def _role(self, index: int) -> Json:
        """Return the role once. Clients take it from a choice's first delta, and the SDK would join repetitions."""
        is_first = index not in self._has_sent_role
        self._has_sent_role.add(index)
        return {"role": "assistant"} if is_first else {}

    def _reasoning(self, text: str | None) -> Json:
        # vLLM renamed this field, and clients read one name or the other.
        return {"reasoning": text, "reasoning_content": text} if text and self._body.include_reasoning else {}

    def _whole_call(self, call: ToolCall) -> Json:
        if call.name in self.custom_tools:
            return _custom_call(call.id, call.name, custom_input(call.arguments))
        return _call(call.id, call.name, call.arguments)

    def _calls(self, calls: list[Json]) -> Json:
        return {"function_call": calls[0]["function"]} if self._body.functions else {"tool_calls": calls}

    def _finish_fields(self, finished: Finished) -> Json:
        if self._body.functions and finished.finish_reason == "tool_calls":
            return {"finish_reason": "function_call"}
        return finish_fields(finished)


def _call(call_id: str, name: str, arguments: str) -> Json:
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


def _custom_call(call_id: str, name: str, text: str) -> Json:
    return {"id": call_id, "type": "custom", "custom": {"name": name, "input": text}}
