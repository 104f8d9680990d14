"""The entry point of inference: `prepare` checks and tokenizes a request, and `Generation.run` generates its output."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from segue.contracts.v1.common_pb2 import GenerationRequest, TokenLogprobs, Usage
from segue.token_ids import TOKEN_BYTES
from segue_ingress.errors import ApiError
from segue_ingress.http.endpoint import Exchange
from segue_ingress.http.responses import ResponseWriter
from segue_ingress.inference.choice_output import ChoiceOutput, decode_logprobs
from segue_ingress.inference.choice_slots import ChoiceSlots
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.events import Event, EventCallback, Finished, KeepAlive, Logprob, Started
from segue_ingress.inference.prompts import Prompt, tokenize_input
from segue_ingress.inference.request import InferenceRequest
from segue_ingress.inference.router_request import build_router_request
from segue_ingress.inference.serving_details import serving_details
from segue_ingress.inference.tracing import inference_span, record_response
from segue_ingress.limits import offload
from segue_ingress.metrics import RequestCounters
from segue_ingress.tenants import Tenant
from segue_ingress.tenants.quota import Allowance
from segue_ingress.text.chat_prompt import ChatPrompt, cache_turn
from segue_ingress.text.messages import TurnTokens
from segue_ingress.tools.detection import plan_output
from segue_ingress.tools.plan import OutputPlan
from segue_ingress.upstream.model_directory import ServedModel
from segue_ingress.upstream.progress import TokenBatch
from segue_ingress.upstream.router_client import GenerationResult, SharedPrompt

_BYTES_PER_CHOICE = 16 << 10  # its task, route and output state
_REQUEST_COPIES = 6  # A choice's router request is kept, submitted and queued, and it is larger than on the wire.
_BYTES_PER_LOGPROB = 512  # a `Logprob`, its JSON object and the encoded text

StartCallback = Callable[[int, Started], Awaitable[None]]


async def prepare(api: ApiContext, exchange: Exchange, tenant: Tenant, request: InferenceRequest) -> Generation:
    """Do everything that precedes the submission to a router.

    Raises:
        ApiError: 404 for an unknown model, 400 if the request does not suit it, 413 or 429 for lack of memory,
            429 if the tenant is over a limit.
        ClientDisconnectedError: If the client disconnects first.
    """
    return await exchange.run_while_connected(_prepare(api, exchange, tenant, request))


async def _prepare(api: ApiContext, exchange: Exchange, tenant: Tenant, request: InferenceRequest) -> Generation:
    model = await api.find_model(request.model)
    prompts = await tokenize_input(api, exchange.memory, tenant, model, request)
    api.tenants.quota(tenant).check_rates(sum(len(prompt.ids) for prompt in prompts), exchange.response.headers)
    plan = _plan_output(request, model, prompts[0].chat)
    grammar = await api.grammars.compile(plan, tenant.id, request.constraint_param)
    choices: list[_Choice] = []
    for prompt in prompts:
        if prompt.chat:
            _count_cache_lookup(api.metrics.counters, prompt.chat)
        shared = build_router_request(request, prompt.ids, grammar, model, tenant, api.settings)
        exchange.memory.add(request.n * _choice_bytes(request, shared))
        prefill = SharedPrompt()
        for choice_index in range(request.n):
            index = len(choices)
            request_id = f"{exchange.request_id}-{index}" if index else exchange.request_id
            routed = GenerationRequest(request_id=request_id, choice_index=choice_index)
            routed.MergeFrom(shared)
            output = ChoiceOutput(request, plan, model.tokenizer.token_bytes, shared.stop_token_ids)
            choices.append(_Choice(index, prompt, routed, output, prefill))
    return Generation(api, exchange, tenant, request, model, choices)


@dataclass
class _Choice:
    """One sequence to generate, as its own router request."""

    index: int
    prompt: Prompt
    request: GenerationRequest
    output: ChoiceOutput
    prefill: SharedPrompt
    finished: bool = False


class Generation:
    """A request that is ready to run once.

    Attributes:
        request: What was asked for.
        model: The model that serves it.
        prompts: The prompt of each choice.
        outputs: The output of each choice. During an event, it ends with the token that caused the event.
    """

    def __init__(
        self,
        api: ApiContext,
        exchange: Exchange,
        tenant: Tenant,
        request: InferenceRequest,
        model: ServedModel,
        choices: Sequence[_Choice],
    ) -> None:
        self.request = request
        self.model = model
        self.prompts = [choice.prompt for choice in choices]
        self.outputs = [choice.output for choice in choices]
        self._api = api
        self._exchange = exchange
        self._tenant = tenant
        self._choices = choices
        self._quota = api.tenants.quota(tenant)

    async def run(
        self,
        response_id: str,
        on_event: EventCallback = lambda _index, _event: None,
        *,
        stream: bool = False,
        on_start: StartCallback | None = None,
    ) -> list[Finished]:
        """Generate all choices and return them in order. The first failure cancels the others.

        Choices run concurrently as far as the tenant has free slots, and pause while it has no token allowance.

        Args:
            response_id: The id that the client receives, for the trace.
            on_event: Receives the output as it is generated.
            stream: Whether the client receives a stream. If so, the response is opened before the first event, and
                flushed after each batch of them, and `on_event` also receives `KeepAlive`.
            on_start: Awaited before `on_event` receives `Started`, for work that must leave the event loop.

        Raises:
            ApiError: 429 if the tenant is over a limit, or any status if the cluster rejects or fails a choice.
            ClientDisconnectedError: If the client disconnects first.
        """
        prompt_tokens = sum(len(choice.prompt.ids) for choice in self._choices if choice.request.choice_index == 0)
        with (
            self._quota.admit(prompt_tokens, self._exchange.response.headers) as allowance,
            inference_span(self.request, self.model.name, response_id, stream=stream) as span,
        ):
            client = _Client(self._exchange.response, stream, on_event, on_start)
            finished = await self._exchange.run_while_connected(self._run_choices(client, allowance))
            record_response(span, finished, self.request.n, stream=stream)
            return finished

    async def _run_choices(self, client: _Client, allowance: Allowance) -> list[Finished]:
        slots = ChoiceSlots(self._tenant.id, self._quota, self._api.choice_slots)
        tasks = []
        try:
            async with asyncio.TaskGroup() as group:
                keep_alive = group.create_task(self._keep_alive(client)) if client.stream else None
                # Choices start in order, so the one that computes a shared prompt never waits for its followers' slots.
                for choice in self._choices:
                    await slots.acquire()
                    tasks.append(group.create_task(self._run_choice(choice, client, allowance)))
                    tasks[-1].add_done_callback(lambda _: slots.release())
                await asyncio.wait(tasks)
                if keep_alive:
                    keep_alive.cancel()
        except BaseExceptionGroup as failures:
            api_errors = (error for error in failures.exceptions if isinstance(error, ApiError))
            raise next(api_errors, failures.exceptions[0]) from None
        return [task.result() for task in tasks]

    async def _keep_alive(self, client: _Client) -> None:
        """Send `KeepAlive` after each silent interval. Writes only record their time, so no token touches a timer."""
        interval_s = wait_s = self._api.settings.stream_keep_alive_s
        while True:
            await asyncio.sleep(wait_s)
            wait_s = client.response.flushed_at + interval_s - time.monotonic()
            if wait_s <= 0:
                wait_s = interval_s
                await client.response.open_stream()
                if choice := next((choice for choice in self._choices if not choice.finished), None):
                    await client.emit(choice.index, [KeepAlive()])

    async def _run_choice(self, choice: _Choice, client: _Client, allowance: Allowance) -> Finished:
        sink = _ChoiceSink(self._api, self._exchange, self.model, choice, client, allowance)
        result = await self._api.router_client.generate(
            choice.request,
            choice.prompt.ids,
            sink,
            choice.prefill,
            gate=sink.within_allowance,
            max_slice_tokens=self._quota.max_slice_tokens,
            admitted=choice.index > 0,
        )
        if rest := choice.output.finish():
            await client.emit(choice.index, rest)
        finished = await self._finish(choice, sink, result)
        counters = self._api.metrics.counters
        counters.prompt_tokens += finished.prompt_tokens
        counters.generation_tokens += finished.completion_tokens
        restored = {tier: part["tokens"] for tier, part in finished.details["restored_by_tier"].items()}
        self._api.metrics.count_cache_hits(finished.cached_tokens, restored)
        choice.finished = True
        await client.emit(choice.index, [finished])
        return finished

    async def _finish(self, choice: _Choice, sink: _ChoiceSink, result: GenerationResult) -> Finished:
        prompt, output = choice.prompt, choice.output
        started = sink.started or Started(len(prompt.ids), _cached_tokens(result.usage, len(prompt.ids)))
        details = serving_details(
            choice.request.request_id,
            prompt,
            result,
            ttft_s=max(0.0, sink.first_token_at - sink.submitted_at),
            total_s=time.monotonic() - sink.submitted_at,
        )
        if self._exchange.request.headers.get("x-segue-token-ids") == "1":
            details |= {"prompt_token_ids": prompt.id_list, "token_ids": output.ids}
        return Finished(
            message=output.message,
            finish_reason=output.finish_reason,
            stop_reason=output.stop_reason,
            token_ids=output.ids,
            logprobs=output.logprobs,
            prompt_logprobs=started.prompt_logprobs,
            prompt_tokens=started.prompt_tokens,
            cached_tokens=details["cached_tokens"],
            reasoning_tokens=output.reasoning_tokens,
            details=details,
            turn_tokens=self._cache_turn(choice),
        )

    def _cache_turn(self, choice: _Choice) -> TurnTokens | None:
        """Keep a chat's exact token ids, which its next turn must repeat to hit the worker's prefix cache."""
        chat, output = choice.prompt.chat, choice.output
        if chat is None or chat.ids is not choice.prompt.ids:  # The worker saw other ids, such as truncated ones.
            return None
        scope = self.model.cache_scope(self._tenant.id)
        ids = output.turn_ids(self.model.tokenizer.chat_stop_ids)
        return cache_turn(self.model.tokenizer, self._api.token_cache, scope, chat, output.message, ids)


@dataclass(frozen=True)
class _Client:
    """Where the events of all choices go. The fields are the arguments of `Generation.run`."""

    response: ResponseWriter
    stream: bool
    on_event: EventCallback
    on_start: StartCallback | None

    async def emit(self, index: int, events: Sequence[Event]) -> None:
        if self.stream:
            await self.response.open_stream()
        for event in events:
            self.on_event(index, event)
        self.response.flush()


class _ChoiceSink:
    """One choice's `TokenSink`, which meters its tokens and sends their events. Times are from `time.monotonic`."""

    def __init__(
        self,
        api: ApiContext,
        exchange: Exchange,
        model: ServedModel,
        choice: _Choice,
        client: _Client,
        allowance: Allowance,
    ) -> None:
        self.started: Started | None = None
        self.submitted_at = time.monotonic()
        self.first_token_at = 0.0
        self.drain = exchange.response.drain
        self._last_token_at = 0.0
        self._api = api
        self._memory = exchange.memory
        self._token_bytes = model.tokenizer.token_bytes
        self._choice = choice
        self._client = client
        self._allowance = allowance

    @property
    def blocked(self) -> bool:
        return self._client.response.connection.write_paused

    @asynccontextmanager
    async def within_allowance(self, tokens: int) -> AsyncIterator[None]:
        asked_at = time.monotonic()
        async with self._allowance.slice(self._choice.index, tokens, self._api.settings.request_deadline_s):
            # The latency metrics describe the cluster, so they leave out the wait for a tenant's own limit.
            waited_s = time.monotonic() - asked_at
            if self.started is None:
                self.submitted_at += waited_s
            self._last_token_at += waited_s
            yield

    async def start(self, first: TokenBatch) -> None:
        self.first_token_at = time.monotonic()
        self._api.metrics.ttft.observe(self.first_token_at - self.submitted_at)
        client, index, ids = self._client, self._choice.index, self._choice.prompt.ids
        logprobs: Sequence[Logprob] = ()
        if first.prompt_logprobs:
            logprobs = await offload(partial(decode_logprobs, self._token_bytes, ids[1:], first.prompt_logprobs))
        self.started = Started(len(ids), _cached_tokens(first.usage, len(ids)), logprobs)
        if client.stream:
            await client.response.open_stream()
        if client.on_start:
            await client.on_start(index, self.started)
        client.on_event(index, self.started)  # It is flushed together with the first tokens.

    def add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> bool:
        choice, client, now = self._choice, self._client, time.monotonic()
        output, charged = choice.output, len(choice.output.ids)
        if charged:
            self._api.metrics.inter_token.observe((now - self._last_token_at) / len(tokens))
        self._last_token_at = now
        if logprobs:
            self._memory.add(len(logprobs) * choice.request.sampling.logprobs * _BYTES_PER_LOGPROB)
        for position, token in enumerate(tokens):
            for delta in output.feed(token, logprobs[position : position + 1] if logprobs else ()):
                client.on_event(choice.index, delta)
        self._allowance.charge(choice.index, len(output.ids) - charged)  # Tokens after a stop string are free.
        client.response.flush()
        return not output.ended_by_text


def _plan_output(request: InferenceRequest, model: ServedModel, chat: ChatPrompt | None) -> OutputPlan:
    if chat is None:
        return OutputPlan(constraint=request.constraint)
    return plan_output(
        model.tokenizer,
        chat,
        tool_choice=request.tool_choice,
        allowed_tools=request.allowed_tools,
        parallel=request.parallel_tool_calls,
        constraint=request.constraint,
    )


def _choice_bytes(request: InferenceRequest, routed: GenerationRequest) -> int:
    """Estimate the memory that one choice needs before its output, beyond the prompt that it shares."""
    prompt_logprobs = 0 if request.prompt_logprobs is None else routed.output_start * (request.prompt_logprobs + 1)
    request_bytes = routed.ByteSize() + routed.output_start * TOKEN_BYTES
    return _BYTES_PER_CHOICE + request_bytes * _REQUEST_COPIES + prompt_logprobs * _BYTES_PER_LOGPROB


def _count_cache_lookup(counters: RequestCounters, prompt: ChatPrompt) -> None:
    if prompt.spliced_tokens:
        counters.token_cache_lookups["hit"] += 1
    elif any(message.role == "assistant" for message in prompt.conversation.messages):  # A first turn cannot hit.
        counters.token_cache_lookups["miss"] += 1


def _cached_tokens(usage: Usage | None, prompt_tokens: int) -> int:
    return min(usage.cached_tokens, prompt_tokens) if usage else 0
