"""Run one answer on a router, and fail over to another router without breaking its token stream.

These are the units of work, from the largest to the smallest:

    answer       One output. A client that sets `n` asks for several answers to one prompt, which the API calls choices.
    slice        A part of an answer. There is only one, unless a thinking budget or a token limit ends it early.
    submission   The rest of a slice, sent to one router on a route of its own. After a failure, another follows.
    attempt      One worker's part of a submission. The router manages these, and the ingress only sees their tokens.

The code has a loop for each of the first three:

    generate                  for each slice of the answer
      _run_with_failover        for each submission of the slice
        _receive_deliveries       for each message of the submission

The answer's `Progress` keeps the tokens received so far, and includes them in each submission that it builds.

A submission that fails raises `ApiError`, which ends the answer, or one of these:

    _RouterLostError      Submit the rest again, preferably to another router.
    _RouterRefusedError   Ask the other routers, as `_Failover` describes.
    _RouterFullError      Fail with an overload error, or wait and submit again if the stream has begun.
    _ImagesLostError      Have the sink upload the images again or replace them with text notes, and submit again.

A router sends a `Delivery` with the first tokens of each attempt, and another at the end. The request's task handles
these. The token runs in between are the hot path. They reach the caller's `TokenSink` in one of two tasks:

- Normally the tunnel's reader calls `_Answer.take_run`, while the request's task sleeps in `route.receive`.
- If the sink is blocked or the request's task is busy, the run waits in the route's bounded buffer. The request's task
  receives it later.

Each submission has a trace span named `generate`, which links to the span of the submission before it.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Protocol

import grpc
from google.protobuf.message import DecodeError
from opentelemetry.trace import Span

from segue.backoff import Backoff
from segue.contracts.v1.common_pb2 import GenerationRequest, PromptLogprobs, TokenLogprobs
from segue.contracts.v1.router_pb2 import AttachMessage, Delivery, ErrorDelivery, TokensDelivery
from segue.counters import counter
from segue.protocol.common import CRASH_RESET_TOKENS
from segue.service import telemetry
from segue.service.logs import get_logger
from segue.token_ids import TokenIds
from segue.tunnel import (
    ChannelFullError,
    CloseReason,
    PayloadTooLargeError,
    Route,
    RouteClosedError,
    TooManyRoutesError,
    Tunnel,
    TunnelClosedError,
)
from segue_ingress import errors
from segue_ingress.upstream.progress import DeliveryGapError, Progress
from segue_ingress.upstream.router_tunnels import NoRouterError, RouterTunnels

# The router enforces the deadline too. The ingress waits this much longer, so that the router's more specific error
# arrives first.
_DEADLINE_SLACK_S = 0.5
# A request fails after it has lost more routers than this, because it may be crashing them. The count restarts if one
# submission delivers `CRASH_RESET_TOKENS`, so that a long answer survives many ordinary router restarts.
_MAX_ROUTER_LOSSES = 5
# Each `</think>` that a thinking budget inserts costs a submission, so an answer is stopped after this many.
_MAX_FORCED_REASONING_ENDS = 8
_FULL_RETRY_RANGE_S = (0.05, 0.45)
_REFUSED_BACKOFF = Backoff(initial_s=1.0, max_s=4.0)  # Each round sends the whole prompt to every router again.
_STATUS_CODES = {code.value[0]: code for code in grpc.StatusCode}  # By number. A code's value is (number, name).

log = get_logger(__name__)


class TokenSink(Protocol):
    """Receives the tokens of one request in order, each exactly once."""

    @property
    def blocked(self) -> bool:
        """Whether further tokens must wait for `drain`."""

    async def drain(self) -> None:
        """Wait until the sink is not blocked. Returning while it is blocked would lose the next token run."""

    def slice(self, max_tokens: int) -> AbstractAsyncContextManager[None]:
        """Return the context in which a slice runs. Entering may wait for the tenant's token limit.

        The slice's deadline starts after that wait.
        """

    def allowed_tokens(self) -> int:
        """Return how many more tokens the tenant's limit allows now. 0 ends the slice, but never at its start."""

    async def start(self, prompt_logprobs: PromptLogprobs) -> None:
        """Prepare for the first tokens. The prompt's log probabilities are empty unless they were requested."""

    def add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> bool:
        """Take new tokens without waiting. Returning False stops the generation."""

    async def recover_images(self, prompt: TokenIds, digests: set[str]) -> TokenIds:
        """Recover from images that a worker could not read from the bucket, and return the prompt to submit.

        Raises:
            ApiError: If the request cannot go on.
        """


class Thinking(Protocol):
    """A thinking budget (`inference/thinking.py`), as it stands after the tokens that the sink has received."""

    @property
    def tokens_left(self) -> int:
        """The tokens after which the reasoning will be over its budget, or 0 if that is unknown."""

    @property
    def closing(self) -> Sequence[int]:
        """The tokens that end the reasoning, such as `</think>`, if they must come next in place of the model's."""


@dataclass
class SharedPrompt:
    """Lets the choices of one prompt share its KV cache pages. Pass the same instance to `generate` for each.

    The first choice computes the prompt. The others wait for its first token, and then ask for the same worker.
    All choices prefer the same router. If the prompt crashes workers, that router can limit how many it reaches.

    Attributes:
        claimed: Whether the first choice has started.
        computed: Set when that choice has its first token, or has ended.
        worker: The worker that computed the prompt.
        tunnel: The tunnel of the latest submission of any choice.
        logprobs: The prompt's log probabilities, which only the first choice requests.
    """

    claimed: bool = False
    computed: asyncio.Event = field(default_factory=asyncio.Event)
    worker: str = ""
    tunnel: Tunnel | None = None
    logprobs: PromptLogprobs | None = None


@dataclass
class RouterClientCounters:
    """Exported as `segue_ingress_upstream_*`."""

    resubmissions: int = counter("Requests resubmitted after the loss of a router")
    slow_clients: int = counter("Streams dropped because the client read too slowly")


class _RouterLostError(Exception):
    """The route ended before the request did, or the router violated the protocol."""


class _RouterFullError(Exception):
    """The router or its tunnel has no capacity for another request."""


class _RouterRefusedError(Exception):
    """This router cannot serve the request, but another one may."""


class _ImagesLostError(Exception):
    """A worker needs images that the bucket has lost. The arguments are their digests."""


class _SliceEndedError(Exception):
    """The ingress has ended the slice or the whole answer, so the submission is cancelled. This is not a failure.

    `_receive_deliveries` catches it in the request's task. If it is raised in the tunnel's reader, the route catches it
    there, and raises it again from the `receive` in which the request's task is waiting.
    """


@dataclass
class _Answer:
    """One call of `RouterClient.generate`. It passes the tokens of all its submissions to the sink.

    Attributes:
        forced_reasoning_ends: How often a thinking budget has inserted its `closing` tokens.
        router_losses: The routers lost since one of them last delivered `CRASH_RESET_TOKENS` tokens.
        recovered_images: The digests of the images that have been recovered once.
        timeout: The current slice's deadline for its next token.
        renewed_at: When that deadline was last moved, by `time.monotonic`.
        span_links: The links of the next submission's trace span: none at first, and then the previous one's span.
    """

    progress: Progress
    sink: TokenSink
    shared: SharedPrompt
    thinking: Thinking | None
    forced_reasoning_ends: int = 0
    router_losses: int = 0
    recovered_images: set[str] = field(default_factory=set)
    timeout: asyncio.Timeout = field(init=False)
    renewed_at: float = 0.0
    span_links: tuple[Span, ...] = ()

    async def take_delivery(self, delivery: TokensDelivery) -> None:
        """Pass on the first tokens of an attempt. The answer's very first tokens also start the sink."""
        progress = self.progress
        shared = self.shared
        tokens, logprobs = progress.add(delivery)

        is_first_output = bool(tokens) and len(tokens) == len(progress.delivered)
        if is_first_output:
            if not shared.computed.is_set():  # The prompt's other choices can start now.
                shared.worker = progress.attempts[-1].worker if progress.attempts else ""
                shared.logprobs = delivery.prompt_logprobs
                shared.computed.set()
            await self.sink.start(shared.logprobs or delivery.prompt_logprobs)
        self.pass_on(tokens, logprobs)

    def take_run(self, payload: bytes) -> bool:
        """Pass the payload's tokens on if it is a token run and the sink is not blocked. Return whether it did.

        This runs in the tunnel's reader, so it must not block. An exception then comes out of `route.receive`.
        """
        run = AttachMessage.FromString(payload).run
        if not run.tokens or self.sink.blocked:
            return False
        self.pass_on(*self.progress.add(run))
        return True

    def apply_thinking_budget(self) -> None:
        """Before a slice, close reasoning that is over its budget, and end the slice where the budget will run out."""
        progress = self.progress
        if self.thinking is None or progress.finished:
            return

        # Nothing is inserted before the first submission, even with a budget of 0. The sink is started, and the model
        # variant is chosen, only by a router's first delivery.
        has_begun = bool(progress.delivered) or progress.submitted
        if has_begun and self.thinking.closing:
            self.forced_reasoning_ends += 1
            tokens = progress.insert(self.thinking.closing)
            wants_more = self.sink.add(tokens, _inserted_logprobs(tokens, progress.request.sampling.logprobs))
            progress.stopped = not wants_more or self.forced_reasoning_ends >= _MAX_FORCED_REASONING_ENDS

        tokens_left = self.thinking.tokens_left
        if tokens_left:
            progress.limit_slice(tokens_left)

    def record_router_loss(self, reason: str, *, new_tokens: int) -> None:
        """Log and count the loss of a router whose submission had delivered `new_tokens`."""
        progress = self.progress
        log.warning(
            "request lost its router",
            request_id=progress.request.request_id,
            delivered=len(progress.delivered),
            reason=reason,
        )
        progress.router_lost()  # This counts the failover, and marks a stream that has begun as interrupted.
        if new_tokens >= CRASH_RESET_TOKENS:
            self.router_losses = 0  # The request ran well, so it is unlikely to have crashed the earlier routers.
        self.router_losses += 1

    async def recover_images(self, digests: set[str]) -> None:
        """Have the sink replace lost images. Raises `ApiError` (503) if they have all been replaced before."""
        if digests <= self.recovered_images:
            raise errors.unavailable("Workers cannot read the images that were just stored; retry.") from None
        self.recovered_images |= digests
        prompt = await self.sink.recover_images(self.progress.prompt, digests)
        self.progress.replace_prompt(prompt)

    def renew_deadline(self) -> None:
        """Give the next token the request's whole deadline.

        Moving a timer is too slow to do for every token. It is moved at most once in half of `_DEADLINE_SLACK_S`, and
        the slack that is added to the deadline makes up for that.
        """
        now = time.monotonic()
        if now - self.renewed_at >= _DEADLINE_SLACK_S / 2 and not self.timeout.expired():
            timeout_s = self.progress.request.deadline_ms / 1_000 + _DEADLINE_SLACK_S
            self.timeout.reschedule(asyncio.get_running_loop().time() + timeout_s)
            self.renewed_at = now

    def pass_on(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> None:
        """Give the sink new tokens, and end the slice where the tenant's limit or a thinking budget runs out.

        `progress` has recorded all of `tokens` already, so any that are beyond such a limit are taken back from it.

        Raises:
            _SliceEndedError: If the slice or the whole answer ends here.
        """
        while tokens:
            allowed = self.sink.allowed_tokens()
            if self.thinking is not None:
                # Any token can exhaust the budget, for example by reopening the reasoning, so they go one at a time.
                allowed = 0 if self.thinking.closing else min(allowed, 1)
            if not allowed:
                self.progress.take_back(len(tokens))
                raise _SliceEndedError

            self.renew_deadline()
            if not self.sink.add(tokens[:allowed], logprobs[:allowed]):
                self.progress.stopped = True
                raise _SliceEndedError
            tokens = tokens[allowed:]
            logprobs = logprobs[allowed:]


@dataclass
class _Failover:
    """The routers that one slice has tried.

    A router that reaches no ready worker of the model normally queues the request until one is ready. If the submission
    has the flag `has_alternative`, the router refuses instead. The routers are asked in rounds, each router once:

    1. The first round has that flag, to find a router that has a worker. A sole router is asked without it.
    2. If all refuse, the second round is without the flag, so that one of them queues the request.
    3. If all refuse even so, the first round is repeated after growing delays, until they add up to `router_wait_s`.
       A delay ends early if a router connects or disconnects.

    Step 3 is for routers that are shutting down, lack the catalog or are older than the ingress. In a rollout, DNS may
    not list their successors yet. Overload, an unknown model and the end of a hold are errors, and are not retried.

    Attributes:
        last_tunnel: The tunnel of the slice's latest submission.
        refused: The tunnels whose routers have refused in this round.
        second_round: Whether this is the second round.
        lost_router: Whether the slice has lost a router.
        delays: The number of delays in step 3 so far.
        backoff_s: Their sum.
    """

    last_tunnel: Tunnel | None = None
    refused: set[Tunnel] = field(default_factory=set)
    second_round: bool = False
    lost_router: bool = False
    delays: int = 0
    backoff_s: float = 0.0

    @contextmanager
    def resetting_after_progress(self, progress: Progress) -> Iterator[None]:
        """Begin with step 1 at the next failover if a router delivers tokens within the block, however that ends."""
        delivered_before = len(progress.delivered)
        try:
            yield
        finally:
            if len(progress.delivered) > delivered_before:
                self.refused = set()
                self.second_round = False
                self.delays = 0
                self.backoff_s = 0.0


@dataclass
class RouterClient:
    """Submit generation requests to the connected routers.

    Attributes:
        tunnels: The connections to the routers.
        router_wait_s: Maximum wait while no router is connected, or while every router refuses the request.
    """

    tunnels: RouterTunnels
    router_wait_s: float
    counters: RouterClientCounters = field(default_factory=RouterClientCounters)

    async def generate(
        self, progress: Progress, sink: TokenSink, shared: SharedPrompt, thinking: Thinking | None = None
    ) -> None:
        """Generate the tokens that `progress` still lacks, and pass them to `sink`.

        The request's deadline applies to each token, so a long answer that keeps advancing does not time out. An
        output ends early if it outgrows every worker's KV cache. Cancelling this coroutine cancels the request at the
        router and its worker.

        Raises:
            ApiError: If the request is rejected, fails, misses its deadline or loses too many routers.
        """
        if shared.claimed:
            await shared.computed.wait()  # The first choice's deadline bounds this wait.
            progress.request.preferred_worker = shared.worker
            if shared.logprobs is not None:  # The first choice has fetched them, so this one need not ask.
                progress.request.sampling.prompt_logprobs = 0
        shared.claimed = True

        answer = _Answer(progress, sink, shared, thinking)
        try:
            answer.apply_thinking_budget()
            while not progress.finished:
                async with sink.slice(progress.slice_remaining):
                    await self._run_slice(answer)
                progress.next_slice()
                answer.apply_thinking_budget()
        finally:
            shared.computed.set()  # The other choices must not wait for a choice that has failed.

    async def _run_slice(self, answer: _Answer) -> None:
        timeout_s = answer.progress.request.deadline_ms / 1_000
        try:
            async with asyncio.timeout(timeout_s + _DEADLINE_SLACK_S) as timeout:
                answer.timeout = timeout  # `renew_deadline` postpones it as tokens arrive.
                answer.renewed_at = time.monotonic()
                await self._run_with_failover(answer)
        except TimeoutError:
            if timeout.expired():
                raise errors.deadline_exceeded(timeout_s) from None
            raise

    async def _run_with_failover(self, answer: _Answer) -> None:
        """Submit the slice until a router has finished it."""
        progress = answer.progress
        failover = _Failover()
        while not progress.slice_finished:
            tunnel = await self._pick_router(answer, failover)
            if failover.lost_router:
                self.counters.resubmissions += 1
            has_alternative = not failover.second_round and self.tunnels.has_other({tunnel})
            delivered_before = len(progress.delivered)

            try:
                with failover.resetting_after_progress(progress):
                    await self._submit(tunnel, answer, has_alternative=has_alternative)
            except (_RouterLostError, TunnelClosedError) as error:
                answer.record_router_loss(str(error), new_tokens=len(progress.delivered) - delivered_before)
                failover.lost_router = True
            except _RouterRefusedError as error:
                log.debug("router refused a request", router=tunnel.peer, reason=str(error))
                progress.router_refused()  # The next router numbers the slice's attempts from the start again.
                failover.refused.add(tunnel)
                if not self.tunnels.has_other(failover.refused):
                    await self._start_next_round(failover, str(error), had_alternative=has_alternative)
            except _ImagesLostError as error:
                await answer.recover_images(set(error.args))
            except _RouterFullError as error:
                if not progress.delivered:
                    progress.shed = True
                    raise errors.overloaded(str(error), retry_after_s=1.0) from None
                # All streams of a lost router reach the others at once. They retry, with jitter, until their deadline.
                await asyncio.sleep(random.uniform(*_FULL_RETRY_RANGE_S))  # noqa: S311

    async def _pick_router(self, answer: _Answer, failover: _Failover) -> Tunnel:
        """Return the tunnel for the next submission, or raise `ApiError` (503)."""
        losses = answer.router_losses
        if losses > _MAX_ROUTER_LOSSES:
            raise errors.unavailable(f"The request lost its router {losses} times; it may be tried again.")
        try:
            tunnel = await self.tunnels.pick(
                self.router_wait_s, avoid=failover.last_tunnel, refused=failover.refused, prefer=answer.shared.tunnel
            )
        except NoRouterError as error:
            raise errors.unavailable(f"No router is connected: {error}.") from None
        failover.last_tunnel = tunnel
        answer.shared.tunnel = tunnel
        return tunnel

    async def _start_next_round(self, failover: _Failover, reason: str, *, had_alternative: bool) -> None:
        """After every router has refused, go on to the second round, start over after a delay, or raise `ApiError`."""
        failover.refused = set()
        if had_alternative:
            failover.second_round = True
            return

        # The routers have refused although they were free to queue the request. Any further round is a first round.
        failover.second_round = False

        remaining_s = self.router_wait_s - failover.backoff_s
        if remaining_s <= 0:
            raise errors.unavailable(f"No router can serve the request: {reason}.") from None
        failover.delays += 1
        delay_s = min(_REFUSED_BACKOFF.delay_s(failover.delays, random.random()), remaining_s)  # noqa: S311
        failover.backoff_s += await self._wait_for_router_change(delay_s)

    async def _wait_for_router_change(self, timeout_s: float) -> float:
        """Wait until a router connects or disconnects, for at most `timeout_s`, and return the seconds waited."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            async with asyncio.timeout(timeout_s):
                await self.tunnels.wait_for_change()
        except TimeoutError:
            return timeout_s
        return loop.time() - started_at

    async def _submit(self, tunnel: Tunnel, answer: _Answer, *, has_alternative: bool) -> None:
        """Submit the rest of the slice to one router, and receive its tokens."""
        progress = answer.progress
        attributes: telemetry.Attributes = {
            "segue.request_id": progress.request.request_id,
            "segue.resumed_at": len(progress.delivered),
        }
        with telemetry.span("generate", attributes, links=answer.span_links) as span:
            answer.span_links = (span,)
            route = await self._open_route(tunnel, progress, has_alternative=has_alternative)
            progress.submitted = True
            await self._receive_deliveries(route, answer)

    async def _open_route(self, tunnel: Tunnel, progress: Progress, *, has_alternative: bool) -> Route:
        """Send the submission, waiting briefly for space in the send queue, which a burst of prompts can fill."""
        loop = asyncio.get_running_loop()
        message = progress.submission()
        message.submit.has_alternative = has_alternative
        trace = message.submit.request.trace
        trace.traceparent, trace.tracestate = telemetry.inject()
        payload = message.SerializeToString()
        del message, trace  # They hold a larger copy of the prompt, and all streams of a lost router may wait here.

        give_up_at = loop.time() + self.router_wait_s
        while True:
            try:
                return await tunnel.open(payload)
            except PayloadTooLargeError as error:
                raise errors.bad_request(f"The prompt is too large: {error}.", code="context_length_exceeded") from None
            except (ChannelFullError, TooManyRoutesError) as error:
                if isinstance(error, TooManyRoutesError) or loop.time() >= give_up_at:
                    raise _RouterFullError(f"The router's tunnel is full: {error}.") from None
            await asyncio.sleep(random.uniform(*_FULL_RETRY_RANGE_S))  # noqa: S311

    async def _receive_deliveries(self, route: Route, answer: _Answer) -> None:
        """Read the route until the router or the sink ends the submission, then close the route."""
        progress = answer.progress
        delivered_before = len(progress.delivered)
        try:
            while True:
                # The tunnel's reader offers each message to `take_run`. Only those that it declines arrive here.
                payload = await route.receive(intercept=answer.take_run)
                await answer.sink.drain()
                message = AttachMessage.FromString(payload)
                delivery = message.delivery
                if message.run.tokens:  # The run had to wait in the route's buffer.
                    answer.pass_on(*progress.add(message.run))
                elif delivery.HasField("tokens"):
                    await answer.take_delivery(delivery.tokens)
                elif delivery.WhichOneof("event"):  # Unknown message types from a newer router are ignored.
                    route.close(CloseReason.DONE)
                    _record_end_or_raise(progress, delivery)
                    return
        except _SliceEndedError as stop:
            stop.__traceback__ = None  # A reference cycle through the traceback would keep the prompt in memory.
        except RouteClosedError as error:
            raise self._classify_close(error, received_tokens=len(progress.delivered) > delivered_before) from None
        except (DecodeError, DeliveryGapError) as error:
            raise _RouterLostError(str(error)) from None
        finally:
            if route.closed is None:
                cancel = AttachMessage(cancel={"request_id": progress.request.request_id})
                with suppress(RouteClosedError, ChannelFullError):  # The close alone cancels the request too.
                    route.try_send(cancel.SerializeToString())
                route.close(CloseReason.CANCELLED)

    def _classify_close(self, error: RouteClosedError, *, received_tokens: bool) -> Exception:
        """Return the exception to raise for a route that closed before the submission's last delivery."""
        if error.closed.reason is not CloseReason.RESOURCE_EXHAUSTED:
            return _RouterLostError(str(error))
        if not received_tokens and error.closed.by_peer:
            return _RouterFullError("The router has no capacity for another request.")
        # The route's buffer overflowed because the HTTP client did not keep up.
        self.counters.slow_clients += 1
        return errors.slow_client()


def _inserted_logprobs(tokens: Sequence[int], entries_per_token: int) -> list[TokenLogprobs]:
    """Return the log probabilities of inserted tokens, which are all 0.

    Args:
        entries_per_token: 0 if the client asked for none. Otherwise 1 for the token, plus the number of alternatives.
    """
    if entries_per_token == 0:
        return []
    if entries_per_token == 1:  # The client asked for no alternatives.
        return [TokenLogprobs() for _ in tokens]
    return [TokenLogprobs(top_ids=[token], top_logprobs=[0]) for token in tokens]


def _record_end_or_raise(progress: Progress, delivery: Delivery) -> None:
    """Record a submission's last delivery, and raise if it is a failure."""
    error = delivery.error
    if delivery.HasField("completed"):
        progress.update_usage(delivery.completed.usage)
        # A router completes a slice that still lacks tokens if the answer has outgrown every worker's KV cache.
        # The whole answer must then stop, or else the rest of the slice would be submitted again.
        completed_early = not progress.slice_finished
        progress.stopped = completed_early
    elif delivery.HasField("cancelled"):
        raise errors.cancelled_by_operator()
    elif error.refused:
        raise _RouterRefusedError(error.message)
    elif error.lost_images:
        raise _ImagesLostError(*error.lost_images)
    else:
        progress.shed = _is_shed(error)
        raise _to_api_error(error, progress.request)


def _is_shed(error: ErrorDelivery) -> bool:
    """Return whether a request failed for lack of workers, rather than on a worker."""
    code = _STATUS_CODES.get(error.code)
    if code is grpc.StatusCode.UNAVAILABLE:
        reached_a_worker = error.served.attempts > 0 or error.usage.generated_tokens > 0
        return not reached_a_worker
    return code is grpc.StatusCode.RESOURCE_EXHAUSTED


def _to_api_error(error: ErrorDelivery, request: GenerationRequest) -> errors.ApiError:
    """Map a router's gRPC status code to an HTTP error."""
    retry_after_s = error.retry_after_ms / 1_000 or 1.0
    match _STATUS_CODES.get(error.code):
        case grpc.StatusCode.INVALID_ARGUMENT:
            return errors.bad_request(error.message)
        case grpc.StatusCode.FAILED_PRECONDITION:
            # The prompt is quarantined. It may not have caused the crashes, and clients would never retry a 400.
            return errors.unavailable(error.message, retry_after_s, code="prompt_quarantined")
        case grpc.StatusCode.OUT_OF_RANGE:
            return errors.bad_request(error.message, code="context_length_exceeded")
        case grpc.StatusCode.NOT_FOUND:
            return errors.model_not_found(request.model, "is not served now")
        case grpc.StatusCode.RESOURCE_EXHAUSTED:
            return errors.overloaded(error.message, retry_after_s)
        case grpc.StatusCode.UNAVAILABLE:
            return errors.unavailable(error.message, retry_after_s)
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return errors.ApiError(504, error.message, "timeout_error", code="deadline_exceeded")
        case _:
            return errors.internal_error(request.request_id, error.message)
