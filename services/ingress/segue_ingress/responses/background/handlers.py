"""Accept, poll and cancel background responses, for the handlers in `responses/routes.py`.

`accept` stores the response with its job, and gives it to this ingress's `Holder` to generate. The other functions work
on any ingress, because they use only the catalog. That has the following, depending on the response's state:

    state      stored `Record`                                               tokens
    running    the response with the status "queued" (`is_running`), a job   kept apart, and growing
    ended      the final response, and a job that now has an `output`        in `job.output`
    lost       still as if running, but the catalog lists no such run        gone
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from segue.contracts.v1.background_pb2 import OutputPosition
from segue.contracts.v1.responses_pb2 import PutResponseRequest
from segue_ingress.errors import ApiError, bad_request, unavailable
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.events import Json
from segue_ingress.inference.generation import Generation, choice_bytes
from segue_ingress.limits import offload
from segue_ingress.responses.background.feeds import Feeds, FeedState
from segue_ingress.responses.background.holder import Holder
from segue_ingress.responses.background.timing import unix_ms
from segue_ingress.responses.background.transcript import LOST, make_job
from segue_ingress.responses.output import OutputStyle, as_failed, as_queued
from segue_ingress.responses.records import Record, TenantRecords, encode_record, is_running, not_found, parsed_bytes

_MAX_JOB_BYTES = 8 << 20  # The catalog allows twice as much, which leaves space for the output.
_CANCEL_WAIT_S = 30.0
_AFTER_ALL_TOKENS = 2**32 - 1  # A read from this position returns no tokens, and their number as its `start`.


@dataclass(kw_only=True)
class ResponsesContext(ApiContext):
    """The context of the Responses API, which adds the state of background responses.

    Attributes:
        feeds: Polls the catalog for the responses that clients of this ingress are waiting for.
        holder: Generates the responses that this ingress holds.
    """

    feeds: Feeds = field(init=False)
    holder: Holder = field(init=False)

    def __post_init__(self) -> None:
        self.feeds = Feeds(self.background_store)
        self.holder = Holder(self, self.feeds)


class _Encoded(NamedTuple):
    """A new response, the request that stores it, and the memory that its holder needs to generate it."""

    record: Record
    request: PutResponseRequest
    run_bytes: int


async def accept(
    api: ResponsesContext, records: TenantRecords, generation: Generation, unstored: Record, style: OutputStyle
) -> Record:
    """Charge for a prepared request, store it and start it. Return its record with the status `queued`.

    Args:
        api: The ingress's components.
        records: The tenant's stored responses.
        generation: The tokenized request, which becomes the job. It is not run here.
        unstored: The response object without output, and the conversation that it answers.
        style: The request's options for the output's items.

    Raises:
        ApiError: 400 if it cannot be stored, 413 or 429 if the tenant is over a limit, 503 during an outage.
    """
    exchange = generation.exchange
    tenant = generation.tenant
    (prompt,) = generation.prompts
    deadline_ms = unix_ms() + round(1_000 * api.settings.background_deadline_s)

    def encode() -> _Encoded:
        try:
            job = make_job(generation, style, deadline_ms)
        except ValueError:
            raise _not_storable("a schema is nested too deeply") from None
        record = replace(unstored, response=as_queued(unstored.response), job=job)
        body = encode_record(record, len(prompt.ids))
        if body is None or job.ByteSize() > _MAX_JOB_BYTES:
            raise _not_storable("it is too large, or most of it is not part of the prompt")
        request = records.put_request(record.response["id"], body, job.SerializeToString())
        # Generating needs memory for the stored bytes, gRPC's copy of them, the parsed record, and one choice.
        run_bytes = 2 * request.ByteSize() + parsed_bytes(body) + choice_bytes(job.request)
        return _Encoded(record, request, run_bytes)

    # Encoding a large request would stall the event loop, so it runs on a thread.
    record, request, run_bytes = await offload(encode, inline=exchange.memory.is_small)
    exchange.memory.add(2 * request.ByteSize())  # The request and gRPC's copy of it.
    # This charges the tenant's rate limits, sets their headers, and refunds the charge if storing fails.
    with api.tenants.quota(tenant).admit(len(prompt.ids), exchange.response.headers, background=True):
        if not await api.holder.accept(tenant, request, run_bytes):
            raise _not_storable("this server stores no responses")
    exchange.record.response_id = record.response["id"]
    return record


def _not_storable(reason: str) -> ApiError:
    message = f"A background response must be stored, but {reason}: send the request without 'background'."
    return bad_request(message, "background", "invalid_value")


async def current_response(api: ResponsesContext, records: TenantRecords, response_id: str) -> Json:
    """Return a response object with its present status. A background response has no output until it has ended.

    Raises:
        ApiError: As `TenantRecords.load`.
    """
    response = await records.load_response(response_id)
    if not is_running(response):
        return response

    # The stored object does not change while the response runs, so the status follows from its stored tokens.
    position = OutputPosition(owner=records.owner, id=response_id, start=_AFTER_ALL_TOKENS)
    reply = await api.background_store.read_one(position)
    if reply.deleted_ids:
        raise not_found(response_id)
    if reply.outputs:
        has_tokens = reply.outputs[0].start > 0
        return response | {"status": "in_progress" if has_tokens else "queued"}

    # It is not running. Either it has ended since the first read, or the catalog has lost track of it.
    response = await records.load_response(response_id)
    return as_failed(response, LOST) if is_running(response) else response


async def cancel(api: ResponsesContext, records: TenantRecords, response_id: str) -> Json:
    """Cancel a response unless it has ended, and return it in its final status.

    Raises:
        ApiError: 400 for a foreground response, 503 if no ingress ends it in time, or as `TenantRecords.load`.
    """
    response = await records.load_response(response_id)
    if not response["background"]:
        raise bad_request("Only a background response can be cancelled: close the connection to cancel any other.")
    if not is_running(response):
        return response

    # Many cancellations may wait at once, so each frees the response and gives back the memory reserved for it.
    del response
    if records.memory:
        records.memory.release()

    # The catalog passes the cancellation to the response's holder, which then stores the end. The feed polls the
    # catalog for the response's state, and becomes `CLOSED` if this ingress is stopping.
    give_up_at = time.monotonic() + _CANCEL_WAIT_S
    await api.background_store.cancel(records.owner, response_id)
    with api.feeds.follow(records.owner, response_id) as feed:
        while feed.state is FeedState.RUNNING and time.monotonic() < give_up_at:
            await feed.wait(give_up_at - time.monotonic())
        if feed.state in (FeedState.RUNNING, FeedState.CLOSED):
            raise unavailable("The cancellation is recorded, but the response has not ended yet: ask again.")
    return await current_response(api, records, response_id)
