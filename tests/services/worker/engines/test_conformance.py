"""The contract of `engines.base.Engine`, checked against every engine through that interface alone.

To test a new engine, add it to `MODEL_ENGINES` and the `engine_factory` fixture.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import threading
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from segue.continuation.tenancy import owner
from segue.image_rules import TextOnly
from segue.images import Image
from segue.protocol.common import AssignmentId, DeclineReason, FinishReason, Sampling, Tier
from segue.protocol.worker_messages import TierCost
from segue_cli.embedded.models import SMALL_MODEL, default_cache
from segue_worker.engines.base import (
    AdmissionError,
    JobEnded,
    JobStarted,
    PrefillFinished,
    RangeCompleted,
    Reservation,
    TokensGenerated,
)
from segue_worker.engines.echo.engine import EchoEngine
from segue_worker.engines.native.factory import allocate_kv_cache, build_native_engine
from segue_worker.engines.native.model.load import load
from segue_worker.engines.vllm.engine import VllmEngine
from segue_worker.engines.warm_up import build_test_prompt
from segue_worker.models.tiny import write_tiny
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.driver import NEW_TOKENS, Driver, prompt
from tests.services.worker.engines.vllm.shared_host import shared_host
from tests.services.worker.harness import SALT, assert_no_pages_in_use, stored_chain
from tests.support.engines import DEVICE, vllm_settings
from tests.support.polling import until
from tests.support.random_models import SLIDING_WINDOW_MODEL, write_random_model

SETTINGS = WorkerSettings(
    lanes=4,
    max_num_batched_tokens=256,
    threads=1,
    kv_cache_bytes="4MiB",
    echo_prefill_ms=0.001,
    echo_decode_ms=0.1,
)
MODEL_ENGINES = [
    "native",
    pytest.param("vllm", marks=pytest.mark.vllm),
    pytest.param("vllm-smollm2", marks=[pytest.mark.vllm, pytest.mark.slow]),
]
needs_model = pytest.mark.parametrize("engine_factory", MODEL_ENGINES, indirect=True)


def settings_for_vllm(name: str, folder: Path) -> WorkerSettings:
    """Return settings with a cache of about 2,700 tokens."""
    if name == "vllm-smollm2":
        model = {"model": SMALL_MODEL, "cache_dir": default_cache(), "kv_cache_bytes": "120MiB"}
    else:
        model = {"model": str(write_random_model(folder, **SLIDING_WINDOW_MODEL)), "kv_cache_bytes": "4MiB"}
    return WorkerSettings(**SETTINGS.model_dump(exclude_unset=True) | vllm_settings() | model, max_context=2_048)


@pytest.fixture(scope="module", params=[*MODEL_ENGINES, "echo"])
async def engine_factory(request, tmp_path_factory):
    """A function that builds an engine with an empty cache. It may close the previous engine."""
    folder = tmp_path_factory.mktemp("models") / "tiny"
    if request.param == "echo":
        yield partial(EchoEngine, SETTINGS, num_pages=192)
    elif request.param == "native":
        write_tiny(folder)
        model = load(folder, DEVICE, "float32")
        yield lambda: build_native_engine(SETTINGS, folder, model, allocate_kv_cache(SETTINGS, model))
    else:
        async with shared_host(settings_for_vllm(request.param, folder)) as new_engine:
            yield new_engine


@pytest.fixture
async def new_driver(engine_factory):
    """Start engines on demand. After the test, check the rules that hold for every job."""
    drivers: list[Driver] = []
    async with AsyncExitStack() as cleanup:

        async def start() -> Driver:
            engine = engine_factory()
            drivers.append(await Driver.with_host_memory(await engine if inspect.isawaitable(engine) else engine))
            cleanup.push_async_callback(drivers[-1].engine.aclose)
            return drivers[-1]

        yield start
    for driver in drivers:
        assert_no_pages_in_use(driver.engine)
        assert driver.sink_threads <= {threading.current_thread()}, "events arrive on the event loop"
        for run in driver.runs.values():
            assert run.events_of(JobEnded) == run.events[-1:], "JobEnded comes once, and last"


@pytest.fixture
async def driver(new_driver) -> Driver:
    return await new_driver()


async def test_warm_up_provides_costs_and_leaves_nothing_behind(driver: Driver) -> None:
    engine = driver.engine
    await engine.warm_up()
    assert engine.prefill_costs() and engine.decode_costs()
    assert not driver.sink_threads and not engine.residency_since(None).added
    assert set(engine.stats().pages) == {group.name for group in driver.info.model.groups}
    assert all(pages.free == pages.total for pages in engine.stats().pages.values())
    assert engine.queue_ms() == 0
    tokens = prompt(600)
    restoring = driver.reserve(tokens, chain=stored_chain(driver.info.model, tokens[:256]))
    assert engine.queue_ms() > 0
    await driver.finish(driver.submit(restoring))


async def test_a_test_prompt_replaces_the_costs_and_leaves_nothing_behind(driver: Driver) -> None:
    engine = driver.engine
    await engine.warm_up()
    before = engine.stats()
    request = build_test_prompt(max_tokens=1_024, vocab=driver.info.model.vocab_size)

    engine.forget_costs()
    run = driver.submit(driver.reserve(request.tokens, request.max_new_tokens, tenant_salt=request.tenant_salt))
    engine.purge(owner(request.tenant_salt))
    await driver.finish(run)

    assert len(run.tokens) == request.max_new_tokens
    assert not run.ranges and not engine.residency_since(None).added
    assert engine.stats().prefilled_tokens == before.prefilled_tokens
    assert engine.prefill_costs()
    if not isinstance(engine, EchoEngine):  # Its costs are configured.
        assert [cost.lanes for cost in engine.decode_costs()] == [1]


async def test_events_follow_the_documented_order(driver: Driver) -> None:
    page = driver.info.page_size
    run = await driver.generate(prompt(500), max_new_tokens=24 + page, sampling=Sampling(logprobs=2))
    milestones = run.events_of(JobStarted | PrefillFinished | TokensGenerated | JobEnded)
    order = [event_type for event_type, _ in itertools.groupby(map(type, milestones))]
    assert order == [JobStarted, PrefillFinished, TokensGenerated, JobEnded]
    assert run.events[-1] == JobEnded(run.assignment, FinishReason.LENGTH)
    assert (run.computed_tokens, len(run.tokens)) == (500, 24 + page)
    assert all(len(event.logprobs) == len(event.tokens) for event in run.events_of(TokensGenerated))
    chunks = {chunk.hash: (chunk.start, chunk.end) for chunk in run.ranges}  # One that gains a window is repeated.
    tails = [] if driver.info.layout.sparse_groups else [(512, 512 + page)]
    assert list(chunks.values()) == [(0, 256), (256, 512), *tails]
    assert len(run.ranges) == len(chunks) or any(chunk.with_window for chunk in run.ranges)
    expected = stored_chain(driver.info.model, prompt(500) + run.tokens[:-1])
    assert list(chunks) == [entry.chunk.hash for entry in expected]


async def test_a_job_waits_at_the_end_of_its_reservation_and_continues_when_that_grows(driver: Driver) -> None:
    sampling = Sampling(temperature=0.9, seed=7)
    run = driver.submit(driver.reserve(prompt(40), max_new_tokens=150, output_tokens=1, sampling=sampling))
    for reserved, grown in ((1, 2), (2, 9), (9, 150)):
        await until(lambda: len(run.tokens) >= reserved)  # noqa: B023
        await driver.generate(prompt(20, seed=grown), max_new_tokens=8)  # The engine steps, but without this job.
        assert len(run.tokens) == reserved
        driver.engine.grow(run.assignment, grown)
    await driver.finish(run)
    assert (run.computed_tokens, len(run.events_of(JobStarted))) == (40, 1)
    assert run.tokens == (await driver.generate(prompt(40), max_new_tokens=150, sampling=sampling)).tokens


async def test_a_refused_growth_changes_nothing_and_the_waiting_job_can_be_cancelled(driver: Driver) -> None:
    run = driver.submit(driver.reserve(prompt(40), max_new_tokens=1_000, output_tokens=2))
    await until(lambda: len(run.tokens) == 2)
    others = driver.fill_cache()
    before = driver.engine.stats().pages
    with pytest.raises(AdmissionError) as refused:
        driver.engine.grow(run.assignment, 1_000)
    assert (refused.value.reason, driver.engine.stats().pages) == (DeclineReason.INSUFFICIENT_PAGES, before)
    for other in others:
        driver.engine.release(other.assignment)
    driver.engine.cancel(run.assignment)
    assert (await driver.finish(run)).events[-1].cancelled


async def test_a_stop_token_is_reported_and_ends_the_job(driver: Driver) -> None:
    run = await driver.generate(prompt(20), stop_token_ids=tuple(range(driver.info.model.vocab_size)))
    assert (len(run.tokens), run.events[-1].finish_reason) == (1, FinishReason.STOP)


async def test_a_sampled_stream_resumes_identically_on_another_engine(driver: Driver, new_driver) -> None:
    sampling = Sampling(temperature=0.9, frequency_penalty=0.8, seed=7)
    whole = await driver.generate(prompt(40), max_new_tokens=16, sampling=sampling)
    other = await new_driver()
    resumed = await other.generate(prompt(40) + whole.tokens[:6], max_new_tokens=10, sampling=sampling, output_start=40)
    assert resumed.tokens == whole.tokens[6:]


@pytest.mark.parametrize("alternatives", [0, 1, 3])
async def test_logprobs_have_the_requested_alternatives(driver: Driver, alternatives: int) -> None:
    sampling = Sampling(logprobs=1 + alternatives, prompt_logprobs=1 + alternatives)
    run = await driver.generate(prompt(20), sampling=sampling)
    first, *later = run.events_of(TokensGenerated)
    scores = first.prompt_logprobs
    # The first of the 20 prompt tokens has no logprob.
    assert len(scores.logprobs) == 19 and len(scores.top_ids) == len(scores.top_logprobs) == 19 * alternatives
    assert {len(entry.top_ids) for event in (first, *later) for entry in event.logprobs} == {alternatives}
    resumed = await driver.generate(prompt(20) + run.tokens, sampling=sampling, output_start=20)
    assert resumed.computed_tokens <= driver.info.page_size
    assert not any(event.prompt_logprobs.logprobs for event in (*later, *resumed.events_of(TokensGenerated)))


async def test_prompt_logprobs_bypass_cached_running_and_stored_prefixes(driver: Driver) -> None:
    tokens = prompt(300)
    sampling = Sampling(prompt_logprobs=1)
    runs = [driver.submit(driver.reserve(tokens, sampling=sampling)) for _ in range(2)]
    for run in runs:
        await driver.finish(run)
    runs.append(await driver.generate(tokens, sampling=sampling, chain=stored_chain(driver.info.model, tokens)))
    expected = runs[0].events_of(TokensGenerated)[0].prompt_logprobs.logprobs
    for run in runs:
        assert (run.reservation, run.computed_tokens) == (Reservation(cached_tokens=0, chunks_to_restore=()), 300)
        assert run.events_of(TokensGenerated)[0].prompt_logprobs.logprobs == pytest.approx(expected, abs=1e-3)
    assert (await driver.generate(tokens)).computed_tokens <= driver.info.page_size


async def test_choices_share_the_pages_of_a_running_prompt(driver: Driver) -> None:
    first = driver.submit(driver.reserve(prompt(40), max_new_tokens=1_000))
    await until(lambda: first.tokens)
    assert (await driver.generate(prompt(40), choice_index=1)).computed_tokens == 40 % driver.info.page_size
    driver.engine.cancel(first.assignment)
    await driver.finish(first)


@needs_model
async def test_min_tokens_counts_the_output_of_all_attempts(driver: Driver) -> None:
    fields = {"sampling": Sampling(min_tokens=6, logit_bias=((1, 90.0), (5, 100.0))), "stop_token_ids": (1, 5)}
    whole = await driver.generate(prompt(20), max_new_tokens=20, **fields)
    # The bias makes a stop token follow as soon as the six tokens allow it.
    assert (len(whole.tokens), whole.events[-1].finish_reason) == (7, FinishReason.STOP)
    resumed = await driver.generate(prompt(20) + whole.tokens[:4], max_new_tokens=16, output_start=20, **fields)
    assert resumed.tokens == whole.tokens[4:]


@needs_model
async def test_a_suppressed_token_is_not_generated_despite_a_bias(driver: Driver) -> None:
    (favourite,) = (await driver.generate(prompt(20), max_new_tokens=1)).tokens
    suppressing = Sampling(suppress_tokens=(favourite,))
    assert favourite not in (await driver.generate(prompt(20), sampling=suppressing)).tokens
    biased = Sampling(suppress_tokens=(favourite,), logit_bias=((favourite, 1.0),))
    assert (await driver.generate(prompt(20), max_new_tokens=1, sampling=biased)).tokens != (favourite,)


@pytest.mark.matrix
@needs_model
@pytest.mark.parametrize("stop", [1, 5, 4])
# The grammar allows 3 to 7 tokens, and the bias selects the stop token as early as `min_tokens` permits.
@pytest.mark.parametrize(("min_tokens", "length"), [(0, 3), (5, 5), (20, 7)])
async def test_a_grammar_is_followed_resumed_and_ended_by_any_stop_token(
    driver: Driver, stop: int, min_tokens: int, length: int
) -> None:
    grammar = "start: <[10-19]> <[20-29]> <[30-39]>{1,5}"
    sampling = Sampling(temperature=1.0, grammar=grammar, min_tokens=min_tokens, logit_bias=((stop, 100.0),))
    fields = {"sampling": sampling, "stop_token_ids": (1, 4, 5)}
    whole = await driver.generate(prompt(20), max_new_tokens=20, **fields)
    assert [token // 10 for token in whole.tokens[:-1]] == [1, 2, 3, 3, 3, 3, 3][:length]
    assert (whole.tokens[-1], whole.events[-1].finish_reason) == (stop, FinishReason.STOP)
    for cut in (1, length):
        resumed = await driver.generate(prompt(20) + whole.tokens[:cut], max_new_tokens=20, output_start=20, **fields)
        assert resumed.tokens == whole.tokens[cut:]


async def test_prefixes_are_reused_only_within_a_tenant(driver: Driver) -> None:
    first = await driver.generate(prompt(300))
    again = await driver.generate(prompt(300), min_cached_tokens=256)
    assert again.tokens == first.tokens
    assert again.computed_tokens == 300 - again.reservation.cached_tokens <= driver.info.page_size
    with pytest.raises(AdmissionError) as refused:
        driver.reserve(prompt(300), min_cached_tokens=256, tenant_salt="cd" * 32)
    assert refused.value.reason is DeclineReason.PREFIX_GONE
    assert (await driver.generate(prompt(300), tenant_salt="cd" * 32)).computed_tokens == 300


async def test_cache_salts_share_no_prefix_and_one_purge_forgets_them_all(driver: Driver) -> None:
    for _ in range(2):
        for salt in ("01" * 32, "02" * 32, ""):
            assert (await driver.generate(prompt(300), cache_salt=salt)).computed_tokens == 300
            assert (await driver.generate(prompt(300), cache_salt=salt)).computed_tokens <= driver.info.page_size
        driver.engine.purge(owner(SALT))


async def test_a_purge_forgets_the_cached_prefixes_and_checkpoints_of_one_tenant(driver: Driver) -> None:
    engine = driver.engine
    await driver.generate(prompt(300), tenant_salt="cd" * 32)
    others = engine.residency_since(None)
    first = await driver.generate(prompt(300))
    cached = engine.residency_since(others.version)

    assert not engine.purge(owner(SALT))
    assert set(engine.residency_since(cached.version).removed) == {prefix.hash for prefix in cached.added} != set()
    assert set(engine.residency_since(None).added) == set(others.added)
    assert await driver.capture(first.ranges[0]) is None and not engine.backfill(first.ranges[-1], ())
    assert (await driver.generate(prompt(300), tenant_salt="cd" * 32)).computed_tokens <= driver.info.page_size
    for _ in range(2):
        again = await driver.generate(prompt(300))
        assert (again.tokens, again.computed_tokens, len(again.ranges)) == (first.tokens, 300, len(first.ranges))
        assert (await driver.generate(prompt(300))).computed_tokens <= driver.info.page_size
        engine.purge(owner(SALT))


async def test_requests_that_a_purge_finds_finish_but_share_and_leave_nothing(driver: Driver) -> None:
    engine = driver.engine
    tokens = prompt(300)
    expected = await driver.generate(tokens)
    running = driver.submit(driver.reserve(tokens, max_new_tokens=500))
    await until(lambda: running.tokens)
    waiting = driver.reserve(tokens)
    leader, follower = (driver.submit(driver.reserve(prompt(270, seed=1))) for _ in range(2))
    runs = [waiting, leader, follower, running]
    announced = [event.range for event in running.events_of(RangeCompleted)]

    assert set(engine.purge(owner(SALT))) == {run.assignment for run in runs}
    assert not engine.inflight_prefixes()
    for shared in (tokens, prompt(270, seed=1)):
        with pytest.raises(AdmissionError, match="256"):
            driver.reserve(shared, min_cached_tokens=256)
    for run in (driver.submit(waiting), leader, follower):
        assert not (await driver.finish(run)).ranges
    assert waiting.tokens == expected.tokens and len(leader.tokens) == len(follower.tokens) == NEW_TOKENS
    assert not engine.residency_since(None).added
    engine.cancel(running.assignment)
    assert (await driver.finish(running)).ranges == announced and running.tokens[:NEW_TOKENS] == expected.tokens
    assert not engine.residency_since(None).added
    assert (await driver.generate(tokens)).computed_tokens == 300


async def test_a_prefix_whose_restore_a_purge_overtakes_serves_only_its_own_request(driver: Driver) -> None:
    engine = driver.engine
    tokens = prompt(300)
    original = await driver.generate(tokens)
    objects = await driver.checkpoint(original)
    chain = stored_chain(driver.info.model, tokens[:256])
    engine.purge(owner(SALT))
    restoring = driver.reserve(tokens, chain=chain)
    await driver.load(restoring, engine.plan_load(restoring.assignment, chain), objects)

    assert list(engine.purge(owner(SALT))) == [restoring.assignment]
    assert engine.finish_load(restoring.assignment, 256) == 256
    assert not engine.residency_since(None).added
    assert (await driver.generate(tokens)).computed_tokens == 300
    assert (await driver.finish(driver.submit(restoring))).tokens == original.tokens and not restoring.ranges


async def test_checkpoints_that_are_never_settled_neither_block_admission_nor_pile_up(driver: Driver) -> None:
    engine = driver.engine
    empty = driver.fill_cache()
    capacity = len(empty)
    for filler in empty:
        engine.release(filler.assignment)
    runs = [await driver.generate(prompt(768, seed), max_new_tokens=1) for seed in range(12)]
    announced = {chunk for run in runs for chunk in run.ranges}
    evicted = {chunk for chunk in announced if await driver.capture(chunk) is None}
    assert evicted >= set(runs[0].ranges) and evicted < announced
    assert (len(announced) - len(evicted)) * 256 <= engine.stats().largest_group.total * driver.info.page_size
    for chunk in evicted:
        engine.settle_checkpoint(chunk, durable=True)  # A late settlement is ignored.
    fillers = driver.fill_cache()
    assert len(fillers) == capacity
    for filler in fillers:
        engine.release(filler.assignment)


async def test_every_admitted_request_completes_in_a_full_cache(driver: Driver) -> None:
    runs = driver.fill_cache()
    before = driver.engine.stats()
    assert len(runs) > driver.info.lanes
    assert not driver.fill_cache() and driver.engine.stats() == before, "a refusal changes nothing"
    for run in runs:
        driver.submit(run)
    for run in runs:
        assert len((await driver.finish(run)).tokens) == 20


async def test_an_invalid_request_fails_alone(driver: Driver) -> None:
    valid = driver.submit(driver.reserve(prompt(20)))
    invalid = await driver.generate(prompt(20), sampling=Sampling(grammar="no such grammar"), stop_token_ids=(1,))
    assert "grammar" in invalid.events[-1].error and invalid.events[-1].invalid
    assert "no such" not in invalid.events[-1].error, "errors are logged, so they must not quote the request"
    assert len((await driver.finish(valid)).tokens) == NEW_TOKENS


async def test_a_text_only_model_says_why_and_refuses_an_image(driver: Driver) -> None:
    assert isinstance(driver.info.images, TextOnly) and driver.info.images.reason
    refused = await driver.generate((*prompt(20), *Image("ab" * 17, 64, 64).placeholder_ids(300), *prompt(20)))
    assert refused.events[-1].invalid and not refused.ranges
    assert len((await driver.generate(prompt(20))).tokens) == NEW_TOKENS


@pytest.mark.parametrize("started", [False, True])
async def test_cancel_ends_the_job(driver: Driver, started: bool) -> None:
    run = driver.submit(driver.reserve(prompt(20), max_new_tokens=2_000))
    if started:
        await until(lambda: run.tokens)
    driver.engine.cancel(run.assignment)
    assert (await driver.finish(run)).events[-1] == JobEnded(run.assignment, cancelled=True)
    driver.engine.cancel(run.assignment)
    driver.engine.cancel(AssignmentId("unknown", 1))
    assert len((await driver.generate(prompt(20))).tokens) == NEW_TOKENS


async def test_close_cancels_all_jobs_and_fails_later_ones(driver: Driver) -> None:
    *runs, late = [driver.reserve(prompt(260), max_new_tokens=200) for _ in range(3)]
    for run in runs:
        driver.submit(run)
    await driver.engine.aclose()
    for run in runs:
        assert run.events[-1].cancelled
        await driver.finish(run)
    ended = (await driver.finish(driver.submit(late))).events[-1]
    assert ended.error and not ended.invalid


@pytest.mark.matrix
# The 900 tokens are stored as three chunks and a tail that ends at 896.
@pytest.mark.parametrize(("available_chunks", "restored_tokens"), [(4, 896), (2, 512), (0, 0)])
async def test_captured_chunks_replace_prefill_on_another_engine(
    driver: Driver, new_driver, available_chunks: int, restored_tokens: int
) -> None:
    tokens = prompt(900)
    restored_tokens -= restored_tokens % driver.info.layout.chunking.tail_tokens
    # It leaves its windows at 512.
    objects = await driver.checkpoint(await driver.generate(tokens[:513], max_new_tokens=1))
    original = await driver.generate(tokens, max_new_tokens=8)
    objects |= await driver.checkpoint(original)

    other = await new_driver()
    chain = stored_chain(driver.info.model, tokens)
    run = other.reserve(tokens, max_new_tokens=8, chain=chain)
    assert run.reservation == Reservation(cached_tokens=0, chunks_to_restore=chain)
    await other.load(run, other.engine.plan_load(run.assignment, chain)[:available_chunks], objects)
    if 0 < available_chunks < len(chain):
        await other.load(run, other.engine.plan_load(run.assignment, chain[:available_chunks]), objects)
    assert other.engine.finish_load(run.assignment, restored_tokens) == restored_tokens
    await other.finish(other.submit(run))
    assert (run.tokens, run.computed_tokens) == (original.tokens, 900 - restored_tokens)
    assert all(chunk.end > restored_tokens for chunk in run.ranges), "restored chunks are not stored again"


async def test_concurrent_captures_of_one_running_sequence_match_serial_ones(driver: Driver) -> None:
    run = driver.submit(driver.reserve(prompt(520), max_new_tokens=1_000))
    await until(lambda: run.tokens)
    chunks = [event.range for event in run.events_of(RangeCompleted)][:2] * 2
    concurrent = await asyncio.gather(*map(driver.capture, chunks))
    driver.engine.cancel(run.assignment)
    await driver.finish(run)
    assert len(concurrent) == 4
    for chunk, objects in zip(chunks, concurrent, strict=True):
        assert objects and (await driver.capture(chunk)).items() <= objects.items()


async def test_a_capture_overwrites_whatever_its_memory_held(driver: Driver) -> None:
    chunk, *_ = (await driver.generate(prompt(300))).ranges
    expected = await driver.capture(chunk)
    allocate = driver.allocate

    def allocate_used(size: int) -> memoryview:
        memory = allocate(size)
        memory[:] = b"\xa5" * size
        return memory

    driver.allocate = allocate_used
    assert expected and await driver.capture(chunk) == expected


async def test_overlapped_loads_restore_several_requests(driver: Driver, new_driver) -> None:
    prompts = [prompt(900), prompt(600, seed=1)]
    expected = []
    objects = {}
    for tokens in prompts:
        original = await driver.generate(tokens, max_new_tokens=8)
        objects |= await driver.checkpoint(original)
        expected.append((original.tokens, len(tokens) % driver.info.layout.chunking.tail_tokens))

    other = await new_driver()
    runs = [other.reserve(tokens, max_new_tokens=8, chain=stored_chain(other.info.model, tokens)) for tokens in prompts]
    plans = [other.engine.plan_load(run.assignment, run.reservation.chunks_to_restore) for run in runs]
    await asyncio.gather(
        *(other.load(run, [chunk], objects) for run, plan in zip(runs, plans, strict=True) for chunk in plan)
    )
    for run, tokens in zip(runs, prompts, strict=True):
        end = len(tokens) - len(tokens) % other.info.layout.chunking.tail_tokens
        assert other.engine.finish_load(run.assignment, end) == end
        await other.finish(other.submit(run))
    assert [(run.tokens, run.computed_tokens) for run in runs] == expected


async def test_chunks_that_were_not_loaded_do_not_count(driver: Driver) -> None:
    chain = stored_chain(driver.info.model, prompt(256))
    run = driver.reserve(prompt(300), chain=chain)
    driver.engine.plan_load(run.assignment, chain)
    assert driver.engine.finish_load(run.assignment, 256) == 0
    assert not driver.engine.release(run.assignment)
    assert driver.engine.load_meter is not None


async def test_a_dropped_chain_can_be_backfilled(driver: Driver) -> None:
    engine = driver.engine
    run = await driver.generate(prompt(300))
    for chunk in run.ranges:
        engine.settle_checkpoint(chunk, durable=False)
    assert not engine.backfill(run.ranges[-1], {chunk.hash for chunk in run.ranges})
    assert [chunk.hash for chunk in engine.backfill(run.ranges[-1], ())] == [chunk.hash for chunk in run.ranges]
    _, *others = (group.name for group in driver.info.layout.groups)
    assert {group for _, group in await driver.capture(run.ranges[0], others)} == set(others)


async def test_memory_only_chunks_are_marked_and_shared_with_no_other_request(driver: Driver) -> None:
    for memory_only in (True, False):
        run = await driver.generate(prompt(300), memory_only=memory_only)
        assert run.computed_tokens == 300
        for chunk in run.ranges:
            driver.engine.settle_checkpoint(chunk, durable=False)
        backfilled = driver.engine.backfill(run.ranges[-1], ())
        assert (
            {chunk.memory_only for chunk in run.ranges} == {chunk.memory_only for chunk in backfilled} == {memory_only}
        )
        assert (await driver.generate(prompt(300), memory_only=memory_only)).computed_tokens <= driver.info.page_size


async def test_a_prefix_is_reported_as_in_flight_then_cached_then_evicted(driver: Driver) -> None:
    engine = driver.engine
    engine.set_tier_costs([TierCost(Tier.SSD, latency_ms=1.0, bytes_per_ms=1e6)])
    digest = stored_chain(driver.info.model, prompt(256))[0].chunk.hash
    empty = engine.residency_since(None)
    run = driver.reserve(prompt(300))
    assert [(prefix.hash, prefix.tier) for prefix in engine.inflight_prefixes()] == [(digest, Tier.INFLIGHT)]

    await driver.finish(driver.submit(run))
    cached = engine.residency_since(empty.version)
    assert empty.snapshot and not cached.snapshot and not engine.inflight_prefixes()
    assert (digest, 256, Tier.GPU) in {(prefix.hash, prefix.end, prefix.tier) for prefix in cached.added}

    # The checkpoints are still pending, which must not protect the prefix from eviction.
    for filler in driver.fill_cache():
        engine.release(filler.assignment)
    if isinstance(engine, VllmEngine):  # It evicts a block when it needs it, not when the block is reserved.
        for seed in range(1, 5):
            for chunk in (await driver.generate(prompt(768, seed), max_new_tokens=1)).ranges:
                engine.settle_checkpoint(chunk, durable=True)
    assert digest in engine.residency_since(cached.version).removed
    assert await driver.capture(run.ranges[0]) is None
    evicted = engine.stats().evicted_pages
    if isinstance(engine, VllmEngine):
        assert evicted.keys() == {"unknown"} and evicted["unknown"] > 0
    else:
        assert evicted["pressure"] > 0
        assert evicted["capacity"] == 0
