"""Generation through the whole cluster produces the same tokens as transformers."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace

import grpc.aio
import pytest

from segue.continuation.tenancy import DEFAULT_TENANT
from segue.contracts.v1 import common_pb2, worker_pb2, worker_pb2_grpc
from segue_cli.demo.scenario import demo_text
from segue_cli.exactness import ReferenceModel
from tests.e2e.support import SAMPLED, TIMEOUT_S, Sampling, assert_history_reused, next_turn, random_prompt
from tests.support.deployment import Deployment
from tests.support.router_client import Tenant, generate_request
from tests.support.streams import record_stream

pytestmark = pytest.mark.slow

SAMPLINGS: dict[str, Sampling] = {
    "high temperature": {"temperature": 1.5, "seed": 3},
    "top-p": {"temperature": 1.0, "top_p": 0.5, "seed": 4},
    "frequency penalty": {"frequency_penalty": 1.5},
    "presence penalty": {"presence_penalty": 2.0},
    "negative penalties": {"temperature": 0.5, "frequency_penalty": -0.5, "presence_penalty": -0.25, "seed": 5},
    "combined": {**SAMPLED, "frequency_penalty": 0.5, "presence_penalty": 0.5},
}


@pytest.mark.parametrize("length", [1, 15, 16, 17, 255, 256, 257, 512, 513, 1_023])
async def test_cold_and_cached_prompts_are_exact(
    deployment: Deployment, reference: ReferenceModel, length: int
) -> None:
    """The lengths lie around the page size, the chunk size and the sliding window."""
    prompt = random_prompt(length, seed=1_000 + length)
    cold, warm = [await deployment.api.complete(prompt, max_tokens=20) for _ in range(2)]
    assert (cold.served.cached_tokens, cold.served.computed_tokens) == (0, length)
    assert warm.served.token_ids == cold.served.token_ids
    assert not await reference.errors([cold.generation])


async def test_sampling_and_penalties_are_exact(deployment: Deployment, reference: ReferenceModel) -> None:
    prompt = random_prompt(120, seed=9)
    answers = await asyncio.gather(
        *(deployment.api.complete(prompt, max_tokens=60, sampling=sampling) for sampling in SAMPLINGS.values())
    )
    assert not await reference.errors(answer.generation for answer in answers)
    greedy = await deployment.api.complete(prompt, max_tokens=60)
    for name, answer in zip(SAMPLINGS, answers, strict=True):
        assert answer.served.token_ids != greedy.served.token_ids, f"{name} had no effect"


async def test_reference_rejects_altered_generations(deployment: Deployment, reference: ReferenceModel) -> None:
    """Every exactness test, and the demo, would pass trivially if the reference accepted anything."""
    prompt = random_prompt(200, seed=61)
    sampling = SAMPLINGS["combined"]
    greedy = (await deployment.api.complete(prompt, max_tokens=40)).generation
    sampled = (await deployment.api.complete(prompt, max_tokens=40, sampling=sampling)).generation
    assert not await reference.errors([greedy, sampled])
    for altered in (
        replace(greedy, id="first token", output=[greedy.output[0] ^ 1, *greedy.output[1:]]),
        replace(greedy, id="last token", output=[*greedy.output[:-1], greedy.output[-1] ^ 1]),
        replace(greedy, id="prompt", prompt=[*prompt[:50], prompt[50] ^ 1, *prompt[51:]]),
        replace(sampled, id="sampled token", output=[*sampled.output[:-1], sampled.output[-1] ^ 1]),
        replace(sampled, id="seed", sampling={**sampling, "seed": 12}),
        replace(sampled, id="penalties", sampling=SAMPLED),
    ):
        assert await reference.errors([altered]), f"a change of the {altered.id} went unnoticed"


async def test_a_seed_gives_the_same_tokens_on_every_worker(deployment: Deployment) -> None:
    prompt = random_prompt(90, seed=21)
    answer = await deployment.api.complete(prompt, max_tokens=48, sampling=SAMPLED)
    tenant = Tenant(DEFAULT_TENANT, deployment.cluster.tenant_secret)
    for worker in deployment.cluster.workers.values():
        request = generate_request(deployment.model, tenant, prompt, max_tokens=48, deadline_ms=120_000).request
        request.sampling.CopyFrom(common_pb2.Sampling(**SAMPLED))
        request.stop_token_ids.extend([1, 5])  # <eos> and <end_of_turn>, as the ingress adds them.
        async with grpc.aio.insecure_channel(worker.target) as channel:
            stub = worker_pb2_grpc.WorkerStub(channel)
            call = stub.Generate(worker_pb2.WorkerGenerateRequest(request=request), timeout=TIMEOUT_S)
            events = [event async for event in call]
        assert events[0].HasField("accepted") and events[-1].HasField("result")
        tokens = [token for event in events for token in (*event.delta.tokens, *event.run.tokens)]
        assert tokens == answer.served.token_ids


async def test_requests_without_a_seed_differ(deployment: Deployment) -> None:
    fields = {"temperature": 1.0, "max_tokens": 24}
    first, second = [await record_stream(deployment, random_prompt(40, seed=2), fields) for _ in range(2)]
    assert first.tokens != second.tokens


async def test_output_ends_just_before_a_stop_string(deployment: Deployment) -> None:
    prompt = random_prompt(150, seed=33)
    full = await deployment.api.complete(prompt, max_tokens=80)
    second_half = full.text[len(full.text) // 2 :]
    stop = next(second_half[:length] for length in (3, 2, 1) if second_half[:length].isprintable())
    body = {"model": deployment.model, "prompt": prompt, "max_tokens": 80, "temperature": 0, "stop": [stop]}
    url = deployment.cluster.base_url + "/completions"
    response = (await deployment.http.post(url, json=body, headers={"x-segue-token-ids": "1"})).json()

    choice = response["choices"][0]
    served = response["segue"]
    generated = response["usage"]["completion_tokens"]
    assert (choice["text"], choice["finish_reason"]) == (full.text.partition(stop)[0], "stop")
    assert generated < 80 and served["token_ids"] == full.served.token_ids[:generated]
    assert served["workers"] == [served["worker"]] and served["timings"]["ttft_ms"] > 0
    streamed = await record_stream(deployment, prompt, body)
    streamed.assert_complete()
    assert streamed.text == choice["text"]


async def test_batching_does_not_change_the_output(deployment: Deployment) -> None:
    requests = [(random_prompt(30 + 97 * n, seed=700 + n), 40, SAMPLED if n % 2 else None) for n in range(8)]
    batched = await asyncio.gather(*(deployment.api.complete(*request) for request in requests))
    for request, answer in zip(requests, batched, strict=True):
        assert answer.served.token_ids == (await deployment.api.complete(*request)).served.token_ids


async def test_next_chat_turn_reuses_the_generated_tokens(deployment: Deployment, reference: ReferenceModel) -> None:
    """The ingress has to splice in the generated ids, because tokenizing the answer's text can give other ones."""
    messages = [{"role": "user", "content": " ".join(demo_text().split()[:300])}]
    first = await deployment.api.chat(messages, max_tokens=24)
    await deployment.admin.wait_until_durable(first.processed)
    messages += [{"role": "assistant", "content": first.text}, {"role": "user", "content": "And then?"}]
    second = await deployment.api.chat(messages, max_tokens=24)
    # The chat template trims white space around an answer. That causes a cache miss, but never a wrong token.
    if first.text == first.text.strip():
        assert second.served.prompt_token_ids[: len(first.all_tokens)] == first.all_tokens
        assert_history_reused(first, second)
    assert not await reference.errors([first.generation, second.generation])


async def test_immediate_follow_up_is_routed_to_its_kv_cache(deployment: Deployment) -> None:
    """An agent sends its next turn before any heartbeat or checkpoint can announce the new prefix."""
    for seed in range(8):
        first = await deployment.api.complete(random_prompt(600, seed=3_000 + seed), max_tokens=8)
        assert_history_reused(first, await next_turn(deployment, first, seed))


async def test_random_arrivals_with_shared_prefixes_all_complete(deployment: Deployment) -> None:
    async def send(index: int) -> None:
        await asyncio.sleep(random.Random(index).uniform(0, 3))
        prompt = random_prompt(64 * (1 + index % 6), seed=500 + index % 5) + random_prompt(10, seed=index)[1:]
        sampling = {**SAMPLED, "seed": index} if index % 2 else {}
        (await record_stream(deployment, prompt, {"max_tokens": 24, **sampling})).assert_complete()

    await asyncio.gather(*map(send, range(60)))
