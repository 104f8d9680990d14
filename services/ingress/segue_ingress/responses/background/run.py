"""Run one background response: load it, generate the tokens that it lacks, and store the result.

A background response is generated without a client. The `Holder`, which has this ingress's lease on the response,
starts a `Run` both for a new response and for one that it has taken over from another ingress. Both take the same path:

1. Load the response's `Record` (the response object, its conversation and its job) and the tokens stored so far.
2. Replay those tokens into a `Transcript`, which parses tokens into the response object.
3. Let a `_Generator` add the remaining tokens, and then an `Ending`, which says how the output ended.
4. Wait until the holder has stored the tokens and the ending. A run never writes these itself. The holder collects them
   from `unstored_output`, and confirms them with `mark_stored`.
5. Replace the stored record with the finished one.

Three things have similar names:

- A job (`BackgroundJob`) is the stored, tokenized request. It is not an engine's job.
- An `Output` is the stored form of the tokens from position `start` on, with the ending if no token follows.
- `transcript.output` has all generated token ids in memory (`ids`). Its `ended_by_text` is true once a stop string or
  the parser of tool calls has ended the answer.

The run that stores a response's ending logs the usage of the whole response. The catalog accepts only one ending, so a
takeover cannot count the tokens twice.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeVar

from segue.backoff import Backoff
from segue.continuation import tenancy
from segue.contracts.v1.background_pb2 import BackgroundJob, Ending, Output, OutputPosition, RunningResponse
from segue.contracts.v1.common_pb2 import GenerationRequest, PromptLogprobs, TokenLogprobs
from segue.service.logs import get_logger
from segue.token_ids import TOKEN_BYTES, TokenIds
from segue_ingress.conversation.messages import Conversation, TurnTokens
from segue_ingress.errors import ApiError, internal_error, unavailable
from segue_ingress.http.endpoint import new_request_id
from segue_ingress.http.request_log import RequestRecord
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.generation import count_finished
from segue_ingress.inference.serving_details import serving_details
from segue_ingress.inference.tracing import inference_span, record_response
from segue_ingress.limits import CURRENT_TENANT, offload
from segue_ingress.responses.background.transcript import Transcript, make_ending
from segue_ingress.responses.images import ItemImages
from segue_ingress.responses.items import to_messages
from segue_ingress.responses.records import TOO_LARGE, Record, TenantRecords, encode_record, is_running
from segue_ingress.tenants import Tenant
from segue_ingress.tenants.quota import Allowance
from segue_ingress.tokenizing.chat_prompt import close_turn
from segue_ingress.tokenizing.token_cache import CacheScope
from segue_ingress.tokenizing.tokenizer import ModelTokenizer
from segue_ingress.upstream.background_store import StoreCallError
from segue_ingress.upstream.progress import Progress
from segue_ingress.upstream.router_client import SharedPrompt

T = TypeVar("T")
_Recover = Callable[[TokenIds, set[str]], Awaitable[TokenIds]]  # as `TokenSink.recover_images`

REPLAY_TOKENS = 128
"""The stored tokens that are parsed in one iteration of the event loop, in about 4 ms."""

_RETRY = Backoff(initial_s=0.2, max_s=3.0)
_MAX_TOKENS_PER_WRITE = 4_096  # This bounds the write that follows an outage.
# Each later submission of a quarantined prompt would crash workers again, for as long as the response may run.
_FINAL_CODES = ("cancelled", "prompt_quarantined")
# A model can be unlisted or without workers for a while, such as after a restart of the cluster.
_TEMPORARY_STATUSES = (404, 429, 503, 504)
_ONLY_CHOICE = 0  # A response has one choice, and this is its index.
_MAX_ROUTER_LOSSES = 16  # Without a new token. A request that crashes routers must not do so until its deadline.

log = get_logger(__name__)


def unix_ms() -> int:
    return time.time_ns() // 1_000_000


async def until_available(step: Callable[[], Awaitable[T]]) -> T:
    """Repeat a step while it fails for an outage. The caller sets the deadline."""
    for failures in itertools.count(1):
        try:
            return await step()
        except ApiError as error:
            if error.status != 503:
                raise
        except StoreCallError:
            pass
        await asyncio.sleep(_RETRY.delay_s(failures, random.random()))  # noqa: S311
    raise AssertionError


class _Loaded(NamedTuple):
    """A running response as it is stored, with the tokenizer of its job."""

    record: Record
    tokenizer: ModelTokenizer
    output: Output


class _Result(NamedTuple):
    """A finished response's encoded record and job. Both are empty if there is nothing to store."""

    body: bytes = b""
    job: bytes = b""


class Run:
    """One holder's work on one response.

    Cancelling the task that awaits `run` leaves the response to the next holder, whereas `cancel_response` ends it.

    Args:
        api: The ingress's components.
        tenant: The response's tenant.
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
        self._held_at = time.monotonic()
        self._records = TenantRecords.of(api, tenant, owner=running.owner)  # The holder has reserved the memory.
        self._generator: _Generator | None = None  # Set once the response is loaded, if it has not ended.
        self._stored_tokens = 0
        self._ending: Ending | None = None  # Set when the generator has stopped.
        self._ending_stored = asyncio.Event()
        self._logged = False

    def cancel_response(self) -> None:
        """End the response as cancelled, unless it has ended already."""
        self._running.cancelled = True
        if self._generator is not None:
            self._generator.cancel()

    def unstored_output(self) -> Output | None:
        """Return the output that the next write must contain, if there is any."""
        if self._generator is None or self._ending_stored.is_set():
            return None
        output = self._generator.output(self._stored_tokens, _MAX_TOKENS_PER_WRITE)
        # The ending goes with the last tokens. The test is not for equality, because more tokens can be stored than
        # the transcript has accepted: an earlier release may have stored them, with a parser that stopped later.
        if self._ending is not None and _end_of(output) >= self._generator.tokens:
            output.ending.CopyFrom(self._ending)
        return output if output.tokens or output.HasField("ending") else None

    def mark_stored(self, output: Output) -> None:
        """Note that a result of `unstored_output` is stored. If it has the ending, write the response's log line."""
        self._stored_tokens = _end_of(output)
        if output.HasField("ending"):
            self._ending_stored.set()
            self._log_end(self._request_record())

    def mark_removed(self) -> None:
        """Log the response as deleted, because the catalog no longer lists it. An end that is logged already stands."""
        if self._generator is not None:
            record = self._request_record()
            record.set_closed_by_client("deleted")
            self._log_end(record)

    def _request_record(self) -> RequestRecord:
        """Return the facts for the log line. Until the response is loaded, only its id and its tenant are known."""
        if self._generator is None:
            return RequestRecord(request_id="", tenant=self._tenant, response_id=self._running.id)
        return self._generator.request_record()

    def _log_end(self, record: RequestRecord) -> None:
        if not self._logged:
            self._logged = True
            self._api.request_log.write(record, "background response")

    async def run(self) -> None:
        """Bring the response to its end. Writes are retried for as long as the holder keeps its lease."""
        CURRENT_TENANT.set(self._tenant.id)
        running = self._running
        result = _Result()
        try:
            result = await self._produce()
        except Exception as error:
            # Another holder would most likely fail too. Without a result, readers report the response as lost.
            is_deleted_or_expired = isinstance(error, ApiError) and error.status == 404
            if not is_deleted_or_expired:
                log.error("background response cannot be continued", response_id=running.id, exc_info=error)
                record = self._request_record()
                record.set_error(ApiError(500, "The response cannot be continued.", code="response_lost"))
                self._log_end(record)

        request = self._records.put_request(running.id, result.body, result.job)
        await until_available(partial(self._api.background_store.finish, running.holder, request))

    async def _produce(self) -> _Result:
        """Perform steps 1 to 4 of the module's docstring, and return the encoded record for step 5."""
        async with asyncio.timeout(self._api.settings.background_deadline_s):
            loaded = await until_available(self._load)
        if loaded is None:
            return _Result()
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
        images = ItemImages(self._api, self._tenant, record.input, stored=True)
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

    async def _generate(self, transcript: Transcript, stored: Output, recover: _Recover) -> Output:
        """Generate the rest, and return the whole output once it is stored."""
        generator = _Generator(self._api, self._tenant, transcript, stored, recover, self._held_at)
        self._generator = generator
        if self._running.cancelled:
            generator.cancel()
        demand = self._api.demand
        model = transcript.job.request.model
        with demand.in_background(model):
            self._ending = await generator.run(self._router_losses)
        demand.count_ended(model, shed=False)  # To shed is to refuse for lack of workers. The generator retries then.
        await self._ending_stored.wait()
        output = generator.output(start=0, max_tokens=generator.tokens)
        output.ending.CopyFrom(self._ending)
        return output

    def _cache_turn(self, record: Record, transcript: Transcript, tokenizer: ModelTokenizer) -> TurnTokens | None:
        """Put the conversation's exact token ids in the token cache, and return them for the stored record.

        The next turn must repeat these ids to hit the prefix cache. The result is None if the response has failed, or
        if no later prompt can start with its ids.
        """
        turn = transcript.format.turn
        output = transcript.output
        job = transcript.job
        if turn is None or transcript.finished is None:
            return None
        scope = CacheScope(self._tenant.id, job.request.model, tokenizer.digest)
        messages = to_messages(record.response["instructions"], record.input)
        prompt = TokenIds.from_bytes(job.prompt)
        generated = output.turn_ids(tokenizer.chat_stop_ids)
        return close_turn(tokenizer, self._api.token_cache, scope, turn, messages, prompt, output.message, generated)


class _Generator:
    """Generates the tokens that follow the stored ones, and feeds them to a transcript.

    It calls `RouterClient.generate`, which calls back the methods of `TokenSink` at the end of this class. A failed
    call is repeated with a new `Progress`, the router client's record of one call's tokens, workers and routers. The
    `Allowance` throttles the output to the tenant's tokens per minute.

    Args:
        api: The ingress's components.
        tenant: The response's tenant.
        transcript: Has been fed the stored tokens, and receives the new ones.
        stored: The stored output, which names the model variant that must continue it.
        recover: Replaces the images that a worker has found lost.
        held_at: When this ingress got the response, by `time.monotonic`.
    """

    blocked = False  # No client reads from this sink.

    def __init__(
        self, api: ApiContext, tenant: Tenant, transcript: Transcript, stored: Output, recover: _Recover, held_at: float
    ) -> None:
        self._api = api
        self._held_at = held_at
        self._tenant = tenant
        self._transcript = transcript
        self._recover = recover
        self._id = stored.id
        self._cached_tokens = stored.cached_tokens
        self._allowance = Allowance(api.tenants.quota(tenant), background=True)
        self._progress = self._new_progress(stored.fingerprint, stored.weights_hash)
        self._cancelled = False
        self._timeout: asyncio.Timeout | None = None
        self._last_error: ApiError | None = None  # The error that is being retried, to report at the deadline.
        self._started_at = time.monotonic()
        self._ttft_s = 0.0

        # The job does not record when it was accepted, but that follows from its deadline.
        age_s = api.settings.background_deadline_s - (transcript.job.deadline_ms - unix_ms()) / 1_000
        self._record = RequestRecord(
            request_id=transcript.job.request.request_id,
            tenant=replace(tenant, key_id=transcript.format.key_id),
            response_id=stored.id,
            model=transcript.job.request.model,
            received_at=self._started_at - max(0.0, age_s),
        )

    @property
    def tokens(self) -> int:
        """The length of the output so far, including the tokens of earlier holders."""
        return len(self._transcript.output.ids)

    def output(self, start: int, max_tokens: int) -> Output:
        """Return at most `max_tokens` from position `start` on, in their stored form and without an ending."""
        tokens = TokenIds(self._transcript.output.ids[start : start + max_tokens]).data
        return Output(
            id=self._id,
            start=start,
            tokens=tokens,
            fingerprint=self._progress.fingerprint,
            weights_hash=self._progress.weights_hash,
            cached_tokens=self._cached_tokens,
        )

    def request_record(self) -> RequestRecord:
        """Return the facts for the response's log line. The tokens include those of earlier holders."""
        return replace(
            self._record,
            prompt_tokens=self._transcript.job.request.output_start if self.tokens else 0,
            cached_tokens=self._cached_tokens,
            output_tokens=self.tokens,
            workers=self._record.workers + self._workers_of_submission(),
        )

    def _workers_of_submission(self) -> list[str]:
        return [attempt.worker for attempt in self._progress.attempts]

    def cancel(self) -> None:
        """Make `run` return a cancelled ending. If it is generating, expiring its timeout interrupts it."""
        self._cancelled = True
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0)

    async def run(self, router_losses: MutableMapping[str, int]) -> Ending:
        """Generate until the output ends, fails, is cancelled or reaches its deadline."""
        job = self._transcript.job
        error = None
        cancelled = False
        remaining_s = (job.deadline_ms - unix_ms()) / 1_000
        try:
            async with asyncio.timeout(remaining_s) as self._timeout:
                await self._generate(router_losses)
        except TimeoutError:  # `cancel` expires the same timeout.
            cancelled = self._cancelled
            error = None if self._cancelled else _deadline_exceeded(self._last_error)
        except ApiError as failure:
            error = failure
        except Exception as failure:
            log.error("background response failed", response_id=self._id, exc_info=failure)
            error = internal_error(self._progress.request.request_id)
        finally:
            self._timeout = None

        if error is not None:
            self._record.set_error(error)
        elif cancelled:
            self._record.set_closed_by_client("cancelled")
        total_s = time.monotonic() - self._started_at
        details = serving_details(self._progress, self._transcript.format.spliced_tokens, self._ttft_s, total_s)
        return make_ending(unix_ms(), details, cancelled=cancelled, error=error)

    async def _generate(self, router_losses: MutableMapping[str, int]) -> None:
        """Submit the request until its output ends, retrying the errors that a foreground client would retry."""
        output = self._transcript.output
        failures = 0
        while not (output.ended_by_text or self._progress.finished):
            if self._cancelled or unix_ms() >= self._transcript.job.deadline_ms:
                # The timeout in `run` takes effect only at an `await`, when a router may have the request already.
                raise TimeoutError
            tokens_before = self.tokens
            try:
                await self._api.router_client.generate(self._progress, self, SharedPrompt(), output.thinking)
            except ApiError as error:
                if error.status not in _TEMPORARY_STATUSES or error.code in _FINAL_CODES:
                    raise

                # `failures` sets the backoff, and `losses` counts lost routers. A new token restarts both counts.
                if self.tokens > tokens_before:
                    failures = 1
                    losses = 0
                else:
                    failures += 1
                    new_losses = self._progress.routers_used - 1  # Each router after the first replaced a lost one.
                    losses = router_losses.get(self._id, 0) + new_losses
                router_losses[self._id] = losses
                if losses >= _MAX_ROUTER_LOSSES:
                    raise unavailable(f"The response lost its router {losses} times; send it again.") from None

                self._last_error = error
                self._record.workers += self._workers_of_submission()
                self._progress = self._new_progress(self._progress.fingerprint, self._progress.weights_hash)
                backoff_s = _RETRY.delay_s(failures, random.random())  # noqa: S311
                await asyncio.sleep(max(error.retry_after_s or 0, backoff_s))

    def _new_progress(self, fingerprint: str, weights_hash: str) -> Progress:
        """Prepare a call that continues after the transcript's tokens. The arguments name the variant of the last."""
        job = self._transcript.job
        tenant = self._tenant
        request = GenerationRequest()
        request.CopyFrom(job.request)
        # Routers and workers refuse an id that they may still be running for the previous submission.
        request.request_id = new_request_id()
        request.tenant = tenant.id
        request.tenant_salt = tenant.salt
        progress = Progress(request, TokenIds.from_bytes(job.prompt))
        # A worker uses a request's age to tell whether it is from before its tenant's last purge. The age may count
        # from when this ingress got the response, because an earlier purge would have stopped the response.
        progress.received_at = self._held_at
        progress.resume(self._transcript.output.ids, fingerprint, weights_hash)
        return progress

    # The methods of `router_client.TokenSink`. Each slice runs inside `slice`, `start` precedes the answer's first
    # token, and `add` takes each batch of tokens and returns False to end the answer.

    async def drain(self) -> None:
        pass

    def slice(self, max_tokens: int) -> AbstractAsyncContextManager[None]:
        timeout_s = self._api.settings.request_deadline_s
        whole = self._progress.request.non_preemptible
        return self._allowance.slice(_ONLY_CHOICE, max_tokens, timeout_s, whole=whole)

    def allowed_tokens(self) -> int:
        return self._allowance.allowed_tokens(_ONLY_CHOICE)

    async def start(self, prompt_logprobs: PromptLogprobs) -> None:
        self._cached_tokens = self._progress.cached_tokens

    def add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> bool:
        tokens_before = self.tokens
        self._last_error = None
        if not self._ttft_s:  # These are the first tokens on this holder.
            self._ttft_s = time.monotonic() - self._started_at
        if not tokens_before:
            self._record.first_token_at = time.monotonic()
        self._transcript.feed(tokens)
        self._allowance.charge(_ONLY_CHOICE, self.tokens - tokens_before)
        return not self._transcript.output.ended_by_text

    async def recover_images(self, prompt: TokenIds, digests: set[str]) -> TokenIds:
        return await self._recover(prompt, digests)


def _end_of(output: Output) -> int:
    """Return the position after the output's last token."""
    return output.start + len(output.tokens) // TOKEN_BYTES


def _deadline_exceeded(last_error: ApiError | None) -> ApiError:
    cause = f" It was waiting after this error: {last_error.message}" if last_error else ""
    message = "The response reached its deadline: ask for fewer tokens, or raise the setting `background_deadline_s`."
    return ApiError(504, message + cause, "timeout_error", code="deadline_exceeded")


def _encode(record: Record, transcript: Transcript, output: Output) -> _Result:
    """Encode a finished response. Its job keeps only the parts that are needed to stream it again."""
    job = BackgroundJob()
    job.CopyFrom(transcript.job)
    job.output.CopyFrom(output)
    job.request.sampling.grammar = ""
    if not transcript.format.reports_ids:
        job.prompt = b""

    # The first of three forms that is small enough is stored: the whole record, the record without its input, or the
    # record without its output too. A client can still stream that output, because streams are built from the job.
    tokens = job.request.output_start + _end_of(output)
    marked = record.response | {"segue": record.response.get("segue", {}) | {"not_stored": TOO_LARGE}}
    without_input = Record(marked, input=[], turn=None)
    without_output = Record(marked | {"output": []}, input=[], turn=None)
    for candidate in (record, without_input, without_output):
        body = encode_record(candidate, tokens)
        if body is not None:
            break
    return _Result(body or b"", job.SerializeToString())
