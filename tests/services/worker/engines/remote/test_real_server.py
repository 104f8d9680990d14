"""On a stock `vllm serve`, a resumed answer follows its grammar, and no sampling parameters end the engine.

The Rust front end also has the ranks, cache hits, aborts and failures that the engine expects of the Python one.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import shlex
import signal
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from tokenizers import Tokenizer

from segue.protocol.common import FinishReason, Sampling
from segue.supervision import handle_crashes
from segue_cli.embedded.polling import poll
from segue_worker.engines.base import JobEnded, TokensGenerated
from segue_worker.engines.remote import answer, completions, engine
from segue_worker.engines.remote.factory import load_remote_engine
from segue_worker.engines.remote.kinds.vllm import Vllm
from segue_worker.engines.remote.probes import Prober
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.driver import Driver, Run, prompt
from tests.support import polling
from tests.support.engines import (
    VLLM_032_V1,
    VLLM_036,
    VLLM_036_RUST,
    VLLM_BLOCK_SIZE,
    VLLM_BUILDS,
    VllmBuild,
    distinct,
)
from tests.support.random_models import write_model_with_vocabulary, write_random_model
from tests.support.vllm_server import VllmServer, vllm_servers

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

OPEN = 4
CLOSE = 5
LENGTH = 10
SCHEMA = {"type": "array", "items": {"enum": [1, 2, 3]}, "minItems": 2, "maxItems": 2}
CALLS = [
    {"lark_grammar": f"start: (TEXT | <[{OPEN}]> @call <[{CLOSE}]>)*\nTEXT: /(?s:.*)/"},
    {"name": "call", "json_schema": SCHEMA | {"x-guidance": {"whitespace_flexible": False}}},
]


def logprobs(run: Run) -> list[float]:
    return [entry.logprob for event in run.events_of(TokensGenerated) for entry in event.logprobs]


def grammar_arguments(build: VllmBuild) -> list[str]:
    return shlex.split(Vllm.grammar_flag) if build.rust_front_end else []


@pytest.mark.parametrize("build", distinct(VLLM_032_V1, VLLM_036, VLLM_036_RUST), ids=str)
async def test_redraws_repeat_the_servers_own_constrained_answer(
    build: VllmBuild, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write_random_model(tmp_path / "model")
    monkeypatch.setattr(polling, "TIMEOUT_S", 900.0)
    requests = Mock(wraps=completions.request_body)
    monkeypatch.setattr(answer, "request_body", requests)
    # Only the V2 runner's draws depend on the position alone. The bias makes a random model begin calls.
    draws = {"temperature": 1.0, "seed": 7} if build.runner == "v2" else {}
    sampling = Sampling(grammar=json.dumps({"grammars": CALLS}), logit_bias=((OPEN, 8.0),), logprobs=1, **draws)
    fields = {"sampling": sampling, "stop_token_ids": (1,), "output_start": 20}
    async with vllm_servers(build, folder, 1, *grammar_arguments(build), sink=print) as (server,):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=900)
        async with aclosing(await load_remote_engine(settings)) as remote:
            driver = Driver(remote)
            whole = await driver.generate(prompt(20), LENGTH, **fields)
            assert whole.events[-1].finish_reason is FinishReason.LENGTH and requests.call_count == 1
            opened = whole.tokens.index(OPEN) + 1
            call = whole.tokens[opened : whole.tokens.index(CLOSE)]
            assert len(json.loads(Tokenizer.from_file(str(folder / "tokenizer.json")).decode(call))) == 2
            scored = await driver.generate(prompt(20) + whole.tokens, 1, sampling=Sampling(prompt_logprobs=1))
            expected = list(scored.events_of(TokensGenerated)[0].prompt_logprobs.logprobs)

            with monkeypatch.context() as patch:  # One stream now counts as many, so events carry several tokens.
                patch.setattr(engine, "_MAX_SERVER_EVENTS_PER_STEP", 1 / 4)
                batched = await driver.generate(prompt(20), LENGTH, **fields)
            assert len(batched.events_of(TokensGenerated)) <= 4 and batched.tokens == whole.tokens
            assert logprobs(batched) == pytest.approx(logprobs(whole), abs=1e-3)

            # Without grammars, a forbidden token is replaced by a request of its own.
            for follows_grammars in (True, False):
                monkeypatch.setattr(Prober, "_follows_grammars", AsyncMock(return_value=follows_grammars))
                async with aclosing(await load_remote_engine(settings)) as resuming:
                    requests.reset_mock()
                    rest = await Driver(resuming).generate(
                        prompt(20) + whole.tokens[:opened], LENGTH - opened, **fields
                    )
                assert rest.events[-1] == JobEnded(rest.assignment, FinishReason.LENGTH) and requests.call_count > 1
                assert rest.tokens == whole.tokens[opened:]
                if not follows_grammars:  # The server reports logprobs after a grammar's mask, but before this one.
                    assert logprobs(rest) == pytest.approx(expected[-len(rest.tokens) :], abs=1e-3)

            # A request that begins with the tokenizer's EOS needs a grammar that may end there.
            ending = {"sampling": Sampling(grammar="start: <[10]>"), "stop_token_ids": (1,), "output_start": 20}
            ended = await driver.generate((*prompt(20), 10), LENGTH, **ending)
            assert ended.tokens == (1,) and ended.events[-1].finish_reason is FinishReason.STOP


VOCABULARY = 2_048


def bias(count: int, value: float) -> tuple[tuple[int, float], ...]:
    return tuple((token, value) for token in range(count))


def stops(count: int) -> tuple[int, ...]:
    return tuple(range(300, 300 + count))  # The model's EOS is not among them, so the server adds it.


AT_LIMITS = {
    "temperature": (0.0, 1e-30, 0.005, 0.01, 2.0),
    "top_p": (1e-45, 1e-6, 1 - 1e-7, 1.0),
    "top_k": (1, VOCABULARY - 1, VOCABULARY, 2**31 - 1),
    "min_p": (1e-45, 1.0),
    "repetition_penalty": (0.001, 1_000.0),
    "presence_penalty": (-2.0, 2.0),
    "frequency_penalty": (-2.0, 2.0),
    "seed": (0, 2**63, 2**64 - 1),
    "min_tokens": (1, 2, 2**31 - 1),
    "logprobs": (1, 21),
    "prompt_logprobs": (1, 21),
    "logit_bias": (bias(512, 1.0), bias(1_023, 100.0), bias(1_024, -100.0), ((VOCABULARY - 1, 1e30),)),
    "grammar": ("start: <[10]>*", "start: <[10]>", "start: /(?s:.*)/"),
    "stop_token_ids": (stops(95), stops(96), (1, VOCABULARY - 1, VOCABULARY, 2**32 - 1), (1, 1)),
}
BEYOND_LIMITS = [
    {"temperature": 2.01},
    {"top_p": 1.01},
    {"min_p": 1.01},
    {"repetition_penalty": -1.0},
    {"presence_penalty": 2.01},
    {"frequency_penalty": -2.01},
    {"logprobs": 22},
    {"logprobs": VOCABULARY + 1},
    {"prompt_logprobs": 22},
    {"logit_bias": bias(1_025, 1.0)},
    {"logit_bias": ((VOCABULARY, 1.0),)},
    *({"min_tokens": least, "stop_token_ids": stops(count)} for least in (0, 1) for count in (97, 127, 128, 129)),
]


@pytest.mark.parametrize("build", [*VLLM_BUILDS, VLLM_036_RUST], ids=str)
async def test_sampling_parameters_at_and_around_their_limits_leave_the_server_alive(
    build: VllmBuild, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polling, "TIMEOUT_S", 900.0)
    rng = random.Random(0)
    alone = [{name: value} for name, values in AT_LIMITS.items() for value in values]
    combined = [
        {name: rng.choice(values) for name, values in AT_LIMITS.items() if rng.random() < share}
        for share in (0.3, 0.6, 1.0) * 20
    ]

    async def run(case: dict[str, object], earlier_output: tuple[int, ...] = ()) -> JobEnded:
        fields = {"temperature": 1.0, **case}
        stop_token_ids = fields.pop("stop_token_ids", (1,))
        job = {"sampling": Sampling(**fields), "stop_token_ids": stop_token_ids, "output_start": 4}
        return (await driver.generate(prompt(4) + earlier_output, max_new_tokens=2, **job)).events[-1]

    folder = write_model_with_vocabulary(tmp_path, VOCABULARY)
    async with vllm_servers(build, folder, 1, *grammar_arguments(build), sink=print) as (server,):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=900)
        async with aclosing(await load_remote_engine(settings)) as remote:
            driver = Driver(remote)
            for case in BEYOND_LIMITS:
                assert (await run(case)).invalid, case
            for case in alone + combined:
                assert (await run(case)).error == "", case
            for case in combined:
                assert (await run(case, earlier_output=(10,))).error == "", case
        assert driver.running_at_failure is None


ENDLESS = 4_000
"""An answer of this many tokens outlasts a test."""


@asynccontextmanager
async def rust_front_end(folder: Path, *arguments: str) -> AsyncIterator[tuple[VllmServer, Driver]]:
    async with vllm_servers(VLLM_036_RUST, write_random_model(folder), 1, *arguments, sink=print) as (server,):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=900)
        async with aclosing(await load_remote_engine(settings)) as remote:
            driver = Driver(remote)
            await remote.warm_up()
            yield server, driver


async def start_endless_answer(driver: Driver, seed: int) -> Run:
    run = driver.submit(driver.reserve(prompt(20, seed), ENDLESS))
    await polling.until(lambda: run.tokens)
    return run


async def test_the_rust_front_end_keeps_ranks_and_tenants_apart_and_aborts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polling, "TIMEOUT_S", 900.0)
    ranks = (0, 1)
    length = 600
    cached = length // VLLM_BLOCK_SIZE * VLLM_BLOCK_SIZE
    async with rust_front_end(tmp_path, "--data-parallel-size=2", "--enable-prompt-tokens-details") as (server, driver):

        async def rank_and_hits(seed: int, **fields: object) -> tuple[int, int]:
            before = [await server.requests(rank) for rank in ranks]
            run = await driver.generate(prompt(length, seed), 1, **fields)
            async for _ in poll("the server has counted the request"):
                used = [rank for rank in ranks if await server.requests(rank) > before[rank]]
                if used:
                    break
            return *used, run.events[-1].cached_tokens

        first_turns = {seed: await rank_and_hits(seed) for seed in range(4)}
        assert set(first_turns.values()) == {(0, 0), (1, 0)}
        for seed in sorted(first_turns, key=first_turns.get):  # This order keeps a round robin from passing.
            assert await rank_and_hits(seed) == (first_turns[seed][0], cached)
        strangers = [await rank_and_hits(0, tenant_salt=digit * 64) for digit in "1234"]
        assert set(strangers) == {(0, 0), (1, 0)}  # They reach the prompt's rank too, and find nothing there.

        stopped = await driver.generate(prompt(20), sampling=Sampling(logit_bias=((9, 100.0),)), stop_token_ids=(9,))
        assert stopped.tokens == (9,) and stopped.events[-1].finish_reason is FinishReason.STOP
        past_eos = await driver.generate(prompt(20), 2, sampling=Sampling(logit_bias=((1, 100.0),)))
        assert past_eos.tokens == (1, 1)

        constrained = {"sampling": Sampling(grammar="start: <[10]>"), "stop_token_ids": (1,), "non_preemptible": True}
        refused = (await driver.generate(prompt(20), **constrained)).events[-1]
        assert refused.invalid and Vllm.grammar_flag in refused.error

        generated = await server.metric("generation_tokens_total")
        endless = await start_endless_answer(driver, seed=5)
        async for _ in poll("the server counts the request as running"):
            if await server.metric("num_requests_running"):
                break
        driver.engine.cancel(endless.assignment)
        async for _ in poll("the server has aborted the request"):
            if not await server.metric("num_requests_running"):
                break
        assert await server.metric("generation_tokens_total") - generated < ENDLESS / 2


@pytest.mark.parametrize("fault", ["SIGTERM", "kill -9", "engine crash"])
async def test_behind_the_rust_front_end_only_an_engines_crash_blames_a_prompt(
    fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polling, "TIMEOUT_S", 900.0)
    exits = []
    with handle_crashes(lambda _, error: exits.append(error)):
        async with rust_front_end(tmp_path, "--shutdown-timeout=5") as (server, driver):
            run = await start_endless_answer(driver, seed=0)
            if fault == "SIGTERM":  # Kubernetes sends this only to the main process.
                os.kill(server.child.pid, signal.SIGTERM)
            elif fault == "kill -9":
                server.child.kill()
            else:
                server.crash_engine()
            await polling.until(lambda: exits)
            assert driver.running_at_failure == ([run.assignment] if fault == "engine crash" else None)


@pytest.mark.parametrize("build", distinct(VLLM_036, VLLM_036_RUST), ids=str)
async def test_a_full_server_ends_jobs_as_full_and_delays_a_workers_start(
    build: VllmBuild, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(polling, "TIMEOUT_S", 900.0)
    async with vllm_servers(build, write_random_model(tmp_path), 1, "--max-num-queued-reqs=1", sink=print) as (server,):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=900, startup_wait_s=900)
        async with aclosing(await load_remote_engine(settings)) as remote:
            driver = Driver(remote)
            # Of simultaneous requests, vLLM can refuse some only after their status 200.
            runs = [driver.submit(driver.reserve(prompt(20, seed), ENDLESS)) for seed in range(8)]
            await polling.until(lambda: all(run.tokens or run.events_of(JobEnded) for run in runs))
            ends = [event for run in runs for event in run.events_of(JobEnded)]
            assert ends and all(event.full for event in ends), ends

            caplog.clear()
            loading = asyncio.create_task(load_remote_engine(settings))
            await polling.until(lambda: "waiting for room" in caplog.text or loading.done())
            assert not loading.done()
        async with aclosing(await loading) as second:
            assert second.describe() == driver.info


@pytest.mark.parametrize("reports_hits", [True, False], ids=["by usage", "by metrics"])
@pytest.mark.parametrize("has_connector", [False, True])
async def test_a_kv_connector_that_ignores_salts_is_reported(
    has_connector: bool, reports_hits: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    storage = {"shared_storage_path": str(tmp_path / "kv")}
    connector = {"kv_connector": "ExampleConnector", "kv_role": "kv_both", "kv_connector_extra_config": storage}
    arguments = [Vllm.cached_tokens_flag] if reports_hits else []
    if has_connector:
        arguments.append(f"--kv-transfer-config={json.dumps(connector)}")
    async with vllm_servers(VLLM_032_V1, write_random_model(tmp_path / "model"), 1, *arguments, sink=print) as (
        server,
    ):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=900)
        async with aclosing(await load_remote_engine(settings)) as remote:
            await remote.warm_up()
    assert ("ignores cache_salt" in caplog.text) == has_connector
    assert "is unverified" not in caplog.text


async def test_a_burst_of_sampled_requests_does_not_crash_the_v1_runner(tmp_path: Path) -> None:
    """On a CPU, that runner fails if a seeded prompt's prefill is split between steps, as it is in a burst."""
    folder = write_random_model(tmp_path / "model")
    async with vllm_servers(VLLM_032_V1, folder, 1, "--max-num-batched-tokens=256", sink=print) as (server,):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=900)
        async with aclosing(await load_remote_engine(settings)) as remote:
            driver = Driver(remote)
            await remote.warm_up()
            runs = [
                driver.submit(driver.reserve(prompt(100, seed), 4, sampling=Sampling(temperature=1.0, seed=seed)))
                for seed in range(256)
            ]
            assert [len((await driver.finish(run)).tokens) for run in runs] == [4] * 256
