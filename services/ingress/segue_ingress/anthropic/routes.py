"""The routes of Anthropic's Messages API, their handlers and their error format."""

from __future__ import annotations

from functools import partial

from segue_ingress.anthropic.conversation import to_conversation
from segue_ingress.anthropic.reply import Reply
from segue_ingress.anthropic.request_fields import MessagesBody, PromptBody
from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.errors import ApiError
from segue_ingress.http.endpoint import ErrorFormat, Exchange, JsonResponse
from segue_ingress.http.routes import HttpRoute
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.events import Event, Json
from segue_ingress.inference.generation import prepare
from segue_ingress.inference.image_intake import take_images
from segue_ingress.inference.prompts import tokenize_input
from segue_ingress.inference.request import InferenceRequest

_ERROR_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    408: "timeout_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}


async def create_message(api: ApiContext, exchange: Exchange) -> JsonResponse | None:
    """Generate the assistant's next message, in Anthropic's format."""
    exchange.response.headers["request-id"] = exchange.request_id
    tenant, body = await api.authenticate_and_read(exchange, MessagesBody, generates=True)
    images = await take_images(api, exchange, tenant, body.model)
    request = await exchange.offload_if_large(partial(_to_request, body))
    generation = await prepare(api, exchange, tenant, request, images)
    await generation.measure_memory(body)
    reply = Reply(exchange.request_id.replace("req-", "msg_"), body)

    def on_event(_choice: int, event: Event) -> None:
        for stream_event in reply.feed(event):
            if body.stream:
                exchange.response.add_event(stream_event, stream_event["type"])

    await generation.run(reply.message["id"], on_event, stream=bool(body.stream))
    if not body.stream:
        return JsonResponse(reply.message)
    await exchange.response.end_stream()
    return None


async def count_tokens(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """Count the prompt tokens of a request to /v1/messages."""
    exchange.response.headers["request-id"] = exchange.request_id
    tenant, body = await api.authenticate_and_read(exchange, PromptBody)
    model = await api.find_model(body.model, exchange)
    await take_images(api, exchange, tenant, body.model, counting=True)
    conversation = await exchange.offload_if_large(partial(to_conversation, body))
    request = InferenceRequest(model=body.model, input=conversation, constraint=_output_schema(body))
    (prompt,) = await exchange.run_while_connected(
        tokenize_input(api, exchange.memory, tenant, model, request, must_fit=False)
    )
    return JsonResponse({"input_tokens": len(prompt.ids)})


def _output_schema(body: PromptBody) -> JsonSchema | None:
    output_format = body.output_config.format or body.output_format
    return JsonSchema(output_format.json_schema, strict=True) if output_format else None


def _to_request(body: MessagesBody) -> InferenceRequest:
    return InferenceRequest(
        model=body.model,
        input=to_conversation(body),
        sampling={"temperature": body.temperature, "top_p": body.top_p, "top_k": body.top_k},
        max_tokens=body.max_tokens,
        thinking_token_budget=body.thinking.budget_tokens if body.thinking else None,
        budget_param="thinking.budget_tokens",
        stop=body.stop_sequences,
        constraint=_output_schema(body),
        constraint_param="output_config.format" if body.output_config.format else "output_format",
        tool_choice=body.tool_choice.choice,
        parallel_tool_calls=not body.tool_choice.disable_parallel_tool_use,
    )


def _error_body(error: ApiError) -> Json:
    default_kind = "invalid_request_error" if error.status < 500 else "api_error"
    kind = _ERROR_TYPES.get(error.status, default_kind)
    # Clients look for Anthropic's wording to decide when to compact a conversation.
    prefix = "The prompt is too long. " if error.code == "context_length_exceeded" else ""
    field = f" (parameter '{error.param}')" if error.param and error.param not in error.message else ""
    body: Json = {"type": kind, "message": prefix + error.message + field}
    if error.param == "thread":
        # The SDK's tool runner asks for a thread by default. On this code, it sends the whole history instead.
        body["details"] = {"error_code": "thread_unsupported_request"}
    return {"type": "error", "error": body}


def _error_events(error: ApiError) -> list[Json]:
    """Return the events that report an error after a stream has begun."""
    event = _error_body(error)
    if error.code == "overloaded":
        # Claude Code streams again only after this type. After any other it retries without a stream or keep-alives.
        event["error"]["type"] = "overloaded_error"
    return [event]


_ERRORS = ErrorFormat(_error_body, _error_events)
ROUTES = [
    HttpRoute("POST", "/v1/messages", create_message, MessagesBody, _ERRORS),
    HttpRoute("POST", "/v1/messages/count_tokens", count_tokens, PromptBody, _ERRORS),
]
