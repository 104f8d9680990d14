"""The entry point of inference, which every API's handler calls in three steps:

    generation = await prepare(api, exchange, tenant, request)    # Check and tokenize the request.
    await generation.measure_memory(body)                         # Reserve only the memory that it still holds.
    finished = await generation.run(response_id, on_event)        # Generate its choices, and report their events.

A request has `n` choices for each of its prompts. They are ordered by prompt, so with `n=2`, choices 0 and 1 answer the
first prompt, and choices 2 and 3 the second. Each choice is a separate request to the routers. If there are several,
each runs in its own task. A choice's tokens take this path:

    RouterClient.generate -> _ChoiceRun.add -> ChoiceOutput.feed -> on_event -> the client's socket

That path runs for every token, and never waits. Around it, this module charges the tenant's rate limits, sends
keep-alives, and records the request's metrics and the facts for its log line. It also caches a finished chat's token
ids for the chat's next turn.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from segue.contracts.v1.common_pb2 import GenerationRequest, PromptLogprobs, TokenLogprobs
from segue.service.logs import get_logger
from segue.token_ids import TOKEN_BYTES, TokenIds
from segue_ingress.conversation.formats import TaggedArguments
from segue_ingress.conversation.messages import TurnTokens
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.errors import ApiError
from segue_ingress.http.endpoint import Exchange
from segue_ingress.inference.choice_output import ChoiceOutput, decode_prompt_logprobs
from segue_ingress.inference.choice_slots import ChoiceSlots
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.events import Event, EventCallback, Finished, KeepAlive, Logprob, Started
from segue_ingress.inference.image_intake import RequestImages
from segue_ingress.inference.output_plan import plan_output
from segue_ingress.inference.prompts import Prompt, tokenize_input
from segue_ingress.inference.request import InferenceRequest
from segue_ingress.inference.router_request import build_router_request, task_step_of
from segue_ingress.inference.serving_details import serving_details
from segue_ingress.inference.thinking import ThinkingBudget, plan_budget
from segue_ingress.inference.tracing import inference_span, record_response
from segue_ingress.limits import BYTES_PER_TOKEN, measure_objects, offload
from segue_ingress.metrics import Latencies, RequestCounters, RequestMetrics
from segue_ingress.parsing.copied_markup import find_prompt_markup
from segue_ingress.tenants import Tenant
from segue_ingress.tenants.quota import RequestGrants
from segue_ingress.tokenizing.chat_prompt import ChatPrompt, cache_turn
from segue_ingress.upstream.model_directory import ServedModel
from segue_ingress.upstream.progress import Progress
from segue_ingress.upstream.router_client import SharedPrompt

_REPORT_IDS_HEADER = "x-segue-token-ids"
_BYTES_PER_CHOICE = 16 << 10  # Its task, route and output state.
_REQUEST_COPIES = 6  # A choice's router request is kept, submitted and queued, and it is larger than on the wire.
# A choice copies the prompt's ids for a submission, or later for its finished turn, and again to replace a lost image.
_PROMPT_COPIES = 2
_BYTES_PER_LOGPROB = 512  # A `Logprob`, its JSON object and the encoded text.
_BYTES_PER_PROMPT_MARKUP = 512  # A `PromptMarkup` and its texts.
_SMALL_TEXT_CHARACTERS = 1 << 12  # Searching this much for markup takes a few milliseconds at worst.

StartCallback = Callable[[int, Started], Awaitable[None]]

log = get_logger(__name__)


async def prepare(
    api: ApiContext, exchange: Exchange, tenant: Tenant, request: InferenceRequest, images: RequestImages | None = None
) -> Generation:
    """Do everything that precedes the submission to a router. `images` are those of a chat, already resolved.

    Raises:
        ApiError: 404 for an unknown model, 400 if the request does not suit it, 413 or 429 for lack of memory,
            429 if the tenant is over a limit or running tasks need the ingress, 503 if the model has no worker and too
            many requests wait.
        ClientDisconnectedError: If the client disconnects first.
    """
    exchange.resources.enter_context(api.task_admission.admit(tenant.id, task_step_of(request)))
    return await exchange.run_while_connected(
        _prepare(api, exchange, tenant, request, images or RequestImages(api, tenant))
    )


async def _prepare(
    api: ApiContext, exchange: Exchange, tenant: Tenant, request: InferenceRequest, images: RequestImages
) -> Generation:
    model = await api.wait_for_model(request.model, exchange)
    if request.skip_special_tokens is None:
        skips_by_default = bool(model.tokenizer.sampling_defaults.get("skip_special_tokens", True))
        request = replace(request, skip_special_tokens=skips_by_default)
    prompts = await tokenize_input(api, exchange.memory, tenant, model, request)
    # `Generation.run` charges the prompt to the tenant's rate limits. Checking them now spares a refused request the
    # cost of its grammar. A refusal also writes the rate limit headers.
    prompt_tokens = sum(len(prompt.ids) for prompt in prompts)
    api.tenants.quota(tenant).check_rates(prompt_tokens, exchange.response.headers)

    plan = await _plan_output(exchange, request, model, prompts[0].chat)
    grammar = await api.grammars.compile(plan, tenant.id, request.constraint_param, tenant.cache_salt)
    # Grammars are cached by their plan, so the plan gets this part, which changes with each turn, only now.
    plan = await _add_prompt_markup(exchange, plan, prompts[0].chat)

    choices: list[Choice] = []
    for prompt in prompts:
        if prompt.chat:
            _count_cache_lookup(api.metrics.counters, prompt.chat)
        # These are the fields of the request to the routers that all choices of this prompt share.
        shared_request = build_router_request(
            request, prompt.ids, plan, grammar, model, tenant, api.settings, has_other_tenants=api.tenants.are_several()
        )
        exchange.memory.add(request.n * choice_bytes(shared_request))
        budget = await _plan_thinking(exchange, request, model, plan, shared_request)
        wants_ids = exchange.request.headers.get(_REPORT_IDS_HEADER) == "1"
        reported_ids = prompt.unpack(exchange.memory) if wants_ids else None  # It reserves the memory for a list.

        shared_prompt = SharedPrompt()
        for choice_index in range(request.n):
            index = len(choices)  # Unlike `choice_index`, this counts across all prompts.
            request_id = f"{exchange.request_id}-{index}" if index else exchange.request_id
            router_request = GenerationRequest(request_id=request_id, choice_index=choice_index)
            router_request.MergeFrom(shared_request)
            # A router may refuse only the first choice for overload, which decides for the whole request. The later
            # choices therefore count as admitted already.
            progress = Progress(router_request, prompt.ids, admitted=index > 0)
            progress.received_at = exchange.response.flushed_at  # Until the first write, that is the time of arrival.
            stop_ids = shared_request.stop_token_ids
            output = ChoiceOutput(request, plan, model.tokenizer.token_bytes, stop_ids, request_id, budget)
            choices.append(Choice(index, prompt, progress, output, shared_prompt, reported_ids))

    api.demand.check_capacity(tenant.id, model.name)  # It raises if too many requests wait for a model's first worker.
    return Generation(api, exchange, tenant, request, model, plan, choices, images)


@dataclass(frozen=True)
class Choice:
    """One sequence to generate.

    Attributes:
        index: Its position among the choices of all the request's prompts.
        prompt: Its prompt, as tokenized from the client's request.
        progress: Tracks its tokens, attempts and cache hits across routers.
        output: Turns those tokens into events. During an event, it ends with the token that caused the event.
        shared_prompt: Coordinates the choices of one prompt, so that the prompt is prefilled once.
        reported_prompt_ids: The prompt's ids, if the client asked for them in the response's extension field `segue`.
    """

    index: int
    prompt: Prompt
    progress: Progress
    output: ChoiceOutput
    shared_prompt: SharedPrompt
    reported_prompt_ids: list[int] | None


@dataclass(frozen=True)
class Generation:
    """A request that is ready to run once.

    Attributes:
        plan: The expected shape of the answers, such as their reasoning markers and tools.
        images: The request's images, which are uploaded again if a worker finds them missing from the bucket.
    """

    api: ApiContext
    exchange: Exchange
    tenant: Tenant
    request: InferenceRequest
    model: ServedModel
    plan: OutputPlan
    choices: Sequence[Choice]
    images: RequestImages

    @property
    def prompts(self) -> list[Prompt]:
        """The prompt of each choice."""
        return [choice.prompt for choice in self.choices]

    async def measure_memory(self, *kept: object) -> None:
        """Free the rendered text, and if worthwhile, replace the request's estimates with the memory that it holds.

        Call this before reserving memory for the response.

        Args:
            kept: All data that the handler keeps beside this generation, such as the parsed body.

        Raises:
            ApiError: 413 or 429 if the request holds more than it has reserved and the rest is not free, 503 if the
                model has no worker and too many requests wait for one.
        """
        memory = self.exchange.memory
        for prompt in self.prompts:
            if prompt.chat:
                memory.shrink_to(memory.size - sys.getsizeof(prompt.chat.text))
                prompt.chat.drop_text()
        if not memory.is_worth_measuring:
            return

        measure = partial(measure_objects, kept, self.request, self.prompts, self.plan, self.images.parts)
        size = await offload(measure, inline=memory.is_small)
        for first_choice in self.choices[:: self.request.n]:
            size += self.request.n * choice_bytes(first_choice.progress.request)
            size += len(first_choice.reported_prompt_ids or ()) * BYTES_PER_TOKEN
        if size > memory.size:
            memory.add(size - memory.size)
        else:
            memory.shrink_to(size)
        self.api.demand.check_capacity(self.tenant.id, self.model.name)  # Others may have begun to wait meanwhile.

    async def run(
        self,
        response_id: str,
        on_event: EventCallback = lambda _index, _event: None,
        *,
        stream: bool = False,
        on_start: StartCallback | None = None,
    ) -> list[Finished]:
        """Generate all choices and return them in order. The first failure cancels the others.

        One choice can always run. Each further concurrent choice needs a slot, which counts against the concurrency
        limits of the tenant and of the ingress. All choices are throttled to the tenant's token limit.

        Args:
            response_id: The id that the client receives, for the trace and the log.
            on_event: Receives the output as it is generated.
            stream: Whether the client receives a stream. If so, the response is opened before the first event, and
                flushed after each batch of them, and `on_event` also receives `KeepAlive`.
            on_start: Awaited before `on_event` receives `Started`, for work that must leave the event loop.

        Raises:
            ApiError: 429 if the tenant is over a limit, or any status if the cluster rejects or fails a choice.
            ClientDisconnectedError: If the client disconnects first.
        """
        distinct_prompts = self.prompts[:: self.request.n]
        prompt_tokens = sum(len(prompt.ids) for prompt in distinct_prompts)
        with (
            self.api.tenants.quota(self.tenant).admit(prompt_tokens, self.exchange.response.headers) as grants,
            inference_span(self.request, self.model.name, response_id, stream=stream) as span,
            self._count_demand(),
        ):
            runs = [_ChoiceRun(self, choice, grants, stream, on_event, on_start) for choice in self.choices]
            try:
                finished = await self.exchange.run_while_connected(self._run_choices(runs, stream=stream))
            except Exception:
                # A client may overlook the error event, and use the output that came before it.
                for run in runs:
                    run.emit(run.choice.output.abort())
                raise
            finally:
                self._record_usage(response_id, runs)
            record_response(span, finished, self.request.n, stream=stream)
            return finished

    def _record_usage(self, response_id: str, runs: Sequence[_ChoiceRun]) -> None:
        """Note the tokens so far for the log line. They are counted as in a complete response's `usage`."""
        record = self.exchange.record
        choices_per_prompt = self.request.n
        record.response_id = response_id
        record.first_token_at = min((run.first_token_at for run in runs if run.first_token_at), default=None)

        # Each prompt counts once. Its later choices reuse the KV cache of its first, so the smallest hit is its own.
        for start in range(0, len(runs), choices_per_prompt):
            group = runs[start : start + choices_per_prompt]
            answered = [run.choice.progress for run in group if run.first_token_at or run.finished]
            if answered:
                record.prompt_tokens += len(answered[0].prompt)
                record.cached_tokens += min(progress.cached_tokens for progress in answered)
        record.longest_pause_s = max((run.longest_pause_s for run in runs), default=0.0)
        for choice in self.choices:
            record.output_tokens += len(choice.output.ids)
            record.workers += [attempt.worker for attempt in choice.progress.attempts]

    @contextmanager
    def _count_demand(self) -> Iterator[None]:
        """Count the request in the autoscaler's metrics: as in flight during the block, and afterwards as ended.

        The request was shed if a router refused one of its choices for lack of capacity or workers. Otherwise it counts
        as admitted. If it was neither shed nor submitted to a router, its end is not counted.
        """
        try:
            with self.api.demand.in_flight(self.tenant.id, self.model.name, self.exchange.memory.size):
                yield
        finally:
            shed = any(choice.progress.shed for choice in self.choices)
            if shed or self.choices[0].progress.submitted:
                self.api.demand.count_ended(self.model.name, shed=shed)

    async def _run_choices(self, runs: Sequence[_ChoiceRun], *, stream: bool) -> list[Finished]:
        try:
            async with asyncio.TaskGroup() as group:
                with self._keeping_alive(runs, group) if stream else nullcontext():
                    return [await runs[0].generate()] if len(runs) == 1 else await self._run_in_tasks(runs, group)
        except BaseExceptionGroup as failures:
            # The client gets one error, and an `ApiError` explains more than any other.
            api_errors = (error for error in failures.exceptions if isinstance(error, ApiError))
            raise next(api_errors, failures.exceptions[0]) from None

    async def _run_in_tasks(self, runs: Sequence[_ChoiceRun], group: asyncio.TaskGroup) -> list[Finished]:
        slots = ChoiceSlots(self.tenant.id, self.api.tenants.quota(self.tenant), self.api.choice_slots)
        tasks = []
        # Choices start in order. A prompt's first choice thus gets a slot before the choices that wait for it.
        for run in runs:
            await slots.acquire()
            tasks.append(group.create_task(run.generate()))
            tasks[-1].add_done_callback(lambda _: slots.release())
        await asyncio.wait(tasks)
        return [task.result() for task in tasks]

    @contextmanager
    def _keeping_alive(self, runs: Sequence[_ChoiceRun], group: asyncio.TaskGroup) -> Iterator[None]:
        """Run `_keep_alive` during the block. Its task starts after the first interval, so a short answer has none."""
        task: asyncio.Task[None] | None = None

        def start() -> None:
            nonlocal task
            with suppress(RuntimeError):  # A choice has just failed, so the group takes no more tasks.
                task = group.create_task(self._keep_alive(runs))

        timer = asyncio.get_running_loop().call_later(self.api.settings.stream_keep_alive_s, start)
        try:
            yield
        finally:
            timer.cancel()
            if task is not None:
                task.cancel()

    async def _keep_alive(self, runs: Sequence[_ChoiceRun]) -> None:
        """Send `KeepAlive` whenever the stream has been silent for an interval.

        Resetting a timer for every token would be slow. A write only sets `flushed_at`, which this loop checks.
        """
        response = self.exchange.response
        interval_s = self.api.settings.stream_keep_alive_s
        while True:
            due_in_s = response.flushed_at + interval_s - time.monotonic()
            if due_in_s > 0:
                await asyncio.sleep(due_in_s)
                continue

            await response.open_stream()
            unfinished = next((run for run in runs if not run.finished), None)
            if unfinished:
                unfinished.emit([KeepAlive()])
            await asyncio.sleep(interval_s)


@dataclass
class _ChoiceRun:
    """Runs one choice. As the router client's `TokenSink`, it charges for the tokens and sends their events.

    Attributes:
        grants: Allows the request's choices their output tokens, within the tenant's limit on tokens per minute.
        finished: Whether the choice's output is complete.
        submitted_at: When the choice began. All three times are `time.monotonic` seconds.
        first_token_at: When its first token arrived, or 0 until then.
        last_token_at: When its latest token arrived.
        longest_pause_s: As in `RequestRecord`.

    The latency metrics are measured from `submitted_at` and `last_token_at`. They describe the cluster, so `slice`
    moves both times forward by any wait for the tenant's own token limit.
    """

    generation: Generation
    choice: Choice
    grants: RequestGrants
    stream: bool
    on_event: EventCallback
    on_start: StartCallback | None
    finished: bool = False
    prompt_logprobs: Sequence[Logprob] = ()
    submitted_at: float = 0.0
    first_token_at: float = 0.0
    last_token_at: float = 0.0
    longest_pause_s: float = 0.0
    inter_token: Latencies = field(init=False)  # The model's series, which is too slow to look up for each token.

    def __post_init__(self) -> None:
        self.inter_token = self.generation.api.metrics.inter_token(self.generation.model.name)

    async def generate(self) -> Finished:
        """Run the choice to its end, and report and return its last event."""
        api = self.generation.api
        choice = self.choice
        self.submitted_at = time.monotonic()
        try:
            await api.router_client.generate(choice.progress, self, choice.shared_prompt, choice.output.thinking)
        except BaseException:
            if choice.output.ids:
                self.longest_pause_s = max(self.longest_pause_s, time.monotonic() - self.last_token_at)
            raise

        last_deltas = choice.output.finish()
        finished = self._summarize()
        count_finished(api.metrics, self.generation.model.name, finished)
        self.finished = True
        if self.stream:
            await self.generation.exchange.response.open_stream()
        self.emit([*last_deltas, finished])
        return finished

    def emit(self, events: Iterable[Event]) -> None:
        """Pass events to `on_event`, and send the client whatever that has written."""
        for event in events:
            self.on_event(self.choice.index, event)
        self.generation.exchange.response.flush()

    # The methods of `TokenSink`, which `RouterClient.generate` calls.

    @property
    def blocked(self) -> bool:
        """Whether the client is behind with reading, so that further tokens must wait for `drain`."""
        return self.generation.exchange.response.connection.write_paused

    async def drain(self) -> None:
        """Wait until the client has caught up."""
        await self.generation.exchange.response.drain()

    @asynccontextmanager
    async def slice(self, max_tokens: int) -> AsyncIterator[None]:
        """Wait until the tenant's token limit allows the next slice, which then runs inside this context."""
        asked_at = time.monotonic()
        timeout_s = self.generation.api.settings.request_deadline_s
        # A non-preemptible answer is not interrupted for the limit, so all of its tokens are granted at once.
        grant_all = self.choice.progress.request.non_preemptible
        async with AsyncExitStack() as stack:
            try:
                grant = self.grants.generating(self.choice.index, max_tokens, timeout_s, whole=grant_all)
                await stack.enter_async_context(grant)
            finally:
                waited_s = time.monotonic() - asked_at
                if not self.first_token_at:
                    self.submitted_at += waited_s
                self.last_token_at += waited_s
            yield

    def allowed_tokens(self) -> int:
        """Return how many more tokens the tenant's limit allows now. 0 ends the slice."""
        return self.grants.allowed_tokens(self.choice.index)

    async def start(self, prompt_logprobs: PromptLogprobs) -> None:
        """Record the TTFT and report `Started`, just before the answer's first tokens."""
        generation = self.generation
        choice = self.choice
        self.first_token_at = time.monotonic()
        generation.api.metrics.ttft(generation.model.name).observe(self.first_token_at - self.submitted_at)

        if prompt_logprobs.logprobs:
            token_bytes = generation.model.tokenizer.token_bytes
            ids = choice.progress.prompt
            self.prompt_logprobs = await offload(lambda: decode_prompt_logprobs(token_bytes, ids, prompt_logprobs))

        started = Started(len(choice.progress.prompt), choice.progress.cached_tokens, self.prompt_logprobs)
        if self.stream:
            await generation.exchange.response.open_stream()
        if self.on_start:
            await self.on_start(choice.index, started)
        self.on_event(choice.index, started)  # It is flushed together with the first tokens.

    def add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> bool:
        """Send the events for a batch of tokens, and return whether the answer should continue."""
        choice = self.choice
        tokens_before = len(choice.output.ids)
        now = time.monotonic()
        if tokens_before:
            pause_s = now - self.last_token_at
            self.longest_pause_s = max(self.longest_pause_s, pause_s)
            # One sample for a whole batch would give slow steps, which arrive alone, too much weight.
            self.inter_token.observe(pause_s / len(tokens), samples=len(tokens))
        self.last_token_at = now

        if logprobs:
            entries_per_token = choice.progress.request.sampling.logprobs  # The token itself, and its alternatives.
            self.generation.exchange.memory.add(len(logprobs) * entries_per_token * _BYTES_PER_LOGPROB)
        self.emit(choice.output.feed(tokens, logprobs))
        # The output drops the tokens after a stop string, so they are not charged.
        self.grants.charge(choice.index, len(choice.output.ids) - tokens_before)
        return not choice.output.ended_by_text  # A worker does not notice a stop string or a surplus tool call.

    async def recover_images(self, prompt: TokenIds, digests: set[str]) -> TokenIds:
        """Return the prompt to submit again, after a worker has found these images missing from the bucket."""
        return await self.generation.images.recover(self.generation.model.tokenizer, prompt, digests)

    def _summarize(self) -> Finished:
        prompt = self.choice.prompt
        progress = self.choice.progress
        output = self.choice.output
        ttft_s = max(0.0, self.first_token_at - self.submitted_at)
        total_s = time.monotonic() - self.submitted_at
        details = serving_details(progress, prompt.spliced_tokens, ttft_s, total_s)
        prompt_ids = self.choice.reported_prompt_ids
        if prompt_ids is not None:
            if progress.prompt != prompt.ids:  # `recover_images` has replaced a lost image with a text note.
                prompt_ids = progress.prompt.tolist()
            details |= {"prompt_token_ids": prompt_ids, "token_ids": output.ids}
        return output.summarize(
            len(progress.prompt), progress.cached_tokens, details, self.prompt_logprobs, self._cache_turn()
        )

    def _cache_turn(self) -> TurnTokens | None:
        """Keep a chat's exact token ids, which its next turn must repeat to hit the worker's prefix cache."""
        generation = self.generation
        chat = self.choice.prompt.whole_chat
        output = self.choice.output
        if chat is None:  # The prompt is plain text, or its ids are not exactly the chat's.
            return None
        tokenizer = generation.model.tokenizer
        scope = generation.model.cache_scope(generation.tenant)
        ids = output.turn_ids(tokenizer.chat_stop_ids)
        return cache_turn(tokenizer, generation.api.token_cache, scope, chat, output.message, ids)


async def _plan_output(
    exchange: Exchange, request: InferenceRequest, model: ServedModel, chat: ChatPrompt | None
) -> OutputPlan:
    if chat is None:
        return OutputPlan(constraint=request.constraint)
    make_plan = partial(
        plan_output,
        model.tokenizer,
        chat,
        tool_choice=request.tool_choice,
        allowed_tools=request.allowed_tools,
        parallel=request.parallel_tool_calls,
        constraint=request.constraint,
    )
    # Planning is cheap, unless it has to scan a long message that the answer continues.
    may_be_slow = chat.conversation.continue_final_message and not exchange.memory.is_small
    return await offload(make_plan, inline=not may_be_slow)


async def _add_prompt_markup(exchange: Exchange, plan: OutputPlan, chat: ChatPrompt | None) -> OutputPlan:
    """Add the markup in the users' texts and the tools' results, if a copy of it could change a call."""
    if chat is None or not plan.tools or not isinstance(plan.call_format.arguments, TaggedArguments):
        return plan
    texts = [message.content for message in chat.conversation.messages if message.role in ("user", "tool")]
    is_small = sum(map(len, texts)) <= _SMALL_TEXT_CHARACTERS
    markup = await offload(partial(find_prompt_markup, plan.call_format, texts), inline=is_small)
    exchange.memory.add(len(markup) * _BYTES_PER_PROMPT_MARKUP)
    return replace(plan, prompt_markup=markup)


async def _plan_thinking(
    exchange: Exchange,
    request: InferenceRequest,
    model: ServedModel,
    plan: OutputPlan,
    router_request: GenerationRequest,
) -> ThinkingBudget | None:
    """Return the thinking budget that applies. A non-preemptible answer has none, because a budget interrupts it."""
    if request.thinking_token_budget is None or plan.reasoning is None:
        return None
    if router_request.non_preemptible:
        exchange.report_ignored_fields(request.budget_param)
        return None
    return await plan_budget(model.tokenizer, plan, request.thinking_token_budget, router_request.max_new_tokens)


def count_finished(metrics: RequestMetrics, model: str, finished: Finished) -> None:
    """Add a choice's tokens, cache hits and doubtful call to the metrics, and log a violation of a strict schema."""
    if finished.violated_keyword:  # The schema's names and the output are the user's text, and stay out of the log.
        log.warning(
            "output violates its strict schema",
            request_id=finished.details.get("request_id"),
            model=model,
            part="tool call" if finished.doubtful else "content",
            keyword=finished.violated_keyword,
        )
    metrics.count_tokens(model, prompt=finished.prompt_tokens, generated=finished.completion_tokens)
    if finished.doubtful:
        metrics.counters.tool_calls_refused += 1
    restored = {tier: part["tokens"] for tier, part in finished.details["restored_by_tier"].items()}
    metrics.count_cache_hits(model, finished.details["cached_tokens"], restored)


def choice_bytes(router_request: GenerationRequest) -> int:
    """Estimate the memory that one choice needs before its output, beyond the prompt that it shares."""
    prompt_tokens = router_request.output_start  # The output begins where the prompt ends.
    prompt_logprobs = prompt_tokens * router_request.sampling.prompt_logprobs
    request_bytes = router_request.ByteSize() * _REQUEST_COPIES + prompt_tokens * TOKEN_BYTES * _PROMPT_COPIES
    return _BYTES_PER_CHOICE + request_bytes + prompt_logprobs * _BYTES_PER_LOGPROB


def _count_cache_lookup(counters: RequestCounters, prompt: ChatPrompt) -> None:
    """Count whether the ingress's token cache had the ids of an earlier turn of this chat."""
    if prompt.spliced_tokens:  # The number of the prompt's tokens up to the last answer whose ids were reused.
        counters.token_cache_lookups["hit"] += 1
    elif any(message.role == "assistant" for message in prompt.conversation.messages):  # A first turn cannot hit.
        counters.token_cache_lookups["miss"] += 1
