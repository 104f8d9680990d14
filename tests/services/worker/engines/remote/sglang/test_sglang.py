"""The worker recognizes SGLang, and translates or refuses what SGLang would otherwise ignore or misread.

`tests/e2e/test_remote_sglang.py` checks the same against real servers.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from segue.protocol.common import FinishReason, Sampling
from segue.service.errors import StartError
from segue.supervision import handle_crashes
from segue_worker.engines.base import JobStarted
from segue_worker.engines.remote import health
from tests.services.worker.engines.driver import Driver, prompt
from tests.services.worker.engines.remote.jobs import driving, ending, start
from tests.services.worker.engines.remote.scripted_sglang import NOT_READY, ScriptedSglang, refuse
from tests.services.worker.engines.remote.test_answer import overtake
from tests.support.polling import until

EOS = 1
STOP = 2


async def test_the_url_is_enough_to_find_the_model_and_its_limits(server: ScriptedSglang, folder: Path) -> None:
    server.ranks = 3
    async with driving(server) as driver:
        info = driver.info
        assert driver.engine._server.capabilities.cache_tokens == 8_192
    assert (info.served_model_name, info.folder, info.model.max_context, info.ranks) == ("served", folder, 4_090, 3)
    assert "sglang-1_0_1" in info.model.variant
    assert "seed" in info.non_preemptible_features


@pytest.mark.parametrize("is_hierarchical", [False, True])
async def test_a_hierarchical_cache_counts_as_offloading(server: ScriptedSglang, is_hierarchical: bool) -> None:
    server.info = {"enable_hierarchical_cache": is_hierarchical}
    async with driving(server) as driver:
        stats = driver.engine.stats()
    assert (stats.server_offloads, stats.server_pages.total) == (is_hierarchical, 8_192 // 256)


@pytest.mark.parametrize("info", [{"version": "0.5.2"}, {"frontend": "rust"}], ids=str)
async def test_a_server_that_may_ignore_the_cache_salt_is_refused(server: ScriptedSglang, info: dict[str, str]) -> None:
    server.info = info
    with pytest.raises(StartError, match=r"SGLang 1\.0 or later with its Python front end"):
        async with driving(server):
            pass


async def test_a_server_that_once_failed_another_clients_health_check_becomes_ready(server: ScriptedSglang) -> None:
    server.failed_health_check = True
    async with driving(server, startup_wait_s=0.01):
        assert not server.failed_health_check


async def test_the_worker_waits_for_the_servers_warm_up(server: ScriptedSglang) -> None:
    async def become_ready() -> None:
        await until(lambda: server.readiness_checks)
        server.health = (200, "")

    server.health = NOT_READY
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(become_ready())
        async with driving(server):
            assert server.readiness_checks > 1


@pytest.mark.parametrize(("name", "value"), [("logprobs", 1), ("repetition_penalty", 1.5)])
async def test_what_it_cannot_do_is_invalid(driver: Driver, server: ScriptedSglang, name: str, value: float) -> None:
    ended = await ending(driver, driver.submit(driver.reserve(prompt(10), sampling=Sampling(**{name: value}))))
    assert ended.invalid and "SGLang" in ended.error and name in ended.error
    assert server.calls.empty()


async def test_min_tokens_with_a_grammar_is_invalid(driver: Driver) -> None:
    run = driver.reserve(prompt(10), sampling=Sampling(grammar='start: "a"', min_tokens=2), stop_token_ids=(STOP,))
    ended = await ending(driver, driver.submit(run))
    assert ended.invalid and "min_tokens" in ended.error


async def test_a_stream_that_later_ones_overtake_may_be_preempted(driver: Driver, server: ScriptedSglang) -> None:
    run, call = await start(driver, server)
    call.tokens(10)
    await until(lambda: run.tokens)
    await overtake(driver, server)
    assert run.assignment in driver.engine.stats().delayed_jobs


async def test_its_refusal_is_passed_on_without_the_requests_data(driver: Driver, server: ScriptedSglang) -> None:
    run, call = await start(driver, server)
    refuse(call, "too long {'input': 'secret'}")
    ended = await ending(driver, run)
    assert (ended.invalid, ended.error) == (True, "the SGLang server refused the request: too long")


async def test_an_adapter_is_selected_by_lora_path(driver: Driver, server: ScriptedSglang) -> None:
    _, base = await start(driver, server)
    _, adapter = await start(driver, server, fingerprint=driver.info.adapters["sql"].fingerprint)
    assert "lora_path" not in base.body
    assert (adapter.body["model"], adapter.body["lora_path"]) == ("served", "sql")


async def test_an_answer_continues_past_the_models_own_eos(driver: Driver, server: ScriptedSglang) -> None:
    run, call = await start(driver, server, stop_token_ids=(STOP,))
    assert not call.body["ignore_eos"]
    call.finish(7, EOS, reason="stop")
    second = await server.calls.get()
    assert second.body["prompt"] == [*prompt(10), 7, EOS]
    second.finish(STOP, reason="stop")
    assert (await ending(driver, run)).finish_reason is FinishReason.STOP
    assert run.tokens == (7, EOS, STOP)

    _, without_stop_tokens = await start(driver, server)
    assert without_stop_tokens.body["ignore_eos"]


async def test_a_made_up_eos_is_an_error(driver: Driver, server: ScriptedSglang) -> None:
    run, call = await start(driver, server, stop_token_ids=(EOS,))
    call.finish(EOS, reason="stop", matched_stop="NaN happened")
    assert "invalid token" in (await ending(driver, run)).error
    assert not run.tokens


async def test_a_missing_count_of_cached_tokens_is_zero(driver: Driver, server: ScriptedSglang) -> None:
    run, call = await start(driver, server)
    call.tokens(7, 7, 7, 7, finish_reason="length")
    call.event({"choices": [], "usage": {"prompt_tokens": 10}})
    call.event("[DONE]")
    assert (await ending(driver, run)).cached_tokens == 0


@pytest.mark.parametrize("is_deterministic", [False, True])
async def test_a_seed_is_sent_only_where_it_matters(server: ScriptedSglang, is_deterministic: bool) -> None:
    server.info = {"enable_deterministic_inference": is_deterministic}
    sampling = Sampling(temperature=1.0, seed=7)
    async with driving(server) as driver:
        _, unseeded = await start(driver, server, sampling=sampling)
        _, seeded = await start(driver, server, sampling=replace(sampling, has_client_seed=True))
    assert ("seed" in unseeded.body) == is_deterministic
    assert "seed" in seeded.body
    assert seeded.body["top_k"] > driver.info.model.vocab_size


async def test_without_llguidance_a_bias_replaces_a_forbidden_token(server: ScriptedSglang) -> None:
    server.follows_grammars = False
    sampling = Sampling(grammar="start: <[10,11]> /(?s:.*)/", logit_bias=((11, 1.0), (50, 100.0)))
    async with driving(server) as driver:
        run, call = await start(driver, server, sampling=sampling, stop_token_ids=(STOP,))
        call.tokens(50)
        redraw = await server.calls.get()
        assert redraw.body["logit_bias"] == {"10": 1_000, "11": 1_001}

        refuse(redraw, "failed to compile the grammar")
        ended = await ending(driver, run)
    assert ended.invalid and "--grammar-backend llguidance" in ended.error


async def test_a_job_starts_before_the_response_which_comes_only_with_a_token(
    driver: Driver, server: ScriptedSglang
) -> None:
    run, _ = await start(driver, server)
    await until(lambda: run.events_of(JobStarted))


async def test_after_sigterm_it_is_silent_despite_its_tokens_and_no_prompt_is_blamed(
    server: ScriptedSglang, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "_INTERVAL_S", 0.01)
    monkeypatch.setattr(health, "_MAX_SILENCE_S", 1_000.0)
    exits: list[BaseException] = []
    with handle_crashes(lambda _, error: exits.append(error)):
        async with driving(server) as driver:
            run, call = await start(driver, server)
            server.health = NOT_READY
            await until(lambda: driver.engine._health._is_not_ready and driver.engine.stats().silence_ms > 200)
            call.tokens(7)
            await until(lambda: run.tokens)
            assert driver.engine.stats().silence_ms > 200

            monkeypatch.setattr(health, "_MAX_SILENCE_S", 0.0)
            await until(lambda: exits)
            assert "the SGLang server" in str(exits[0])
            assert driver.running_at_failure is None
