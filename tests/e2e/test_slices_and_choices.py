"""Slices, choices, logprobs and grammars between the ingress's router client and real workers."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import nullcontext
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pytest

from segue.contracts.v1 import decisions_pb2
from segue.contracts.v1.common_pb2 import GenerationRequest, PromptLogprobs, Sampling, TokenLogprobs
from segue.service.transport import Transport
from segue.token_ids import TokenIds
from segue.tunnel import Registry
from segue_ingress.errors import ApiError
from segue_ingress.upstream.progress import Progress
from segue_ingress.upstream.router_client import RouterClient, SharedPrompt
from segue_ingress.upstream.router_tunnels import RouterTunnels
from tests.e2e.support import PAGE_SIZE, TIMEOUT_S, random_prompt, recorded_attempts
from tests.support.deployment import Deployment

pytestmark = [pytest.mark.slow, pytest.mark.long]

CONSTRAINED = {"grammar": "start: /([a-z]{3}[0-9])+/", "min_tokens": 9_999, "logprobs": 3, "prompt_logprobs": 2}
CLOSING = [3, 4]  # Two special tokens, which stand for the end of reasoning.
THINKING_TOKENS = 5


@dataclass
class Output:
    """A `TokenSink` that keeps everything."""

    result: Progress
    on_first_token: Callable[[], Awaitable[None]] | None = None
    tokens: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    prompt_logprobs: list[float] = field(default_factory=list)
    blocked = False

    async def drain(self) -> None:
        pass

    def slice(self, max_tokens: int) -> nullcontext[None]:
        return nullcontext()

    def allowed_tokens(self) -> int:
        return 1 << 30

    async def start(self, prompt_logprobs: PromptLogprobs) -> None:
        if self.on_first_token:
            await self.on_first_token()
        self.prompt_logprobs = list(prompt_logprobs.logprobs)

    def add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> bool:
        self.tokens += tokens
        self.logprobs += [entry.logprob for entry in logprobs]
        return True

    def assert_equals(self, other: Output) -> None:
        assert self.tokens == other.tokens and len(self.logprobs) == len(self.tokens)
        assert self.logprobs == pytest.approx(other.logprobs, abs=1e-3)
        assert self.prompt_logprobs and self.prompt_logprobs == pytest.approx(other.prompt_logprobs, abs=1e-3)


@dataclass
class Budget:
    """A `Thinking` that puts `CLOSING` after `THINKING_TOKENS`, and announces that only if it is `expected`."""

    output: Output
    expected: bool

    @property
    def tokens_left(self) -> int:
        return THINKING_TOKENS if self.expected and not self.output.tokens else 0

    @property
    def closing(self) -> Sequence[int]:
        return CLOSING if len(self.output.tokens) == THINKING_TOKENS else ()


@dataclass
class Slices:
    """A `Thinking` that ends each slice after `tokens_left` tokens, and never closes a thought."""

    tokens_left: int
    closing: Sequence[int] = ()


@dataclass
class Client:
    model: str
    tunnels: RouterTunnels

    def request(self, prompt: list[int], max_tokens: int, choice: int = 0, **sampling: Any) -> GenerationRequest:
        return GenerationRequest(
            request_id=uuid.uuid4().hex,
            tenant="default",
            model=self.model,
            tokens=prompt,
            output_start=len(prompt),
            max_new_tokens=max_tokens,
            sampling=Sampling(temperature=1.0, frequency_penalty=0.5, **sampling),
            stop_token_ids=[1] if "grammar" in sampling else [],
            choice_index=choice,
            deadline_ms=int(TIMEOUT_S * 1_000),
        )

    async def run(
        self,
        request: GenerationRequest,
        slice_tokens: int = 0,
        shared: SharedPrompt | None = None,
        on_first_token: Callable[[], Awaitable[None]] | None = None,
        thinking: Callable[[Output], Budget | None] = lambda _: None,
    ) -> Output:
        client = RouterClient(self.tunnels, router_wait_s=TIMEOUT_S)
        options = copy(request)
        options.ClearField("tokens")
        output = Output(Progress(options, TokenIds(request.tokens)), on_first_token)
        await client.generate(
            output.result, output, shared or SharedPrompt(), Slices(slice_tokens) if slice_tokens else thinking(output)
        )
        return output


@pytest.fixture
async def client(deployment: Deployment) -> AsyncIterator[Client]:
    async with Registry() as registry, asyncio.TaskGroup() as tasks:
        tunnels = RouterTunnels([deployment.cluster.router_target], Transport(), registry)
        running = tasks.create_task(tunnels.run())
        yield Client(deployment.model, tunnels)
        running.cancel()


async def test_slices_continue_on_cached_kv_with_the_same_output(client: Client, deployment: Deployment) -> None:
    prompt = random_prompt(300, seed=1601)
    whole = await client.run(client.request(prompt, max_tokens=70, **CONSTRAINED))
    request = client.request(prompt, max_tokens=70, **CONSTRAINED)
    sliced = await client.run(request, slice_tokens=7)
    sliced.assert_equals(whole)
    assert sliced.result.usage == whole.result.usage and len(sliced.result.attempts) == 1
    # 70 tokens make ten slices of 7. The first computes the prompt, and each later slice only its newest token.
    attempts = await recorded_attempts(deployment, request.request_id, at_least=10)
    assert {attempt.outcome for attempt in attempts} == {decisions_pb2.ATTEMPT_OUTCOME_COMPLETED}
    assert sorted(attempt.usage.computed_tokens for attempt in attempts) == [1] * 9 + [len(prompt)]


async def test_workers_continue_after_the_tokens_that_close_reasoning(client: Client) -> None:
    prompt = random_prompt(40, seed=1603)
    sampling = CONSTRAINED | {"grammar": "start: /[a-z]+/ <[3]> <[4]> /[0-9]+/"}
    sampling["logit_bias"] = {CLOSING[0]: -100}
    sliced = await client.run(
        client.request(prompt, max_tokens=60, **sampling), thinking=partial(Budget, expected=True)
    )
    interrupted = await client.run(
        client.request(prompt, max_tokens=60, **sampling), thinking=partial(Budget, expected=False)
    )
    interrupted.assert_equals(sliced)
    answer_start = THINKING_TOKENS + len(CLOSING)
    assert sliced.tokens[THINKING_TOKENS:answer_start] == CLOSING and len(sliced.tokens) == 60
    assert len(sliced.result.attempts) == 1
    assert len(set(sliced.tokens[answer_start:])) <= 10  # The grammar went on to digits.


async def test_sliced_streams_finish_when_they_outnumber_the_lanes(client: Client) -> None:
    requests = [client.request(random_prompt(5, seed), max_tokens=24) for seed in range(1610, 1650)]
    outputs = await asyncio.gather(*(client.run(request, slice_tokens=3) for request in requests))
    assert {len(output.tokens) for output in outputs} == {24}


@pytest.mark.parametrize(("length", "prompt_logprobs"), [(20, 0), (70, 1), (600, 0)])
async def test_choices_compute_their_prompt_once(client: Client, length: int, prompt_logprobs: int) -> None:
    prompt = random_prompt(length, seed=16_000 + length)
    shared = SharedPrompt()
    requests = [
        client.request(prompt, max_tokens=12, choice=choice, prompt_logprobs=prompt_logprobs) for choice in range(4)
    ]
    first, *others = await asyncio.gather(*(client.run(request, shared=shared) for request in requests))
    assert first.result.usage.computed_tokens == length
    assert len(first.prompt_logprobs) == prompt_logprobs * (length - 1)
    for other in others:
        assert (other.result.usage.computed_tokens, other.result.usage.restored_tokens) == (length % PAGE_SIZE, 0)
        assert other.tokens != first.tokens and other.prompt_logprobs == first.prompt_logprobs


async def test_a_rejected_grammar_is_a_400_without_retry_or_quarantine(client: Client, deployment: Deployment) -> None:
    for _ in range(3):
        request = client.request([2, 16, 16], max_tokens=4, grammar="start: /(/")
        with pytest.raises(ApiError) as refused:
            await client.run(request)
        assert refused.value.status == 400 and "grammar is invalid" in refused.value.message
    assert len(await recorded_attempts(deployment, request.request_id)) == 1
    assert (await client.run(client.request([2, 16, 16], max_tokens=4))).tokens


async def test_too_many_prompt_logprobs_are_a_400(client: Client) -> None:
    with pytest.raises(ApiError) as refused:
        await client.run(client.request([7] * 30_000, max_tokens=1, prompt_logprobs=21))
    assert refused.value.status == 400 and "fewer alternatives" in refused.value.message


@pytest.mark.parametrize("victim", ["worker", "router"])
async def test_grammar_and_logprobs_survive_a_kill(client: Client, deployment: Deployment, victim: str) -> None:
    prompt = random_prompt(30, seed=1602)
    shared = SharedPrompt()
    cluster = deployment.cluster

    async def kill() -> None:
        child = cluster.workers[shared.worker].child if victim == "worker" else cluster.routers[0]
        child.kill()
        await child.wait_crashed()

    whole = await client.run(client.request(prompt, max_tokens=120, **CONSTRAINED))
    # The second slice cannot begin before the kill, however fast the worker is.
    resumed = await client.run(
        client.request(prompt, max_tokens=120, **CONSTRAINED), slice_tokens=100, shared=shared, on_first_token=kill
    )
    resumed.assert_equals(whole)
    # A router may have passed on the whole first slice before its death. The second slice then continues the same
    # attempt on the same worker, so only a worker's death certainly adds an attempt.
    if victim == "worker":
        assert len(resumed.result.attempts) == 2
