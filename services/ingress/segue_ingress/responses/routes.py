"""The handlers of /v1/responses. `ROUTES` at the end lists them, and `_create` is the outline of a request.

A request with `background` is only stored and started here. A `Reader` then streams it to any client that asks.
"""

from __future__ import annotations

import re
from functools import partial

from pydantic_core import to_json

from segue_ingress.errors import ApiError, abbreviate, bad_request
from segue_ingress.http.endpoint import ErrorFormat, Exchange, JsonResponse
from segue_ingress.http.routes import HttpRoute
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.events import Event, Finished, Json
from segue_ingress.inference.generation import Generation, prepare
from segue_ingress.inference.prompts import Prompt, tokenize_input
from segue_ingress.limits import offload
from segue_ingress.responses.background import handlers as background
from segue_ingress.responses.background.handlers import ResponsesContext
from segue_ingress.responses.background.reader import Reader
from segue_ingress.responses.history import History, load_history
from segue_ingress.responses.images import ItemImages
from segue_ingress.responses.output import DONE, ResponseBuilder, new_response
from segue_ingress.responses.records import Record, TenantRecords
from segue_ingress.responses.request_fields import INCLUDE_LOGPROBS, ResponsesBody
from segue_ingress.responses.truncation import fit_context
from segue_ingress.tenants import Tenant

_RESPONSE_COPIES = 2  # A stream begins with two events that repeat the instructions and tools, and may stay unread.
_VALID_PAGE_SIZE = re.compile(r"[1-9][0-9]?|100")
_VALID_SEQUENCE_NUMBER = re.compile(r"-1|[0-9]{1,18}")


async def create_response(api: ResponsesContext, exchange: Exchange) -> JsonResponse | None:
    """Generate a response and store it, or start it in the background. Return None if it was streamed."""
    return await _deliver(await _create(api, exchange))


async def _deliver(result: JsonResponse | Reader | None) -> JsonResponse | None:
    """Stream from `result` if it is a `Reader`. Otherwise return it: a JSON response, or None after a finished stream.

    A reader can run for hours. It runs here, after the function that made it has returned, so that the request's body
    and history are freed first.
    """
    if not isinstance(result, Reader):
        return result
    await result.stream()
    return None


async def _create(api: ResponsesContext, exchange: Exchange) -> JsonResponse | Reader | None:
    """Handle POST /v1/responses.

    Returns:
        The JSON response if the request has no `stream`. Otherwise a `Reader` that has yet to stream a background
        response, or None once any other response has been streamed.
    """
    tenant, body = await api.authenticate_and_read(exchange, ResponsesBody, generates=True)
    records = TenantRecords.of(api, tenant, exchange.memory)
    response_id = exchange.response_id

    not_stored_reason = None
    if tenant.memory_only and body.background:
        raise _refusal("background", "this API key's tenant is memory-only, and a background response must be stored")
    if tenant.memory_only and body.store:
        not_stored_reason = "This API key's tenant is memory-only, so its responses are not stored."
        body = body.model_copy(update={"store": False})

    # Assemble the conversation. If the tenant's storage quota is full and the client does not rely on a stored
    # response, start again with `store` off instead of refusing the request.
    try:
        history, images = await _load_input(api, exchange, tenant, records, body, response_id)
    except ApiError as error:
        if error.code != "insufficient_quota" or body.relies_on_storage:
            raise
        not_stored_reason = error.message
        body = body.model_copy(update={"store": False})
        history, images = await _load_input(api, exchange, tenant, records, body, response_id)

    # Tokenize it. `prepare` does that and returns a `Generation` that is ready to run. With truncation, `fit_context`
    # may call it for several shortened histories. It needs the model's tokenizer even before the first call, and unlike
    # `prepare` it would not wait for a model that has neither workers nor a bundle.
    if body.truncation == "auto":
        await exchange.run_while_connected(api.wait_for_model(body.model, exchange))
    tokenize = partial(prepare, api, exchange, tenant, images=images)
    fitted = await fit_context(api, exchange, body, history, tokenize=tokenize, prompt_of=_only_prompt)
    generation: Generation = fitted.tokenized
    history = fitted.history
    parameters = await offload(partial(body.echoed_fields, generation.model), inline=exchange.memory.is_small)
    response = new_response(response_id, parameters)
    style = body.output_style(fitted.tools)

    if body.background:
        exchange.drop_images()  # They are uploaded, so their data can be freed.
        record = await background.accept(api, records, generation, Record(response, history.items, turn=None), style)
        if body.stream:
            return await Reader.of(api, exchange, records, record)
        return JsonResponse(record.response)

    echoed_bytes = await offload(lambda: len(to_json(response)), inline=exchange.memory.is_small)
    await generation.measure_memory(body, history, fitted.tools, response)
    exchange.memory.add(_RESPONSE_COPIES * echoed_bytes)

    builder = ResponseBuilder(response, style, generation.choices[0].output.logprobs)
    finished = await _generate(exchange, body, generation, builder)

    # The client may continue on another replica as soon as it sees the end, so the response is stored first.
    if body.store:
        await images.renew()  # The stored response refers to them, so the catalog must go on keeping them.
        not_stored_reason = await records.try_save(Record(builder.response, history.items, finished.turn_tokens))
    if not_stored_reason:
        builder.mark_not_stored(not_stored_reason)
    return await _finish_response(exchange, builder, stream=body.stream)


def _only_prompt(generation: Generation) -> Prompt:
    return generation.prompts[0]


async def _load_input(
    api: ApiContext, exchange: Exchange, tenant: Tenant, records: TenantRecords, body: ResponsesBody, response_id: str
) -> tuple[History, ItemImages]:
    """Assemble the conversation and upload its images.

    `ItemImages.resolve` also rewrites each image within `history.items`, as a reference or as a note of omission.

    Raises:
        ApiError: 429 if the response is to be stored and the quota is full, or its images fill it. Otherwise as
            `load_history` and `ItemImages.resolve`.
    """
    if body.store:
        await records.check_quota()
    history = await load_history(records, body.previous_response_id, body.input_items, response_id)
    images = ItemImages(api, tenant, history.items, stored=body.store)
    # A background response runs without the request's data, so it cannot upload an image that turns out to be missing.
    # The catalog must therefore confirm all of its images now.
    await images.resolve(exchange, body.model, reconfirm=body.background)
    return history, images


async def _generate(
    exchange: Exchange, body: ResponsesBody, generation: Generation, builder: ResponseBuilder
) -> Finished:
    """Run the generation, which fills `builder.response`. With `stream`, send all events except the final one."""

    def on_event(_choice: int, event: Event) -> None:
        for stream_event in builder.feed(event):
            if body.stream:
                _send(exchange, stream_event)

    # If the stream fails from here on, its error events must continue the builder's sequence numbers.
    exchange.errors = ErrorFormat(body=ApiError.body, events=builder.error_events, last_data=DONE)
    (finished,) = await generation.run(builder.response["id"], on_event, stream=bool(body.stream))
    return finished


async def _finish_response(exchange: Exchange, builder: ResponseBuilder, *, stream: bool) -> JsonResponse | None:
    """Return the whole response, or end its stream with the final event and `data: [DONE]`."""
    if not stream:
        return JsonResponse(builder.response)
    _send(exchange, builder.final_event())
    exchange.response.add_event(DONE)
    await exchange.response.end_stream()
    return None


def _send(exchange: Exchange, event: Json) -> None:
    exchange.response.add_event(event, event["type"])


async def count_input_tokens(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """Count the prompt tokens of a request without running it."""
    tenant, body = await api.authenticate_and_read(exchange, ResponsesBody)
    model = await api.find_model(body.model, exchange)
    tokenize = partial(tokenize_input, api, exchange.memory, tenant, model, must_fit=body.truncation == "auto")
    records = TenantRecords.of(api, tenant, exchange.memory)
    history = await load_history(records, body.previous_response_id, body.input_items, exchange.response_id)
    await ItemImages(api, tenant, history.items, stored=False).resolve(exchange, body.model, counting=True)

    fitting = fit_context(api, exchange, body, history, tokenize=tokenize, prompt_of=lambda prompts: prompts[0])
    fitted = await exchange.run_while_connected(fitting)
    (prompt,) = fitted.tokenized
    return JsonResponse({"object": "response.input_tokens", "input_tokens": len(prompt.ids)})


async def retrieve_response(api: ResponsesContext, exchange: Exchange) -> JsonResponse | None:
    """Return a stored response, or stream the events of a background response."""
    return await _deliver(await _retrieve(api, exchange))


async def _retrieve(api: ResponsesContext, exchange: Exchange) -> JsonResponse | Reader:
    query = exchange.request.query_params
    response_id = exchange.request.path_params["response_id"]
    # A poll asks for the current response object, not for a stream. It works even if the ingress's slots are all taken.
    polls = query.get("stream", "false").lower() in ("false", "0", "")
    records = TenantRecords.of(api, api.authenticate(exchange, polls=polls), exchange.memory)
    if INCLUDE_LOGPROBS in query.getlist("include[]") + query.getlist("include"):
        raise _refusal("include", "log probabilities are not stored")
    if polls:
        return JsonResponse(await exchange.run_while_connected(background.current_response(api, records, response_id)))

    record = await records.load(response_id)
    if record.job is None:
        raise _refusal("stream", "only a background response can be streamed again")
    after = query.get("starting_after") or "-1"  # Events are numbered from 0.
    if not _VALID_SEQUENCE_NUMBER.fullmatch(after):
        raise _invalid_query("starting_after", after, "the sequence number of an event")
    return await Reader.of(api, exchange, records, record, int(after))


async def cancel_response(api: ResponsesContext, exchange: Exchange) -> JsonResponse:
    """Cancel a background response. A response that has ended is returned as it is."""
    records = TenantRecords.of(api, api.authenticate(exchange, polls=True), exchange.memory)
    response_id = exchange.request.path_params["response_id"]
    return JsonResponse(await exchange.run_while_connected(background.cancel(api, records, response_id)))


async def list_input_items(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """List the items that a stored response answered, including those of earlier turns."""
    records = TenantRecords.of(api, api.authenticate(exchange), exchange.memory)
    record = await records.load(exchange.request.path_params["response_id"])
    query = exchange.request.query_params
    order = query.get("order") or "desc"
    limit = query.get("limit") or "20"
    after = query.get("after")
    if order not in ("asc", "desc"):
        raise _invalid_query("order", order, "asc or desc")
    if not _VALID_PAGE_SIZE.fullmatch(limit):
        raise _invalid_query("limit", limit, "a number from 1 to 100")

    items = record.input if order == "asc" else record.input[::-1]
    if after:
        ids = [item["id"] for item in items]
        if after not in ids:
            raise _invalid_query("after", after, "the id of one of this response's input items")
        items = items[ids.index(after) + 1 :]
    page = items[: int(limit)]
    first_id = page[0]["id"] if page else ""
    last_id = page[-1]["id"] if page else ""
    return JsonResponse(
        {"object": "list", "data": page, "first_id": first_id, "last_id": last_id, "has_more": len(items) > len(page)}
    )


async def delete_response(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """Delete a stored response, which stops it if it is running. Responses that continued it are not affected."""
    response_id = exchange.request.path_params["response_id"]
    await TenantRecords.of(api, api.authenticate(exchange), exchange.memory).delete(response_id)
    return JsonResponse({"id": response_id, "object": "response", "deleted": True})


def _refusal(param: str, reason: str) -> ApiError:
    return bad_request(f"Unsupported parameter '{param}': {reason}; leave it out.", param, "unsupported_parameter")


def _invalid_query(param: str, value: str, expected: str) -> ApiError:
    return bad_request(f"Invalid '{param}': '{abbreviate(value)}' is not {expected}.", param, "invalid_value")


ROUTES: list[HttpRoute[ResponsesContext]] = [
    HttpRoute("POST", "/v1/responses", create_response, ResponsesBody),
    HttpRoute("POST", "/v1/responses/input_tokens", count_input_tokens, ResponsesBody),
    HttpRoute("GET", "/v1/responses/{response_id}", retrieve_response),
    HttpRoute("DELETE", "/v1/responses/{response_id}", delete_response),
    HttpRoute("POST", "/v1/responses/{response_id}/cancel", cancel_response),
    HttpRoute("GET", "/v1/responses/{response_id}/input_items", list_input_items),
]
