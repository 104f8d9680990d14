"""Accept, poll, stream and cancel background responses, for the handlers in `responses/routes.py`.

A background response is generated without a client. `accept` stores the response together with its job, which is the
tokenized request, and gives it to this ingress's `Holder` to generate. The other functions work on any ingress, because
they read only from the catalog. The catalog has the following, depending on the response's state:

    state      stored `Record`                                               tokens
    running    the response with the status "queued" (`is_running`), a job   kept apart, and growing
    ended      the final response, and a job that now has an `output`        in `job.output`
    lost       still as if running, but the catalog lists no such run        gone

A `Reader` streams a response. It gets the tokens of a running response from a `Feed`, which polls the catalog, and a
`Transcript` turns tokens into stream events. Every reader gets the same events with the same sequence numbers, so a
client can reconnect and continue after the last event that it saw.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from pydantic_core import to_json

from segue.contracts.v1.background_pb2 import BackgroundJob, OutputPosition
from segue.contracts.v1.responses_pb2 import PutResponseRequest
from segue.token_ids import TokenIds
from segue_ingress.errors import ApiError, ClientDisconnectedError, bad_request, unavailable
from segue_ingress.http.endpoint import Exchange
from segue_ingress.http.json_limits import measure_json
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.events import Json
from segue_ingress.inference.generation import Generation, choice_bytes
from segue_ingress.limits import offload
from segue_ingress.responses.background.feeds import Feed, Feeds, FeedState
from segue_ingress.responses.background.holder import Holder
from segue_ingress.responses.background.run import REPLAY_TOKENS, unix_ms, until_available
from segue_ingress.responses.background.transcript import LOST, Transcript, make_job
from segue_ingress.responses.output import DONE, OutputStyle, as_failed, as_queued
from segue_ingress.responses.records import Record, TenantRecords, encode_record, is_running, not_found, parsed_bytes

_MAX_JOB_BYTES = 8 << 20  # The catalog allows twice as much, which leaves space for the output.
_CANCEL_WAIT_S = 30.0
_LATE_ENDING_S = 60.0  # How long after a response's deadline its readers go on waiting.
_AFTER_ALL_TOKENS = 2**32 - 1  # A read from this position returns no tokens, and their number as its `start`.


@dataclass(kw_only=True)
class ResponsesContext(ApiContext):
    """The context of the Responses API, which adds the state of background responses."""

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
    api: ResponsesContext, records: TenantRecords, generation: Generation, new: Record, style: OutputStyle
) -> Record:
    """Charge for a prepared request, store it and start it. Return its record with the status `queued`.

    Args:
        api: The ingress's components.
        records: The tenant's stored responses.
        generation: The tokenized request, which becomes the job. It is not run here.
        new: The response object without output, and the conversation that it answers.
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
        record = replace(new, response=as_queued(new.response), job=job)
        body = encode_record(record, len(prompt.ids))
        if body is None or job.ByteSize() > _MAX_JOB_BYTES:
            raise _not_storable("it is too large, or most of it is not part of the prompt")
        request = records.put_request(record.response["id"], body, job.SerializeToString())
        # Generating needs memory for the stored bytes, gRPC's copy of them, the parsed record, and one choice.
        run_bytes = 2 * request.ByteSize() + parsed_bytes(body) + choice_bytes(job.request)
        return _Encoded(record, request, run_bytes)

    record, request, run_bytes = await offload(encode, inline=exchange.memory.is_small)
    exchange.memory.add(2 * request.ByteSize())  # gRPC keeps a copy.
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

    # The catalog passes the cancellation to the response's holder, which then stores the end.
    give_up_at = time.monotonic() + _CANCEL_WAIT_S
    await api.background_store.cancel(records.owner, response_id)
    with api.feeds.follow(records.owner, response_id) as feed:
        while feed.state is FeedState.RUNNING and time.monotonic() < give_up_at:
            await feed.wait(give_up_at - time.monotonic())
        if feed.state in (FeedState.RUNNING, FeedState.CLOSED):
            raise unavailable("The cancellation is recorded, but the response has not ended yet: ask again.")
    return await current_response(api, records, response_id)


class Reader:
    """Streams a response's events after the sequence number `after` to one client. With -1, it sends all events."""

    def __init__(
        self, api: ResponsesContext, exchange: Exchange, records: TenantRecords, transcript: Transcript, after: int
    ) -> None:
        self._api = api
        self._exchange = exchange
        self._records = records
        self._transcript = transcript
        self._after = after
        self._sent_tokens = 0

    @classmethod
    async def of(
        cls, api: ResponsesContext, exchange: Exchange, records: TenantRecords, record: Record, after: int = -1
    ) -> Reader:
        """Return a reader for a record that has a job. It does not keep the record's conversation in memory.

        Raises:
            ApiError: 503 if the job's tokenizer cannot be loaded.
        """
        assert record.job is not None
        tokenizer = await api.directory.find_tokenizer(record.job.request.model, record.job.bundle)
        start = partial(Transcript, record.response, record.job, tokenizer.token_bytes)
        return cls(api, exchange, records, await offload(start, inline=exchange.memory.is_small), after)

    async def stream(self) -> None:
        """Send the events up to the response's end. The caller must have dropped the request's body and record.

        If only this stream fails, for example because the ingress is stopping, no error event is sent. Such an event
        would use up a sequence number, and the client would skip the real event with that number after reconnecting.
        The connection is broken instead, as if this ingress had died.

        Raises:
            ClientDisconnectedError: If the connection ends before the response does.
        """
        exchange = self._exchange
        transcript = self._transcript

        # A reader can last for hours, so it gives up its slots and most of its memory to interactive requests.
        size = await offload(lambda: measure_json(to_json(transcript.response)), inline=exchange.memory.is_small)
        exchange.memory.shrink_to(size.kept() + transcript.job.ByteSize())
        exchange.tenant_slot.close()
        exchange.release_request_slot()

        await exchange.response.open_stream()
        wait_s = max(0.0, (transcript.job.deadline_ms - unix_ms()) / 1_000) + _LATE_ENDING_S
        try:
            await exchange.run_while_connected(self._send_all(wait_s))
        except (ApiError, TimeoutError):
            exchange.response.connection.evict()
            raise ClientDisconnectedError from None
        exchange.response.add_event(DONE)
        await exchange.response.end_stream()

    async def _send_all(self, wait_s: float) -> None:
        """Send all events, waiting at most `wait_s` for a running response to end."""
        transcript = self._transcript
        job = self._transcript.job
        self._send(transcript.begin())
        if not job.HasField("output"):  # A job gets its output when the response ends.
            async with asyncio.timeout(wait_s):
                job = await self._follow(transcript.response["id"])
        if job.HasField("output"):
            await self._send_tokens(TokenIds.from_bytes(job.output.tokens))
            self._send(transcript.end(job.output))
        else:
            # The response is lost. The client may have seen the events of its lost tokens, so the error's events are
            # renumbered to follow those: with `_after` at 40, events 2 and 3 are sent as 41 and 42.
            events = transcript.fail(LOST)
            offset = max(0, self._after + 1 - events[0]["sequence_number"])
            self._send(event | {"sequence_number": event["sequence_number"] + offset} for event in events)

    async def _follow(self, response_id: str) -> BackgroundJob:
        """Send the events of tokens as they are stored, and return the job once the response has ended."""
        with self._api.feeds.follow(self._records.owner, response_id) as feed:
            while feed.state is FeedState.RUNNING:
                if self._sent_tokens < len(feed.tokens):
                    await self._send_tokens(feed.tokens)
                else:
                    await self._wait(feed)
            if feed.state is not FeedState.ENDED:
                raise unavailable("The response was deleted, or the server is shutting down.")
        return await until_available(partial(self._records.load_job, response_id))

    async def _wait(self, feed: Feed) -> None:
        """Wait until the feed changes or a keep-alive is due. If one is due already, send it instead."""
        response = self._exchange.response
        keep_alive_in_s = response.flushed_at + self._api.settings.stream_keep_alive_s - time.monotonic()
        if keep_alive_in_s > 0:
            await feed.wait(keep_alive_in_s)
        else:
            response.add_comment("keep-alive")
            response.flush()
            await response.drain()

    async def _send_tokens(self, tokens: TokenIds) -> None:
        while self._sent_tokens < len(tokens):
            batch = tokens[self._sent_tokens : self._sent_tokens + REPLAY_TOKENS]
            self._sent_tokens += len(batch)
            self._send(self._transcript.feed(batch))
            await self._exchange.response.drain()
            await asyncio.sleep(0)  # A long replay must not stall the other streams.

    def _send(self, events: Iterable[Json]) -> None:
        response = self._exchange.response
        for event in events:
            if event["sequence_number"] > self._after:
                response.add_event(event, event["type"])
        response.flush()
