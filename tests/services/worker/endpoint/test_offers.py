"""Offers, cancellations and malformed messages on a router's tunnel."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import Mock, patch

import grpc
import pytest

from segue.contracts.v1 import worker_pb2
from segue.protocol.common import GROWTH_TOKENS, DeclineReason, FinishReason, ResultStatus, Tier
from segue.protocol.worker_messages import Cancel, SnapshotRequest
from segue.tunnel import CloseReason
from segue_worker.controller.state import Phase
from segue_worker.endpoint import token_batcher
from segue_worker.engines.base import JobEnded
from tests.services.worker.harness import CODEC, EPOCH, NUM_PAGES, close_reason, connect, generate_request, running
from tests.support.crashes import recorded_crashes
from tests.support.polling import until

PROMPT = tuple(range(100, 140))


async def test_an_accepted_offer_streams_tokens_and_a_result() -> None:
    async with running() as worker, connect(worker) as router:
        exchange = await router.offer(PROMPT, max_new_tokens=5)
        assert exchange.reply.accepted and exchange.reply.load.active == 1
        result = await exchange.finish()
        assert (result.status, result.finish_reason) == (ResultStatus.COMPLETED, FinishReason.LENGTH)
        assert (exchange.deltas[0].index, exchange.tokens) == (0, list(PROMPT[:5]))
        usage = result.usage
        assert (usage.prompt_tokens, usage.cached_tokens, usage.computed_tokens) == (len(PROMPT), 0, len(PROMPT))
        assert usage.generated_tokens == 5
        assert await close_reason(exchange.route) is CloseReason.DONE
        await worker.wait_idle()


async def test_the_next_turn_reuses_prompt_and_answer() -> None:
    async with running() as worker, connect(worker) as router:
        await router.generate(PROMPT, max_new_tokens=5)
        result = await router.generate((*PROMPT, *PROMPT[:5], 1, 2, 3), tier=Tier.GPU, cached_tokens=32)
        # The first turn's last output token has no KV cache, so it is computed with the three new ones.
        assert (result.usage.cached_tokens, result.usage.computed_tokens) == (len(PROMPT) + 4, 1 + 3)
        await worker.wait_idle()


async def test_a_resumed_attempt_continues_the_output() -> None:
    async with running() as worker, connect(worker) as router:
        resumed = await router.offer(PROMPT + PROMPT[:5], max_new_tokens=7, attempt=2, output_start=len(PROMPT))
        await resumed.finish()
        assert (resumed.deltas[0].index, resumed.tokens) == (5, list(PROMPT[5:12]))


async def test_an_answer_grows_until_it_fills_the_kv_cache_and_is_then_preempted() -> None:
    async with running(num_pages=16) as worker, connect(worker) as router:
        exchange = await router.offer(PROMPT, max_new_tokens=1 << 20)
        assert (await exchange.finish()).status is ResultStatus.PREEMPTED
        assert len(exchange.tokens) == 16 * 16 - len(PROMPT)  # 16 pages of 16 tokens.
        await worker.wait_idle()


@pytest.mark.parametrize(
    ("reason", "options"),
    [
        (DeclineReason.WRONG_EPOCH, {"epoch": 7}),
        (DeclineReason.MODEL_NOT_LOADED, {"fingerprint": "cd" * 32}),
        (DeclineReason.CONTEXT_EXCEEDED, {"tokens": (1,) * 8_192}),
        (DeclineReason.INSUFFICIENT_PAGES, {"tokens": (1,) * 8_000}),  # The pages hold 4,096 tokens.
        (DeclineReason.DEADLINE_PASSED, {"deadline_ms": 0}),
        (DeclineReason.PREFIX_GONE, {"tier": Tier.GPU, "cached_tokens": 16}),
    ],
)
async def test_decline_reasons_of_an_idle_worker(reason: DeclineReason, options: dict[str, object]) -> None:
    async with running(max_context=8_192) as worker, connect(worker) as router:
        exchange = await router.offer(**{"tokens": PROMPT} | options)
        assert (exchange.reply.accepted, exchange.reply.reason) == (False, reason)
        assert exchange.reply.detail and exchange.reply.load.pages.total == NUM_PAGES
        assert await close_reason(exchange.route) is CloseReason.DONE
        await worker.wait_idle()


async def test_the_queue_time_counts_the_output_of_requests_that_wait_for_a_lane() -> None:
    async with running(paused=True, lanes=1, echo_prefill_ms=0, echo_decode_ms=10) as worker, connect(worker) as router:
        await router.offer((1, 2), max_new_tokens=5)
        await worker.engine.step()
        before_ms = worker.engine.queue_ms()
        await router.offer((3, 4), max_new_tokens=300)
        assert worker.engine.queue_ms() == before_ms + 300 * 10  # 300 tokens at 10 ms each.


async def test_decline_reasons_of_a_busy_worker() -> None:
    async with (
        running(paused=True, max_requests=2, lanes=1, echo_decode_ms=50) as worker,
        connect(worker) as router,
    ):
        original = await router.offer(PROMPT, max_new_tokens=200, request_id="original")
        await worker.engine.step()
        assert (await router.offer(PROMPT, queue_ms=0.0)).reply.reason is DeclineReason.QUEUE_LONGER
        assert (await router.offer(PROMPT)).reply.accepted
        assert (await router.offer(PROMPT)).reply.reason is DeclineReason.QUEUE_FULL
        duplicate = await router.offer(PROMPT, request_id="original")
        assert duplicate.reply.reason is DeclineReason.DUPLICATE
        assert await close_reason(duplicate.route) is CloseReason.DONE
        assert worker.phase(original) is Phase.DECODING
        worker.interpreter.drain()
        assert (await router.offer(PROMPT)).reply.reason is DeclineReason.DRAINING


@pytest.mark.matrix
@pytest.mark.parametrize("phase", [Phase.QUEUED, Phase.PREFILLING, Phase.DECODING])
@pytest.mark.parametrize("cause", ["cancel", "route closed", "tunnel closed", "malformed message"])
async def test_pages_are_released_after_the_current_step_when_a_request_is_abandoned(phase: Phase, cause: str) -> None:
    async with running(paused=True, lanes=2) as worker, connect(worker) as router:
        if phase is Phase.QUEUED:  # The engine takes the next request only after this one's step.
            await worker.wait_for_phase(await router.offer(PROMPT), Phase.PREFILLING)
        exchange = await router.offer(PROMPT, max_new_tokens=400)
        if phase is Phase.DECODING:
            await worker.engine.step()
        await worker.wait_for_phase(exchange, phase)
        match cause:
            case "cancel":
                exchange.cancel()
                assert (await exchange.finish()).status is ResultStatus.CANCELLED
                assert await close_reason(exchange.route) is CloseReason.DONE
            case "route closed":
                exchange.route.close(CloseReason.CANCELLED)
            case "tunnel closed":
                router.tunnel.close()
            case "malformed message":
                exchange.route.try_send(b"\xff\xff\xff")
        await worker.wait_for_phase(exchange, Phase.FENCED)
        assert worker.engine.stats().largest_group.reserved >= GROWTH_TOKENS // 16
        worker.engine.resume()
        await worker.wait_idle()
        assert worker.engine.steps < 10, "the engine did not generate all 400 tokens"


async def test_a_cancel_for_an_earlier_attempt_or_epoch_is_ignored() -> None:
    async with running() as worker, connect(worker) as router:
        first = await router.generate(PROMPT, request_id="retried")
        worker.engine.pause()
        second = await router.offer(PROMPT, request_id="retried", attempt=2)
        second.route.try_send(CODEC.encode(Cancel(first.assignment, EPOCH)))
        second.cancel(epoch=EPOCH - 1)
        second.route.try_send(CODEC.encode(SnapshotRequest()))  # Shows when the cancels have been handled.
        await until(lambda: worker.attach.ignored_messages)
        worker.engine.resume()
        assert (await second.finish()).status is ResultStatus.COMPLETED
        await worker.wait_idle()


async def test_the_deltas_of_one_step_share_a_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    # With batches of tokens, the number of deltas would depend on how fast the steps run.
    monkeypatch.setattr(token_batcher, "BUSY_STREAMS", 17)
    async with running(paused=True, lanes=16) as worker, connect(worker) as router:
        exchanges = [await router.offer(PROMPT, max_new_tokens=30) for _ in range(16)]
        while not worker.interpreter.idle:
            await worker.engine.step()
        await asyncio.gather(*(exchange.finish() for exchange in exchanges))
        deltas = sum(len(exchange.deltas) for exchange in exchanges)
        frames = router.tunnel._reader.sequence.last
        assert deltas == 16 * 30
        assert deltas > 2 * frames


@pytest.mark.slow
async def test_a_slow_reader_misses_no_token() -> None:
    async with running() as worker, connect(worker) as router:
        exchange = await router.offer(PROMPT, max_new_tokens=2_000)
        await worker.wait_idle()
        await exchange.finish()
        assert exchange.tokens == list(PROMPT * 50)


async def test_malformed_messages_do_not_affect_other_routes() -> None:
    async with running(paused=True) as worker, connect(worker) as router:
        valid = await router.offer(PROMPT)
        misplaced = Cancel(valid.offer.assignment, EPOCH)
        empty_prompt = replace(valid.offer, request=replace(valid.offer.request, tokens=()))
        for payload in (b"\xff\xff\xff", CODEC.encode(misplaced), CODEC.encode(empty_prompt)):
            router.tunnel.try_control(payload)
            assert await close_reason(await router.tunnel.open(payload)) is CloseReason.PROTOCOL
        worker.engine.resume()
        assert (await valid.finish()).status is ResultStatus.COMPLETED
        await worker.wait_idle()


async def test_requests_fail_when_the_engine_shuts_down() -> None:
    async with running(paused=True) as worker, connect(worker) as router:
        exchange = await router.offer(PROMPT, max_new_tokens=100)
        worker.engine.resume()
        await worker.engine.aclose()
        assert (await exchange.finish()).status is ResultStatus.FAILED
        assert (await router.generate(PROMPT)).status is ResultStatus.FAILED
        await worker.wait_idle()


@pytest.mark.parametrize("invalid", [False, True])
async def test_an_engine_failure_is_logged_unless_the_request_is_invalid(
    invalid: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(paused=True) as worker, connect(worker) as router:
        deliver = worker.interpreter.on_engine_events
        worker.engine._sink = lambda events: deliver(
            [replace(event, error="status 500", invalid=invalid) for event in events if isinstance(event, JobEnded)]
        )
        exchange = await router.offer(PROMPT)
        worker.engine.resume()
        assert (await exchange.finish()).status is (ResultStatus.INVALID if invalid else ResultStatus.FAILED)
        assert caplog.text.count("the engine failed a request") == (0 if invalid else 1)
        await worker.wait_idle()


async def test_a_result_names_the_images_that_the_engine_found_lost() -> None:
    async with running(paused=True) as worker, connect(worker) as router:
        failure = {"error": "lost", "invalid": True, "lost_images": ("ab", "cd")}
        worker.engine._sink = lambda events: worker.interpreter.on_engine_events(
            [replace(event, **failure) for event in events if isinstance(event, JobEnded)]
        )
        exchange = await router.offer(PROMPT)
        worker.engine.resume()
        assert (await exchange.finish()).lost_images == ("ab", "cd")
        await worker.wait_idle()


async def test_an_internal_error_during_an_offer_stops_the_worker() -> None:
    error = RuntimeError("injected")
    with recorded_crashes() as crashes:
        async with running() as worker:
            worker.engine.reserve = Mock(side_effect=error)
            assert await worker.stub.Generate(generate_request(PROMPT)).code() is not grpc.StatusCode.OK
            assert await crashes.next() == ("worker state machine crashed", error)


async def test_a_request_with_an_unknown_field_is_declined() -> None:
    future_field = b"\xf8\x07\x01"  # Protobuf's encoding of field 127 with the value 1.
    async with running() as worker, connect(worker) as router:
        known = await router.offer((1, 2, 3))
        await known.finish()
        message = worker_pb2.TunnelMessage.FromString(CODEC.encode(known.offer))
        message.offer.assignment.attempt += 1
        message.offer.request.sampling.MergeFromString(future_field)
        route = await router.tunnel.open(message.SerializeToString())
        reply = CODEC.decode(await route.receive())
        assert (reply.accepted, reply.reason) == (False, DeclineReason.UNKNOWN_FIELD)
        assert "field 127 of Sampling" in reply.detail and reply.load.pages.total
        assert await close_reason(route) is CloseReason.DONE

        direct = generate_request([1, 2, 3])
        direct.request.MergeFromString(future_field)
        with pytest.raises(grpc.aio.AioRpcError, match=r"UNKNOWN_FIELD.*field 127 of GenerationRequest"):
            await worker.stub.Generate(direct).read()
        await worker.wait_idle()
        assert worker.interpreter.results["completed"] == 1


async def test_a_request_reads_the_engines_queue_and_statistics_only_where_it_needs_them() -> None:
    """The offer and the heartbeat need both. The reply and the first token need the pages again."""
    async with running(heartbeat_s=600) as worker, connect(worker) as router:
        router.elect()
        await router.next_heartbeat()
        engine = worker.engine
        with (
            patch.object(engine, "queue_ms", wraps=engine.queue_ms) as queue_ms,
            patch.object(engine, "stats", wraps=engine.stats) as stats,
            patch.object(worker.watchdog, "check", return_value=None),
        ):
            result = await router.generate((1, 2, 3), max_new_tokens=1)
        assert (result.heartbeat, queue_ms.call_count, stats.call_count) == (2, 2, 4)
