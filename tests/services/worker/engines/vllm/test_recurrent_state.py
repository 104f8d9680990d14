"""A recurrent state is checkpointed only where a later request is likely to continue, and is reused only there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence

import pytest

from segue.continuation.layout import STATE_WINDOW
from segue.controller.protocol import FinishReason
from segue_worker.engines.base import AdmissionError, CheckpointRange
from segue_worker.engines.vllm.host import protocol
from tests.services.worker.engines.driver import Driver, prompt
from tests.services.worker.engines.vllm.scripted_host import ScriptedHost, make_ready, sampled, scripted
from tests.services.worker.harness import stored_chain

PAGE = 400


class Hybrid:
    """An engine whose host leaves a state at the end of every page, which is the most that vLLM would."""

    def __init__(self, driver: Driver, host: ScriptedHost) -> None:
        self.engine, self.driver, self._host = driver.engine, driver, host
        self.full, self.state = (group.name for group in host.ready.model.layout.groups)
        self.keys: list[bytes] = []

    async def turn(
        self, tokens: Sequence[int], output: int = 1, *, cached: int = 0, shared: int = 0
    ) -> list[CheckpointRange]:
        """Run a request, and return the ranges that it announces."""
        run = self.driver.submit(self.driver.reserve(tokens, max_new_tokens=output))
        job, root = (submit := await self._host.take(protocol.Submit)).job, submit.root
        self.keys = protocol.page_keys(root, [*tokens, *[7] * (output - 1)], self._host.ready.block_size)
        prefilled = protocol.Prefilled(job, len(tokens), len(tokens) - cached)
        await self._host.report(protocol.Started(job, cached, shared), prefilled, cached=self.keys)
        ended = protocol.Ended(job, FinishReason.LENGTH)
        await self._host.report(sampled(job, *(7,) * output), ended, protocol.Released(job))
        await self.driver.finish(run)
        return run.ranges

    async def evict_states(self, keys: Sequence[bytes]) -> None:
        await self._host.report(evicted={self.state: keys})

    async def capture(self, token_range: CheckpointRange) -> dict[str, int]:
        """Return the pages of each layer group that a capture asks the host for."""
        capturing = asyncio.create_task(self.driver.capture(token_range))
        command = await self._host.take(protocol.Capture)
        await self._host.report(protocol.Copied(command.id, tuple(command.pages)))
        assert {group for _, group in await capturing} == command.pages.keys()
        return {group: len(keys) for group, keys in command.pages.items()}


@pytest.fixture
async def hybrid(request: pytest.FixtureRequest) -> AsyncIterator[Hybrid]:
    ready = make_ready((None, STATE_WINDOW), page=getattr(request, "param", PAGE))
    async with scripted(ready) as (driver, host):
        yield Hybrid(driver, host)


def states(ranges: Sequence[CheckpointRange]) -> list[int]:
    return [token_range.end for token_range in ranges if token_range.with_state]


async def test_a_turn_stores_every_chunk_but_only_the_states_at_the_end_of_its_prompt_and_its_answer(
    hybrid: Hybrid,
) -> None:
    ranges = await hybrid.turn(prompt(1_300), output=800)
    assert [token_range.end for token_range in ranges] == [400, 800, 1_200, 1_600, 2_000, 2_000]
    assert states(ranges) == [1_200, 2_000]
    assert await hybrid.capture(ranges[0]) == {hybrid.full: 1}
    assert await hybrid.capture(ranges[2]) == {hybrid.full: 1, hybrid.state: 1}


async def test_a_prompt_that_ends_on_a_boundary_can_also_be_repeated(hybrid: Hybrid) -> None:
    assert states(await hybrid.turn(prompt(1_200))) == [800, 1_200]


@pytest.mark.parametrize("how", [{"shared": 800}, {"cached": 800}], ids=["computed again", "found on the device"])
async def test_a_stored_chunk_gains_a_state_once_when_it_turns_out_to_end_a_shared_prefix(hybrid: Hybrid, how) -> None:
    system = prompt(900)
    assert states(await hybrid.turn(system + prompt(900, seed=1))) == [1_600]
    assert states(await hybrid.turn(system + prompt(900, seed=2), **how)) == [800, 1_600]
    assert states(await hybrid.turn(system + prompt(900, seed=3), **how)) == [1_600]


async def test_a_state_whose_checkpoint_was_dropped_is_announced_by_the_next_request(hybrid: Hybrid) -> None:
    (_, last) = await hybrid.turn(prompt(900))
    hybrid.engine.settle_checkpoint(last, durable=False)
    assert states(await hybrid.turn(prompt(900), cached=800)) == [800]


async def test_only_boundaries_with_a_state_are_advertised_and_reused(hybrid: Hybrid) -> None:
    await hybrid.turn(prompt(1_700))
    await hybrid.evict_states([hybrid.keys[0], *hybrid.keys[2:]])
    assert [prefix.end for prefix in hybrid.engine.residency_since(None).added] == [800]
    assert hybrid.driver.reserve(prompt(1_700)).reservation.cached_tokens == 800


@pytest.mark.parametrize("hybrid", [96], indirect=True)
async def test_with_small_pages_a_state_is_stored_at_the_end_of_a_chunk_and_never_in_a_tail(hybrid: Hybrid) -> None:
    ranges = await hybrid.turn(prompt(800))
    assert [(token_range.end, token_range.with_state) for token_range in ranges] == [(288, False), (576, True)]
    assert await hybrid.capture(ranges[1]) == {hybrid.full: 3, hybrid.state: 1}


async def test_a_request_counts_on_an_earlier_prefill_only_where_that_will_leave_a_state(hybrid: Hybrid) -> None:
    earlier = prompt(1_700)
    hybrid.driver.reserve(earlier)
    with pytest.raises(AdmissionError, match="expected 800 cached tokens"):
        hybrid.driver.reserve(earlier[:900] + prompt(100, seed=1), min_cached_tokens=800)
    hybrid.driver.reserve(earlier + prompt(100, seed=1), min_cached_tokens=1_600)


@pytest.mark.parametrize(("common", "waits"), [(900, False), (1_300, True)])
async def test_a_request_waits_for_a_restore_only_if_it_can_use_its_state(hybrid: Hybrid, common, waits) -> None:
    driver, earlier = hybrid.driver, prompt(1_700)
    leader = driver.reserve(earlier, chain=stored_chain(driver.info.model, earlier[:1_200]))
    assert len(leader.reservation.chunks_to_restore) == 3
    driver.submit(driver.reserve(earlier[:common] + prompt(100, seed=1)))
    assert hybrid.engine.stats().coalesced_jobs == waits
