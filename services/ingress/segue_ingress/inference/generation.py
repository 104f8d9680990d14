"""The entry point of inference: `prepare` checks and tokenizes a request, and `Generation.run` generates its output."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from segue.contracts.v1.common_pb2 import GenerationRequest, Usage
from segue_ingress.errors import ApiError
from segue_ingress.http.endpoint import Exchange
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
    """One sequence to generate, as its own router request. Times are from `time.monotonic`."""

    index: int
    prompt: Prompt
    request: GenerationRequest
    output: ChoiceOutput
    prefill: SharedPrompt
    started: Started | None = None
    finished: bool = False
    submitted_at: float = 0.0
    first_token_at: float = 0.0
    last_token_at: float = 0.0


class Generation:
    """A request that is ready to run once.

    Attributes:
        request: What was asked for.
        model: The model that serves it.
        prompts: The prompt of each choice.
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
        self._api = api
        self._exchange = exchange
        self._tenant = tenant
        self._choices = choices
        self._on_event: EventCallback | None = None
        self._quota = api.tenants.quota(tenant)
        self._allowance: Allowance  # Set by `run`.
        self._event_lock = asyncio.Lock()

    async def run(
        self, response_id: str, on_event: EventCallback | None = None, *, stream: bool = False
    ) -> list[Finished]:
        """Generate all choices and return them in order. The first failure cancels the others.

        Choices run concurrently as far as the tenant has free slots, and pause while it has no token allowance.

        Args:
            response_id: The id that the client receives, for the trace.
            on_event: Receives the output as it is generated.
            stream: Whether the client receives a stream. If so, `on_event` also receives `KeepAlive`.

        Raises:
            ApiError: 429 if the tenant is over a limit, or any status if the cluster rejects or fails a choice.
            ClientDisconnectedError: If the client disconnects first.
        """
        self._on_event = on_event
        prompt_tokens = sum(len(choice.prompt.ids) for choice in self._choices if choice.request.choice_index == 0)
        try:
            with (
                self._quota.admit(prompt_tokens, self._exchange.response.headers) as self._allowance,
                inference_span(self.request, self.model.name, response_id, stream=stream) as span,
            ):
                keep_alive = self._keep_alive if stream else None
                finished = await self._exchange.run_while_connected(self._run_choices(), keep_alive)
                record_response(span, finished, self.request.n, stream=stream)
                return finished
        finally:
            self._on_event = None  # The callback refers to this object, and the cycle would keep the prompts alive.

    async def _run_choices(self) -> list[Finished]:
        slots = ChoiceSlots(self._tenant.id, self._quota, self._api.choice_slots)
        tasks = []
        try:
            async with asyncio.TaskGroup() as group:
                # Choices start in order, so the one that computes a shared prompt never waits for its followers' slots.
                for choice in self._choices:
                    await slots.acquire()
                    tasks.append(group.create_task(self._run_choice(choice)))
                    tasks[-1].add_done_callback(lambda _: slots.release())
        except BaseExceptionGroup as failures:
            api_errors = (error for error in failures.exceptions if isinstance(error, ApiError))
            raise next(api_errors, failures.exceptions[0]) from None
        return [task.result() for task in tasks]

    async def _run_choice(self, choice: _Choice) -> Finished:
        choice.submitted_at = time.monotonic()
        on_tokens = partial(self._on_tokens, choice)
        result = await self._api.router_client.generate(
            choice.request,
            on_tokens,
            choice.prefill,
            gate=partial(self._within_allowance, choice),
            max_slice_tokens=self._quota.max_slice_tokens,
            admitted=choice.index > 0,
        )
        await self._emit(choice, choice.output.finish())
        finished = await self._finish(choice, result)
        counters = self._api.metrics.counters
        counters.prompt_tokens += finished.prompt_tokens
        counters.generation_tokens += finished.completion_tokens
        restored = {tier: part["tokens"] for tier, part in finished.details["restored_by_tier"].items()}
        self._api.metrics.count_cache_hits(finished.cached_tokens, restored)
        choice.finished = True
        await self._emit(choice, [finished])
        return finished

    @asynccontextmanager
    async def _within_allowance(self, choice: _Choice, tokens: int) -> AsyncIterator[None]:
        asked_at = time.monotonic()
        async with self._allowance.slice(choice.index, tokens, self._api.settings.request_deadline_s):
            # The latency metrics describe the cluster, so they leave out the wait for a tenant's own limit.
            waited_s = time.monotonic() - asked_at
            if choice.started is None:
                choice.submitted_at += waited_s
            choice.last_token_at += waited_s
            yield

    async def _on_tokens(self, choice: _Choice, batch: TokenBatch) -> bool:
        now, metrics = time.monotonic(), self._api.metrics
        if choice.started is None:
            choice.first_token_at = now
            metrics.ttft.observe(now - choice.submitted_at)
            await self._start(choice, batch)
        else:
            metrics.inter_token.observe((now - choice.last_token_at) / len(batch.tokens))
        choice.last_token_at = now
        if batch.logprobs:
            self._exchange.memory.add(len(batch.logprobs) * choice.request.sampling.logprobs * _BYTES_PER_LOGPROB)
        charged_tokens = len(choice.output.ids)
        events = choice.output.feed(batch.tokens, batch.logprobs)
        # Tokens after a stop string are free.
        self._allowance.charge(choice.index, len(choice.output.ids) - charged_tokens)
        await self._emit(choice, events)
        return not choice.output.ended_by_text

    async def _start(self, choice: _Choice, batch: TokenBatch) -> None:
        ids, token_bytes = choice.prompt.ids, self.model.tokenizer.token_bytes
        logprobs: Sequence[Logprob] = ()
        if batch.prompt_logprobs:
            logprobs = await offload(partial(decode_logprobs, token_bytes, ids[1:], batch.prompt_logprobs))
        cached_tokens = _cached_tokens(batch.usage, len(ids))
        choice.started = Started(len(ids), cached_tokens, logprobs)
        await self._emit(choice, [choice.started])

    async def _finish(self, choice: _Choice, result: GenerationResult) -> Finished:
        prompt, output = choice.prompt, choice.output
        started = choice.started or Started(len(prompt.ids), _cached_tokens(result.usage, len(prompt.ids)))
        details = serving_details(
            choice.request.request_id,
            prompt,
            result,
            ttft_s=max(0.0, choice.first_token_at - choice.submitted_at),
            total_s=time.monotonic() - choice.submitted_at,
        )
        if self._exchange.request.headers.get("x-segue-token-ids") == "1":
            details |= {"prompt_token_ids": prompt.ids.tolist(), "token_ids": output.ids}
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
            turn_tokens=await self._cache_turn(choice),
        )

    async def _cache_turn(self, choice: _Choice) -> TurnTokens | None:
        """Keep a chat's exact token ids, which its next turn must repeat to hit the worker's prefix cache."""
        chat, output = choice.prompt.chat, choice.output
        if chat is None or chat.ids is not choice.prompt.ids:  # The worker saw other ids, such as truncated ones.
            return None
        scope = self.model.cache_scope(self._tenant.id)
        ids = output.turn_ids(self.model.tokenizer.chat_stop_ids)
        return await cache_turn(self.model.tokenizer, self._api.token_cache, scope, chat, output.message, ids)

    async def _emit(self, choice: _Choice, events: Sequence[Event]) -> None:
        if self._on_event is not None:
            async with self._event_lock:
                for event in events:
                    await self._on_event(choice.index, event)

    async def _keep_alive(self) -> None:
        # A held lock means that an event is on its way, to a client that may be slow to read.
        if not self._event_lock.locked() and (choice := next((c for c in self._choices if not c.finished), None)):
            await self._emit(choice, [KeepAlive()])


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
    prompt_logprobs = 0 if request.prompt_logprobs is None else len(routed.tokens) * (request.prompt_logprobs + 1)
    return _BYTES_PER_CHOICE + routed.ByteSize() * _REQUEST_COPIES + prompt_logprobs * _BYTES_PER_LOGPROB


def _count_cache_lookup(counters: RequestCounters, prompt: ChatPrompt) -> None:
    if prompt.spliced_tokens:
        counters.token_cache_lookups["hit"] += 1
    elif any(message.role == "assistant" for message in prompt.conversation.messages):  # A first turn cannot hit.
        counters.token_cache_lookups["miss"] += 1


def _cached_tokens(usage: Usage | None, prompt_tokens: int) -> int:
    return min(usage.cached_tokens, prompt_tokens) if usage else 0
