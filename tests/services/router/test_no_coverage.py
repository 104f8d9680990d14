"""Requests that are held while their model has no worker, and their effect on other models."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from segue.controller.protocol import Tier
from segue.tunnel import CloseReason
from segue_router import planner
from tests.services.router.catalog.test_chunk_lookup import PROMPT, TIER_COSTS
from tests.services.router.support.fake_catalog import model
from tests.services.router.support.fake_worker import TIMEOUT_S, Job, scripted_worker
from tests.services.router.support.harness import Harness, Stream, eventually, request, running

POOL = {"no_coverage_wait_s": 900}


async def hold(harness: Harness, name: str = "m") -> Stream:
    harness.catalog.names.setdefault(name, [model("cd" * 32)])
    held = harness.metric("uncovered")
    stream = await harness.ingress.submit(request(len(PROMPT), tokens=PROMPT, model=name))
    await eventually(lambda: harness.metric("uncovered") == held + 1, "held")
    return stream


async def test_a_request_whose_client_has_left_is_no_longer_held() -> None:
    async with running(pool=POOL) as harness:
        (await hold(harness)).route.close(CloseReason.CANCELLED)
        await harness.wait_idle()
        assert harness.metric("uncovered") == 0


async def test_a_request_that_ends_during_its_lookup_is_never_held() -> None:
    async with running(pool=POOL) as harness:
        harness.catalog.lookup_gate.clear()
        stream = await harness.ingress.submit(request(len(PROMPT), tokens=PROMPT))
        await eventually(lambda: bool(harness.catalog.lookups), "the lookup")
        stream.cancel()
        await stream.end()
        harness.catalog.lookup_gate.set()
        await eventually(lambda: harness.fenced("unknown-request") == 1, "the late plan")
        assert harness.metric("uncovered") == 0


async def test_each_model_has_its_own_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_router.no_coverage.MAX_HELD", 1)
    async with running(pool=POOL) as harness:
        for stream in [await hold(harness), await hold(harness, "other")]:
            stream.cancel()


async def test_the_offer_has_the_chunks_that_were_stored_during_the_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planner, "_LONG_LOOKUP_BUDGET_S", TIMEOUT_S)
    async with running(pool=POOL, lookup_budget_ms=0) as harness, scripted_worker("late", Job.run) as late:
        harness.catalog.publish(PROMPT[:256])
        stream = await hold(harness)
        await eventually(lambda: len(harness.router.lookups.cache) == 1, "the first lookup")
        harness.catalog.publish(PROMPT[:-1])  # As the last worker does in its drain.
        late.heartbeat = replace(late.heartbeat, tiers=TIER_COSTS)
        await harness.catalog.put(late.endpoint)
        await stream.completed(4)
        candidate = late.jobs[0].offer.candidate
        assert (candidate.tier, candidate.cached_tokens) == (Tier.OBJECT, 592)


async def test_held_requests_are_not_shed_when_a_worker_appears() -> None:
    async with running(pool=POOL, max_queue_wait_s=0) as harness, scripted_worker("late", Job.run) as late:
        streams = [await hold(harness) for _ in range(40)]
        await harness.catalog.put(late.endpoint)
        await asyncio.gather(*(stream.completed(4) for stream in streams))


async def test_a_held_prompt_is_not_hashed_again_for_other_models_workers() -> None:
    async with running(pool=POOL) as harness, scripted_worker("late", Job.run) as late:
        held = await hold(harness, "other")
        with patch.object(planner, "make_variant", wraps=planner.make_variant) as make_variant:
            await harness.catalog.put(late.endpoint)
            await (await harness.ingress.submit()).completed(4)
        assert {call.args[1].model for call in make_variant.call_args_list} == {"m"}
        held.cancel()
