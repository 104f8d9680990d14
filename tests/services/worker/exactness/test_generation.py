"""Batching, prefix caching, sampling and resuming all give the tokens that transformers gives."""

from __future__ import annotations

import asyncio
import random
from functools import partial

import pytest

from segue.protocol.common import ResultStatus, Sampling
from tests.services.worker.exactness.model_worker import CYCLIC_GRAMMAR, Turn
from tests.services.worker.exactness.native_worker import run_worker

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

sampled = partial(Sampling, temperature=0.9, seed=32)
SAMPLING = {
    "greedy": Sampling(),
    "temperature": sampled(),
    "top_p": sampled(top_p=0.8),
    "top_k": sampled(top_k=20),
    "min_p": sampled(min_p=0.1),
    "repetition_penalty": sampled(repetition_penalty=1.3),
    "presence_penalty": sampled(presence_penalty=0.7),
    "frequency_penalty": sampled(frequency_penalty=0.7),
    "logit_bias": sampled(logit_bias=((28, 4.0), (260, -4.0))),
    "combined": sampled(
        top_p=0.95, top_k=50, min_p=0.02, repetition_penalty=1.1, presence_penalty=0.2, frequency_penalty=0.2
    ),
    "grammar": sampled(grammar=CYCLIC_GRAMMAR),
    "greedy_grammar": Sampling(grammar=CYCLIC_GRAMMAR),
    "logprobs": sampled(logprobs=5),
    "greedy_logprobs": Sampling(logprobs=1),
}


async def test_cold_requests(folder, prompts, assert_exact) -> None:
    async with run_worker(folder) as worker:
        turns = [await worker.submit(prompt, 64) for prompt in prompts]
    for turn in turns:
        assert (turn.usage.cached_tokens, turn.usage.computed_tokens) == (0, len(turn.request.tokens))
    await assert_exact(turns)


async def test_requests_batched_with_other_tenants(folder, prompts, assert_exact) -> None:
    async with run_worker(folder, lanes=8, cache_tokens=24_000) as worker:
        turns: list[Turn] = []
        for start in range(0, len(prompts), 10):
            background = worker.submit(prompts[0], 4_000)
            turns += await asyncio.gather(*(worker.submit(prompt, 64) for prompt in prompts[start : start + 10]))
            worker.interpreter.cancel(background.assignment)
            assert await background.status() is ResultStatus.CANCELLED, "it must have shared every step"
            await worker.wait_idle()
        assert max(cost.lanes for cost in worker.engine.decode_costs()) > 1
    assert not any(turn.usage.cached_tokens for turn in turns)
    await assert_exact(turns)


async def test_a_follow_up_reuses_the_whole_previous_turn(folder, prompts, text, assert_exact) -> None:
    turns = []
    async with run_worker(folder) as worker:
        for prompt in prompts[:40]:
            first = await worker.submit(prompt, 32)
            turns.append(await worker.follow_up(first, text.continuation(24), 32))
            assert (turns[-1].usage.cached_tokens, turns[-1].usage.computed_tokens) == (len(first.tokens) - 1, 25)
    await assert_exact(turns)


async def test_an_edited_prompt_reuses_its_unchanged_pages(folder, prompts, text, assert_exact) -> None:
    turns = []
    rng = random.Random(1)
    async with run_worker(folder) as worker:
        for prompt in prompts[:40]:
            first = await worker.submit(prompt, 2)
            kept = rng.randrange(256, len(prompt))
            edited = [*prompt[:kept], prompt[kept] ^ 1, *text.continuation(24)]
            turns.append(await worker.submit(edited, 32, tenant_salt=first.request.tenant_salt))
            assert turns[-1].usage.cached_tokens == kept // 16 * 16
    await assert_exact(turns)


async def test_concurrent_branches_share_a_prefix(folder, prompts, text, assert_exact) -> None:
    turns = []
    async with run_worker(folder) as worker:
        for prompt in prompts[:40]:
            first = await worker.submit(prompt, 2)
            branches = [worker.follow_up(first, [token, *text.continuation(24)], 32) for token in (40, 41)]
            left, right = (worker.engine.pool.job_pages(turn.assignment).tables for turn in branches)
            assert any(left[group][0] == right[group][0] and left[group] != right[group] for group in left)
            turns += await asyncio.gather(*branches)
            # If the first turn's last token completes a page, one branch may compute that page for both.
            length = len(first.tokens)
            possible_hits = {length - 1, length} if length % 16 == 0 else {length - 1}
            assert {turn.usage.cached_tokens for turn in branches} <= possible_hits
    await assert_exact(turns)


@pytest.mark.matrix
@pytest.mark.parametrize("name", SAMPLING)
async def test_sampled_and_resumed_streams(name: str, folder, prompts, assert_exact, soak: bool) -> None:
    fields = {"sampling": SAMPLING[name], "stop_token_ids": (1,) if SAMPLING[name].grammar else ()}
    async with run_worker(folder) as worker:
        turns = [await worker.submit(prompt, 32, **fields) for prompt in prompts[: 40 if soak else 2]]
        for number, prompt in enumerate(prompts[: 3 if soak else 1]):
            first = worker.submit(prompt, 2_000, **fields)

            def interrupt(turn: Turn = first, after: int = 9 - 4 * number) -> None:
                if len(turn.output) >= after:
                    worker.interpreter.cancel(turn.assignment)

            first.on_tokens = interrupt
            assert await first.status() is ResultStatus.CANCELLED
            resumed = await worker.follow_up(first, [], 24, output_start=len(prompt), **fields)
            assert resumed.usage.cached_tokens > 0
            resumed.logprobs[:0] = first.logprobs
            turns.append(resumed)
    await assert_exact(turns)


async def test_an_invalid_grammar_fails_only_its_request(folder, text) -> None:
    async with run_worker(folder) as worker:
        turn = worker.submit(text.prompt(50), 4, sampling=Sampling(grammar="sonnet"), stop_token_ids=(1,))
        assert await turn.status() is ResultStatus.INVALID
        assert "grammar is invalid" in turn.result.error
        await worker.submit(text.prompt(50), 4)
        await worker.wait_idle()


async def test_one_lane_and_four_lanes_agree_on_tokens_and_pages(folder, prompts, text, assert_exact) -> None:
    async with (
        run_worker(folder, lanes=1, cache_tokens=24_000) as serial,
        run_worker(folder, lanes=4, cache_tokens=24_000) as batched,
    ):

        async def run_on_both(requests: list[tuple[int, list[int]]], sampling: Sampling) -> list[Turn]:
            """Run (tenant number, prompt) pairs concurrently on each worker."""
            outputs = []
            states = []
            prefixes = []
            for worker in (serial, batched):
                submit = partial(worker.submit, max_new_tokens=24, sampling=sampling)
                turns = await asyncio.gather(*(submit(prompt, tenant_salt=f"{n:064x}") for n, prompt in requests))
                await worker.wait_idle()
                await assert_exact(turns)
                outputs.append([turn.output for turn in turns])
                states.append(([turn.usage for turn in turns], worker.engine.stats().pages))
                prefixes.append(set(worker.engine.residency_since(None).added))
            assert outputs[0] == outputs[1]
            assert states[0] == states[1]
            assert prefixes[0] == prefixes[1]
            return turns

        # A turn that ends exactly on a page would make the reuse between its branches depend on their timing.
        openings = [prompt for prompt in prompts if (len(prompt) + 24) % 16][:10]
        first = list(enumerate(await run_on_both(list(enumerate(openings)), Sampling())))
        for markers, sampling in (((40, 41), Sampling()), ((42,), SAMPLING["top_k"])):
            requests = [(n, [*turn.tokens, marker, *text.continuation(17)]) for n, turn in first for marker in markers]
            await run_on_both(requests, sampling)
