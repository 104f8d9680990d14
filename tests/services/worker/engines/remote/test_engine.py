"""The remote engine streams, aborts and fails jobs, and stops its worker when the server is down."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

import pytest

from segue.continuation.tenancy import owner
from segue.protocol.messages import FinishReason, Sampling
from segue.supervision import handle_crashes
from segue_worker.engines.base import JobEnded, TokensGenerated
from segue_worker.engines.remote.factory import load_remote_engine
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.driver import Driver, Run, prompt
from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer
from tests.services.worker.harness import SALT, until

GRAMMAR = {"sampling": Sampling(grammar="start: <[10]> <[11]>"), "stop_token_ids": (1,)}
CALLS = "start: (TEXT | <[4]> <[10]> <[11-12]> <[5]>)*\nTEXT: /(?s:.*)/"


@asynccontextmanager
async def driving(server: ScriptedServer, **settings: object) -> AsyncIterator[Driver]:
    engine = await load_remote_engine(WorkerSettings(engine="remote", engine_url=server.url, **settings))
    async with aclosing(engine):
        driver = Driver(engine)
        await engine.warm_up()
        server.automatic = False
        yield driver


@pytest.fixture
async def driver(server: ScriptedServer) -> AsyncIterator[Driver]:
    async with driving(server) as driver:
        yield driver


async def start(driver: Driver, server: ScriptedServer, length: int = 10, **fields: object) -> tuple[Run, Call]:
    return driver.submit(driver.reserve(prompt(length), **fields)), await server.calls.get()


async def ending(driver: Driver, run: Run) -> JobEnded:
    (event,) = (await driver.finish(run)).events_of(JobEnded)
    return event


async def test_a_long_prompt_streams_and_ends_with_the_servers_hits(driver: Driver, server: ScriptedServer) -> None:
    run, call = await start(driver, server, 100_000)
    call.tokens(7, 8, prompt_token_ids=call.body["prompt"])
    await until(lambda: run.tokens == (7, 8))
    call.finish(9, 10, cached_tokens=64)
    assert await ending(driver, run) == JobEnded(run.assignment, FinishReason.LENGTH, cached_tokens=64)
    assert (run.tokens, run.ranges, driver.engine.stats().largest_group.reserved) == ((7, 8, 9, 10), [], 0)


async def test_the_server_is_asked_for_no_more_than_its_context(driver: Driver, server: ScriptedServer) -> None:
    context = driver.info.model.max_context
    driver.submit(driver.reserve(prompt(10), 2 * context))
    assert (await server.calls.get()).body["max_tokens"] == context - 10


@pytest.mark.slow
async def test_every_lane_gets_a_connection_and_cancelling_closes_it(driver: Driver, server: ScriptedServer) -> None:
    runs = [driver.submit(driver.reserve(prompt(10), 1_000)) for _ in range(driver.info.lanes)]
    calls = [await server.calls.get() for _ in runs]
    assert driver.engine.queue_ms() >= 1_000 * driver.engine.decode_costs()[0].step_ms > 0
    for call in calls[::2]:
        call.tokens(7)
    await until(lambda: sum(len(run.tokens) for run in runs) == len(calls[::2]))
    for run in runs:
        driver.engine.cancel(run.assignment)
    for run, call in zip(runs, calls, strict=True):
        assert (await ending(driver, run)).cancelled
        await call.closed.wait()


@pytest.mark.matrix
@pytest.mark.parametrize("turns", range(0, 24, 2))
async def test_a_job_can_be_cancelled_while_it_connects(driver: Driver, turns: int) -> None:
    run = driver.submit(driver.reserve(prompt(10)))
    for _ in range(turns):
        await asyncio.sleep(0)
    driver.engine.cancel(run.assignment)
    assert (await ending(driver, run)).cancelled


async def test_closing_cancels_the_jobs(driver: Driver, server: ScriptedServer) -> None:
    run, call = await start(driver, server)
    await driver.engine.aclose()
    assert run.events[-1] == JobEnded(run.assignment, cancelled=True)
    await call.closed.wait()


async def test_a_broken_stream_fails_only_its_job(driver: Driver, server: ScriptedServer) -> None:
    faults = {
        "ended early": lambda call: call.writer.close(),
        "finish reason 'abort'": lambda call: call.finish(reason="abort"),
        "status 500": lambda call: call.event({"error": {"code": 500, "message": "secret"}}),
        "not in vLLM's format": lambda call: call.event("<html>"),
        "outside the vocabulary of 640": lambda call: call.tokens(640),
        "more tokens than": lambda call: call.tokens(1, 2, 3, 4),
    }
    crashes: list[BaseException] = []
    with handle_crashes(lambda _, error: crashes.append(error)):
        for expected, fault in faults.items():
            run, call = await start(driver, server)
            call.tokens(7)
            fault(call)
            ended = await ending(driver, run)
            assert expected in ended.error and "secret" not in ended.error
            assert (run.tokens, ended.invalid, crashes) == ((7,), False, [])


async def test_a_stream_is_delayed_until_the_server_answers_its_redraw(driver: Driver, server: ScriptedServer) -> None:
    run, call = await start(driver, server, sampling=Sampling(grammar=CALLS), stop_token_ids=(1,), max_new_tokens=9)
    call.tokens(4)
    await until(lambda: run.tokens == (4,))
    assert run.assignment not in driver.engine.stats().delayed_jobs
    call.tokens(20)
    for token in (10, 11):
        call = await server.calls.get()
        assert run.assignment in driver.engine.stats().delayed_jobs
        (call.finish if call.body["max_tokens"] == 1 else call.tokens)(token)
    await until(lambda: run.tokens == (4, 10, 11))
    assert run.assignment not in driver.engine.stats().delayed_jobs


async def test_a_refusal_is_invalid_and_quotes_no_input(driver: Driver, server: ScriptedServer) -> None:
    for fields, message in (({}, "temperature is too high {'input': 'secret'}"), (GRAMMAR, "Grammar error: secret")):
        run, call = await start(driver, server, **fields)
        call.respond(400, {"error": {"message": message}})
        ended = await ending(driver, run)
        assert ended.invalid and message.split()[0].lower() in ended.error and "secret" not in ended.error


async def test_an_idle_worker_stops_when_its_server_is_down(driver: Driver, server: ScriptedServer) -> None:
    crashes: list[BaseException] = []
    with handle_crashes(lambda _, error: crashes.append(error)):
        server.healthy = False
        await until(lambda: crashes)
        await driver.engine.aclose()
    assert f"{server.url} is down" in str(crashes[0])
    assert driver.running_at_failure == []


@pytest.mark.matrix
@pytest.mark.parametrize(("answer", "allowed"), [((10, 11, 1), 3), ((10, 1), 1), ((12, 11, 1), 0), ((10, 11, 600), 2)])
async def test_a_non_preemptible_answer_fails_before_a_token_that_breaks_its_grammar(
    driver: Driver, server: ScriptedServer, answer: tuple[int, ...], allowed: int
) -> None:
    run, call = await start(driver, server, non_preemptible=True, **GRAMMAR)
    call.finish(*answer, reason="stop")
    ended = await ending(driver, run)
    assert "structured_outputs" in call.body and server.calls.empty()
    assert (run.tokens, "enable_in_reasoning" in ended.error) == (answer[:allowed], allowed < len(answer))


async def test_a_server_that_ignores_grammars_runs_only_resumable_answers(server: ScriptedServer) -> None:
    server.follows_grammars = False
    async with driving(server) as driver:
        ended = await ending(driver, driver.submit(driver.reserve(prompt(10), non_preemptible=True, **GRAMMAR)))
        assert ended.invalid and "--structured-outputs-config" in ended.error and server.calls.empty()
        _, call = await start(driver, server, **GRAMMAR)
        assert "structured_outputs" not in call.body


async def resume_in_call(driver: Driver, server: ScriptedServer, limit: int = 10, **sampling: Any) -> tuple[Run, Call]:
    """Resume an answer that has written some text and the start token of a call."""
    fields = {"sampling": Sampling(grammar=CALLS, **sampling), "stop_token_ids": (1,), "output_start": 1}
    return driver.submit(driver.reserve((9, 50, 4), limit, **fields)), await server.calls.get()


def scored(*logprobs: float) -> dict[str, object]:
    return {"token_logprobs": logprobs, "top_logprobs": [{}] * len(logprobs)}


async def test_a_resumed_answer_that_follows_its_grammar_is_one_request(driver: Driver, server: ScriptedServer) -> None:
    run, call = await resume_in_call(driver, server)
    call.tokens(10, 12)
    call.finish(5, 51, 1, reason="stop", cached_tokens=2)
    assert await ending(driver, run) == JobEnded(run.assignment, FinishReason.STOP, cached_tokens=2)
    assert run.tokens == (10, 12, 5, 51, 1) and "structured_outputs" not in call.body and server.calls.empty()


@pytest.mark.matrix
@pytest.mark.parametrize("forbidden", [13, 1, 4, 600])
async def test_a_forbidden_token_is_drawn_again(driver: Driver, server: ScriptedServer, forbidden: int) -> None:
    run, first = await resume_in_call(driver, server, logprobs=1, min_tokens=6)
    first.tokens(10, forbidden, 5, logprobs=scored(-1, -9, -9))
    await first.closed.wait()

    redraw = await server.calls.get()
    assert redraw.body.items() >= {"prompt": [9, 50, 4, 10], "max_tokens": 1, "allowed_token_ids": [11, 12]}.items()
    redraw.finish(12, logprobs=scored(-2), cached_tokens=3)

    rest = await server.calls.get()
    assert rest.body == first.body | {"prompt": [9, 50, 4, 10, 12], "max_tokens": 8, "min_tokens": 2}
    rest.finish(5, 51, 1, reason="stop", logprobs=scored(-3, -4, -5), cached_tokens=4)
    assert await ending(driver, run) == JobEnded(run.assignment, FinishReason.STOP)
    logprobs = [entry.logprob for event in run.events_of(TokensGenerated) for entry in event.logprobs]
    assert (run.tokens, logprobs) == ((10, 12, 5, 51, 1), [-1, -2, -3, -4, -5])
    assert (run.computed_tokens, redraw.body["cache_salt"]) == (3, first.body["cache_salt"])


@pytest.mark.parametrize(
    ("limit", "answer", "redrawn", "reason"),
    [(1, (13,), 10, FinishReason.LENGTH), (10, (10, 11, 5, 5), 1, FinishReason.STOP)],
)
async def test_a_redrawn_token_can_end_the_answer(
    driver: Driver, server: ScriptedServer, limit: int, answer: tuple[int, ...], redrawn: int, reason: FinishReason
) -> None:
    run, call = await resume_in_call(driver, server, limit)
    call.finish(*answer)
    (await server.calls.get()).finish(redrawn, reason=reason.name.lower())
    assert await ending(driver, run) == JobEnded(run.assignment, reason)
    assert run.tokens == (*answer[:-1], redrawn) and server.calls.empty()


async def test_a_server_that_ignores_the_mask_fails_the_answer(driver: Driver, server: ScriptedServer) -> None:
    run, call = await resume_in_call(driver, server)
    call.tokens(13)
    (await server.calls.get()).finish(13)
    ended = await ending(driver, run)
    assert ended.invalid and "enable_in_reasoning" in ended.error and not run.events_of(TokensGenerated)


@pytest.mark.matrix
@pytest.mark.parametrize("turns", range(8))
async def test_a_job_can_be_cancelled_at_a_forbidden_token(driver: Driver, server: ScriptedServer, turns: int) -> None:
    run, call = await resume_in_call(driver, server)
    call.tokens(10, 13)
    while not run.tokens:  # noqa: ASYNC110
        await asyncio.sleep(0)
    for _ in range(turns):
        await asyncio.sleep(0)
    driver.engine.cancel(run.assignment)
    assert (await ending(driver, run)).cancelled and run.tokens == (10,)
    await call.closed.wait()


@pytest.mark.parametrize("by_position", [True, False])
async def test_a_resumed_answer_never_repeats_its_first_draws(server: ScriptedServer, by_position: bool) -> None:
    server.draws_by_position = by_position
    async with driving(server) as driver:
        (_, first), (_, resumed) = await start(driver, server), await start(driver, server, output_start=5)
    assert resumed.body.get("seed") == (first.body["seed"] if by_position else None)


async def test_routers_learn_recent_prefixes_up_to_the_size_of_the_cache(
    driver: Driver, server: ScriptedServer
) -> None:
    async def generate(length: int, **fields: object) -> Run:
        run, call = await start(driver, server, length, **fields)
        call.finish(7, 8, 9, 10)
        return await driver.finish(run)

    await generate(766)
    first = driver.engine.residency_since(None)
    assert sorted(prefix.end for prefix in first.added) == [256, 512, 768], "the output completes the last chunk"
    assert (await generate(600)).reservation.cached_tokens == 512
    assert (await generate(600, tenant_salt="ee" * 32)).reservation.cached_tokens == 0
    update = driver.engine.residency_since(first.version)
    assert (len(update.added), update.snapshot) == (2, False)
    assert list(update.removed) == [prefix.hash for prefix in first.added if prefix.end == 768]


async def test_a_purge_changes_the_cache_salt_of_one_tenant_and_forgets_its_prefixes(
    driver: Driver, server: ScriptedServer
) -> None:
    async def generate(**fields: object) -> str:
        run, call = await start(driver, server, 300, **fields)
        call.finish(7, 8, 9, 10)
        await driver.finish(run)
        return call.body["cache_salt"]

    other_salt = await generate(tenant_salt="ee" * 32)
    others = driver.engine.residency_since(None).added
    old_salt = await generate()
    running, call = await start(driver, server, 600)
    assert list(driver.engine.purge(owner(SALT))) == [running.assignment]
    call.finish(7, 8, 9, 10)
    assert len((await driver.finish(running)).tokens) == 4
    assert driver.engine.residency_since(None).added == others
    assert old_salt != await generate() == await generate()
    assert await generate(tenant_salt="ee" * 32) == other_salt
