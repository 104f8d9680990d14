"""Run one background response: load it, generate the tokens that it lacks, and store the result.

A new response and one that was taken over from another ingress take the same path:

1. Load the response's `Record` and the tokens stored so far.
2. Replay those tokens into a `Transcript`.
3. Let a `TokenProducer` add the remaining tokens, and then an `Ending`.
4. Wait until the holder has stored the tokens and the ending. A run never writes these itself. The holder collects them
   from `unstored_output`, and confirms them with `mark_stored`.
5. Replace the stored record with the finished one.

The run that stores a response's ending logs the usage of the whole response. The catalog accepts only one ending, so a
takeover cannot count the tokens twice.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import MutableMapping
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from segue.continuation import tenancy
from segue.contracts.v1.background_pb2 import BackgroundJob, Ending, Output, OutputPosition, RunningResponse
from segue.service.logs import get_logger
from segue.token_ids import TOKEN_BYTES, TokenIds
from segue_ingress.conversation.messages import Conversation, TurnTokens
from segue_ingress.errors import ApiError
from segue_ingress.http.request_log import RequestRecord
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.generation import count_finished
from segue_ingress.inference.tracing import inference_span, record_response
from segue_ingress.limits import CURRENT_TENANT, offload
from segue_ingress.responses.background.producer import RecoverImages, TokenProducer
from segue_ingress.responses.background.timing import until_available
from segue_ingress.responses.background.transcript import Transcript
from segue_ingress.responses.chat_messages import to_messages
from segue_ingress.responses.images import ItemImages
from segue_ingress.responses.records import TOO_LARGE, Record, TenantRecords, encode_record, is_running
from segue_ingress.tenants import Tenant
from segue_ingress.tokenizing.chat_prompt import close_turn
from segue_ingress.tokenizing.token_cache import CacheScope
from segue_ingress.tokenizing.tokenizer import ModelTokenizer

REPLAY_TOKENS = 128
"""The stored tokens that are parsed in one iteration of the event loop, in about 4 ms."""

_MAX_TOKENS_PER_WRITE = 4_096  # This bounds the write that follows an outage.

log = get_logger(__name__)


class _Loaded(NamedTuple):
    """A running response as it is stored, with the tokenizer of its job."""

    record: Record
    tokenizer: ModelTokenizer
    output: Output


class _EncodedResponse(NamedTuple):
    """A finished response's encoded record and job. Both are empty if there is nothing to store."""

    body: bytes = b""
    job: bytes = b""


class Run:
    """One holder's work on one response.

    Cancelling the task that awaits `run` leaves the response to the next holder, whereas `cancel_response` ends it.

    Args:
        api: The ingress's components.
        running: The catalog's entry for the response, which names this ingress's lease as its holder.
        router_losses: By response id, the routers that were lost since its last token.
    """

    def __init__(
        self, api: ApiContext, tenant: Tenant, running: RunningResponse, router_losses: MutableMapping[str, int]
    ) -> None:
        self._api = api
        self._tenant = tenant
        self._running = running
        self._router_losses = router_losses
        self._acquired_at = time.monotonic()
        self._records = TenantRecords.of(api, tenant, owner=running.owner)  # The holder has reserved the memory.
        self._producer: TokenProducer | None = None  # Set once the response is loaded, if it has not ended.
        self._stored_tokens = 0
        self._ending: Ending | None = None  # Set when the producer has stopped.
        self._ending_stored = asyncio.Event()
        self._logged = False

    def cancel_response(self) -> None:
        """End the response as cancelled, unless it has ended already."""
        self._running.cancelled = True
        if self._producer is not None:
            self._producer.cancel()

    def unstored_output(self) -> Output | None:
        """Return the output that the next write must contain, if there is any."""
        if self._producer is None or self._ending_stored.is_set():
            return None
        output = self._producer.stored_form(self._stored_tokens, _MAX_TOKENS_PER_WRITE)
        # The ending goes with the last tokens. The test is not for equality, because more tokens can be stored than
        # the transcript has accepted: an older version of Segue may have stored them, with a parser that stopped later.
        if self._ending is not None and _end_of(output) >= self._producer.token_count:
            output.ending.CopyFrom(self._ending)
        return output if output.tokens or output.HasField("ending") else None

    def mark_stored(self, output: Output) -> None:
        """Note that a result of `unstored_output` is stored. If it has the ending, write the response's log line."""
        self._stored_tokens = _end_of(output)
        if output.HasField("ending"):
            self._ending_stored.set()
            self._log_end(self._log_record())

    def mark_removed(self) -> None:
        """Log the response as deleted, because the catalog no longer lists it. An end that is logged already stands."""
        if self._producer is not None:
            log_record = self._log_record()
            log_record.set_closed_by_client("deleted")
            self._log_end(log_record)

    def _log_record(self) -> RequestRecord:
        """Return the facts for the log line. Until the response is loaded, only its id and its tenant are known."""
        if self._producer is None:
            return RequestRecord(request_id="", tenant=self._tenant, response_id=self._running.id)
        return self._producer.request_record()

    def _log_end(self, log_record: RequestRecord) -> None:
        if not self._logged:
            self._logged = True
            self._api.request_log.write(log_record, "background response")

    async def run(self) -> None:
        """Bring the response to its end. Writes are retried for as long as the holder keeps its lease."""
        CURRENT_TENANT.set(self._tenant.id)
        running = self._running
        result = _EncodedResponse()
        try:
            result = await self._complete()
        except Exception as error:
            # Another holder would most likely fail too. Without a result, readers report the response as lost.
            is_deleted_or_expired = isinstance(error, ApiError) and error.status == 404
            if not is_deleted_or_expired:
                log.error("background response cannot be continued", response_id=running.id, exc_info=error)
                log_record = self._log_record()
                log_record.set_error(ApiError(500, "The response cannot be continued.", code="response_lost"))
                self._log_end(log_record)

        request = self._records.put_request(running.id, result.body, result.job)
        await until_available(partial(self._api.background_store.finish, running.holder, request))

    async def _complete(self) -> _EncodedResponse:
        """Perform steps 1 to 4 of the module's docstring, and return the encoded record for step 5."""
        async with asyncio.timeout(self._api.settings.background_deadline_s):
            loaded = await until_available(self._load)
        if loaded is None:
            return _EncodedResponse()
        record, tokenizer, output = loaded
        assert record.job is not None

        transcript = await offload(partial(Transcript, record.response, record.job, tokenizer.token_bytes))
        tokens = TokenIds.from_bytes(output.tokens)
        for position in range(0, len(tokens), REPLAY_TOKENS):
            transcript.feed(tokens[position : position + REPLAY_TOKENS])
            await asyncio.sleep(0)
        self._stored_tokens = len(tokens)

        # The span's operation is "chat" only if the input is a conversation, so the request gets an empty one.
        request = replace(transcript.request, input=Conversation(()))
        model = record.job.request.model
        tenant = replace(self._tenant, cache_salt=record.job.request.cache_salt)
        images = ItemImages(self._api, tenant, record.input, stored=True)
        with inference_span(request, model, self._running.id, stream=False) as span:
            if not output.HasField("ending"):
                output = await self._generate(transcript, output, partial(images.recover, tokenizer))
            transcript.end(output)
            if transcript.finished is not None:
                record_response(span, [transcript.finished], choices_per_prompt=1, stream=False)
                count_finished(self._api.metrics, model, transcript.finished)

        # The catalog has promised to keep the input's images only for the length of the response's deadline. After
        # an outage, the response may be stored much later.
        await images.renew()
        finished = Record(transcript.response, record.input, self._cache_turn(record, transcript, tokenizer))
        return await offload(partial(_encode, finished, transcript, output))

    async def _load(self) -> _Loaded | None:
        """Return the response and its stored output, or None if it needs no more work."""
        api = self._api
        running = self._running
        if running.owner != tenancy.owner(self._tenant.salt):
            return None  # The tenant's salt has changed, so it can neither read nor cancel the response.
        record = await self._records.load(running.id)
        if not is_running(record.response):
            return None
        assert record.job is not None
        model = record.job.request.model
        # The wait counts as demand for the autoscaler, because only a worker can publish a lost bundle again.
        with api.demand.in_background(model):
            tokenizer = await until_available(partial(api.directory.find_tokenizer, model, record.job.bundle))
        reply = await api.background_store.read_one(OutputPosition(owner=running.owner, id=running.id))
        return _Loaded(record, tokenizer, reply.outputs[0]) if reply.outputs else None

    async def _generate(self, transcript: Transcript, stored: Output, recover: RecoverImages) -> Output:
        """Generate the rest, and return the whole output once it is stored."""
        producer = TokenProducer(self._api, self._tenant, transcript, stored, recover, self._acquired_at)
        self._producer = producer
        if self._running.cancelled:
            producer.cancel()
        demand = self._api.demand  # The requests for each model, as the autoscaler sees them.
        model = transcript.job.request.model
        with demand.in_background(model):
            self._ending = await producer.run(self._router_losses)
        demand.count_ended(model, shed=False)  # The producer waits for workers, so the request is never refused.
        await self._ending_stored.wait()
        output = producer.stored_form(start=0, max_tokens=producer.token_count)
        output.ending.CopyFrom(self._ending)
        return output

    def _cache_turn(self, record: Record, transcript: Transcript, tokenizer: ModelTokenizer) -> TurnTokens | None:
        """Put the conversation's exact token ids in the token cache, and return them for the stored record.

        The next turn must repeat these ids to hit the prefix cache. The result is None if the response has failed, or
        if no later prompt can start with its ids.
        """
        turn = transcript.format.turn
        answer = transcript.output
        job = transcript.job
        if turn is None or transcript.finished is None:
            return None
        scope = CacheScope(self._tenant.id, job.request.model, tokenizer.digest, job.request.cache_salt)
        messages = to_messages(record.response["instructions"], record.input)
        prompt = TokenIds.from_bytes(job.prompt)
        generated = answer.turn_ids(tokenizer.chat_stop_ids)
        return close_turn(tokenizer, self._api.token_cache, scope, turn, messages, prompt, answer.message, generated)


def _end_of(output: Output) -> int:
    """Return the position after the output's last token."""
    return output.start + len(output.tokens) // TOKEN_BYTES


def _encode(record: Record, transcript: Transcript, output: Output) -> _EncodedResponse:
    """Encode a finished response. Its job keeps only the parts that are needed to stream it again."""
    job = BackgroundJob()
    job.CopyFrom(transcript.job)
    job.output.CopyFrom(output)
    job.request.sampling.grammar = ""
    if not transcript.format.reports_ids:  # A stream needs the prompt only if the response lists its token ids.
        job.prompt = b""

    # The first of three forms that is small enough is stored: the whole record, the record without its input, or the
    # record without its output too. A client can still stream that output, because streams are built from the job.
    prompt_length = job.request.output_start
    tokens = prompt_length + _end_of(output)  # The size limit of a record grows with its tokens.
    marked = record.response | {"segue": record.response.get("segue", {}) | {"not_stored": TOO_LARGE}}
    without_input = Record(marked, input=[], turn=None)
    without_output = Record(marked | {"output": []}, input=[], turn=None)
    for form in (record, without_input, without_output):
        body = encode_record(form, tokens)
        if body is not None:
            break
    return _EncodedResponse(body or b"", job.SerializeToString())
