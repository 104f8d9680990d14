"""Generate the tokens that a background response still lacks, retrying for as long as its deadline allows.

There is no client that could retry, so the producer repeats the call to the router after a temporary error. Each call
continues after the tokens so far, and has its own `Progress`. No call is made while the model has no worker. The
producer stores nothing itself: the run takes the tokens from `stored_form`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace

from segue.contracts.v1.background_pb2 import Ending, Output
from segue.contracts.v1.common_pb2 import GenerationRequest, PromptLogprobs, TokenLogprobs
from segue.request_ids import new_submission_id
from segue.service.logs import get_logger
from segue.token_ids import TokenIds
from segue_ingress.errors import ApiError, internal_error, unavailable
from segue_ingress.http.request_log import RequestRecord
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.serving_details import serving_details
from segue_ingress.responses.background.timing import retry_delay_s, unix_ms
from segue_ingress.responses.background.transcript import Transcript, make_ending
from segue_ingress.tenants import Tenant
from segue_ingress.tenants.quota import RequestGrants
from segue_ingress.upstream.progress import Progress
from segue_ingress.upstream.router_client import SharedPrompt

RecoverImages = Callable[[TokenIds, set[str]], Awaitable[TokenIds]]
"""Takes a prompt and the digests of the images that a worker has found lost, and returns the repaired prompt."""

# These errors are not retried. Each retry of a quarantined prompt would crash workers again.
_FINAL_CODES = ("cancelled", "prompt_quarantined")
# A model can be unlisted or without workers for a while, such as after a restart of the cluster.
_TEMPORARY_STATUSES = (404, 429, 503, 504)
_ONLY_CHOICE = 0  # A response has one choice, and this is its index.
_MAX_ROUTER_LOSSES = 16  # Without a new token. A request that crashes routers must not do so until its deadline.
_WORKER_POLL_S = 0.5

log = get_logger(__name__)


class TokenProducer:
    """Generates the tokens that follow the stored ones, and feeds them to a transcript.

    It calls `RouterClient.generate`, which calls back the methods of `TokenSink` at the end of this class.

    Args:
        api: The ingress's components.
        transcript: Has been fed the stored tokens, and receives the new ones.
        stored: The stored output, which names the model variant that must continue it.
        recover: Replaces the images that a worker has found lost.
        acquired_at: When this ingress got the response, by `time.monotonic`.
    """

    blocked = False  # A `TokenSink` is blocked by a slow client, and this one has no client.

    def __init__(
        self,
        api: ApiContext,
        tenant: Tenant,
        transcript: Transcript,
        stored: Output,
        recover: RecoverImages,
        acquired_at: float,
    ) -> None:
        self._api = api
        self._acquired_at = acquired_at
        self._tenant = tenant
        self._transcript = transcript
        self._recover = recover
        self._id = stored.id
        self._cached_tokens = stored.cached_tokens
        # This throttles the output to the tenant's tokens per minute.
        self._grants = RequestGrants(api.tenants.quota(tenant), background=True)
        self._progress = self._new_progress(stored.fingerprint, stored.weights_hash)
        self._cancelled = False
        self._timeout: asyncio.Timeout | None = None
        self._last_error: ApiError | None = None  # The error that is being retried, to report at the deadline.
        self._started_at = time.monotonic()
        self._ttft_s = 0.0
        self._paused_since: float | None = None  # The start of the current pause, if there is one.

        # The job does not record when it was accepted, but that follows from its deadline.
        age_s = api.settings.background_deadline_s - (transcript.job.deadline_ms - unix_ms()) / 1_000
        self._log_record = RequestRecord(
            request_id=transcript.job.request.request_id,
            tenant=replace(tenant, key_id=transcript.format.key_id),
            response_id=stored.id,
            model=transcript.job.request.model,
            received_at=self._started_at - max(0.0, age_s),
        )

    @property
    def token_count(self) -> int:
        """The length of the output so far, including the tokens of earlier holders."""
        return len(self._transcript.output.ids)

    def stored_form(self, start: int, max_tokens: int) -> Output:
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
        prompt_length = self._transcript.job.request.output_start
        return replace(
            self._log_record,
            prompt_tokens=prompt_length if self.token_count else 0,
            cached_tokens=self._cached_tokens,
            output_tokens=self.token_count,
            longest_pause_s=self._longest_pause_s(),
            workers=self._log_record.workers + self._workers_of_current_call(),
        )

    def _longest_pause_s(self) -> float:
        """Return the longest pause, including the current wait for a token."""
        current_s = 0.0 if self._paused_since is None else time.monotonic() - self._paused_since
        return max(self._log_record.longest_pause_s, current_s)

    def _workers_of_current_call(self) -> list[str]:
        return [attempt.worker for attempt in self._progress.attempts]

    def cancel(self) -> None:
        """Make `run` return a cancelled ending. If it is generating, expiring its timeout interrupts it."""
        self._cancelled = True
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0)

    async def run(self, router_losses: MutableMapping[str, int]) -> Ending:
        """Generate until the output ends, fails, is cancelled or reaches its deadline.

        Args:
            router_losses: By response id, the routers that were lost since its last token. This method updates it.
        """
        job = self._transcript.job
        error = None
        cancelled = False
        remaining_s = (job.deadline_ms - unix_ms()) / 1_000
        try:
            async with asyncio.timeout(remaining_s) as self._timeout:
                await self._call_until_finished(router_losses)
        except TimeoutError:  # `cancel` expires the same timeout.
            cancelled = self._cancelled
            error = None if self._cancelled else _deadline_exceeded(self._last_error)
        except ApiError as failure:
            error = failure
        except Exception as failure:
            log.error("background response failed", response_id=self._id, exc_info=failure)
            error = internal_error(job.request.request_id)
        finally:
            self._timeout = None

        if error is not None or cancelled:
            self._log_record.longest_pause_s = self._longest_pause_s()
        self._paused_since = None
        if error is not None:
            self._log_record.set_error(error)
        elif cancelled:
            self._log_record.set_closed_by_client("cancelled")
        total_s = time.monotonic() - self._started_at
        details = serving_details(self._progress, self._transcript.format.spliced_tokens, self._ttft_s, total_s)
        details["request_id"] = job.request.request_id  # The client knows no id of a single call.
        return make_ending(unix_ms(), details, cancelled=cancelled, error=error)

    async def _call_until_finished(self, router_losses: MutableMapping[str, int]) -> None:
        """Submit the request until its output ends, retrying the errors that a foreground client would retry."""
        output = self._transcript.output
        failures = 0
        while not (output.ended_by_text or self._progress.finished):
            if self._cancelled or unix_ms() >= self._transcript.job.deadline_ms:
                # The timeout in `run` takes effect only at an `await`, when a router may have the request already.
                raise TimeoutError
            tokens_before = self.token_count
            shared_prompt = SharedPrompt()  # It coordinates a prompt's choices, and a response has only one.
            try:
                await self._wait_for_worker()
                await self._api.router_client.generate(self._progress, self, shared_prompt, output.thinking)
            except ApiError as error:
                if error.status not in _TEMPORARY_STATUSES or error.code in _FINAL_CODES:
                    raise

                # `failures` sets the backoff, and `losses` counts lost routers. A new token restarts both counts.
                if self.token_count > tokens_before:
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
                self._log_record.workers += self._workers_of_current_call()
                self._progress = self._new_progress(self._progress.fingerprint, self._progress.weights_hash)
                backoff_s = retry_delay_s(failures)
                await asyncio.sleep(max(error.retry_after_s or 0, backoff_s))

    async def _wait_for_worker(self) -> None:
        """Wait until the catalog lists a worker of the model. A router would fail the call every minute meanwhile.

        Raises:
            ApiError: 404 or 503 if the model is not listed.
        """
        model = self._transcript.job.request.model
        while not (await self._api.directory.find_listed(model)).has_workers:
            self._last_error = unavailable(f"The model `{model}` has no worker.")
            await asyncio.sleep(_WORKER_POLL_S)

    def _new_progress(self, fingerprint: str, weights_hash: str) -> Progress:
        """Prepare a call that continues after the transcript's tokens. The arguments name their variant."""
        job = self._transcript.job
        tenant = self._tenant
        request = GenerationRequest()
        request.CopyFrom(job.request)
        # Routers and workers refuse an id that they may still be running for the previous call or the previous holder.
        request.request_id = new_submission_id(job.request.request_id)
        request.tenant = tenant.id
        request.tenant_salt = tenant.salt
        progress = Progress(request, TokenIds.from_bytes(job.prompt))
        # A worker uses a request's age to tell whether it is from before its tenant's last purge. The age may count
        # from when this ingress got the response, because an earlier purge would have stopped the response.
        progress.received_at = self._acquired_at
        progress.take_over(self._transcript.output.ids, fingerprint, weights_hash)
        return progress

    # The methods of `router_client.TokenSink`. Each slice runs inside `slice`, `start` precedes the answer's first
    # token, and `add` takes each batch of tokens and returns False to end the answer.

    async def drain(self) -> None:
        pass

    @asynccontextmanager
    async def slice(self, max_tokens: int) -> AsyncIterator[None]:
        timeout_s = self._api.settings.request_deadline_s
        whole = self._progress.request.non_preemptible
        was_paused = self._paused_since is not None
        self._log_record.longest_pause_s = self._longest_pause_s()
        self._paused_since = None  # A wait for the tenant's own token limit is no pause.
        async with self._grants.generating(_ONLY_CHOICE, max_tokens, timeout_s, whole=whole):
            if was_paused:
                self._paused_since = time.monotonic()
            yield

    def allowed_tokens(self) -> int:
        return self._grants.allowed_tokens(_ONLY_CHOICE)

    async def start(self, prompt_logprobs: PromptLogprobs) -> None:
        self._cached_tokens = self._progress.cached_tokens

    def add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> bool:
        tokens_before = self.token_count
        self._last_error = None
        if not self._ttft_s:  # These are the first tokens on this holder.
            self._ttft_s = time.monotonic() - self._started_at
        if not tokens_before:
            self._log_record.first_token_at = time.monotonic()
        self._log_record.longest_pause_s = self._longest_pause_s()
        self._paused_since = time.monotonic()
        self._transcript.feed(tokens)
        self._grants.charge(_ONLY_CHOICE, self.token_count - tokens_before)
        return not self._transcript.output.ended_by_text

    async def recover_images(self, prompt: TokenIds, digests: set[str]) -> TokenIds:
        return await self._recover(prompt, digests)


def _deadline_exceeded(last_error: ApiError | None) -> ApiError:
    cause = f" It was waiting after this error: {last_error.message}" if last_error else ""
    message = "The response reached its deadline: ask for fewer tokens, or raise the setting `background_deadline_s`."
    return ApiError(504, message + cause, "timeout_error", code="deadline_exceeded")
