"""The engine reports how much of its server's KV cache the jobs need, and limits nothing by it."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from segue.protocol.worker_messages import Pages
from tests.services.worker.engines.driver import Driver
from tests.services.worker.engines.remote.jobs import driving
from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer
from tests.services.worker.engines.remote.test_ranks import begin, complete, conversation

PAGE = 256
PAGES = 100


@dataclass
class SizedServer(ScriptedServer):
    cache_tokens: int | None = PAGES * PAGE
    offloads: bool = False

    def _route(self, path: str, headers: dict[str, str], call: Call) -> None:
        if path == "/metrics":
            size = f'vllm:cache_config_info{{kv_cache_size_tokens="{self.cache_tokens}"}} 1.0'
            queries = f'vllm:external_prefix_cache_queries_total{{engine="0"}} {8.0 if self.offloads else 0.0}'
            call.respond(200, f"{size}\n{queries}")
        else:
            super()._route(path, headers, call)


@pytest.fixture
def server_type() -> type[ScriptedServer]:
    return SizedServer


def held_pages(driver: Driver) -> int:
    return driver.engine.stats().server_pages.reserved


def advertised_pages(driver: Driver) -> int:
    return len(driver.engine.residency_since(None).added)


async def test_a_job_counts_with_its_output_from_its_reservation_to_its_end(
    driver: Driver, server: ScriptedServer
) -> None:
    assert driver.engine.stats().server_pages == Pages(PAGES, free=PAGES)
    never_submitted = driver.reserve(conversation(0, 10 * PAGE), max_new_tokens=50_000)
    assert driver.engine.stats().server_pages == Pages(PAGES, free=PAGES - 10, reserved=10)
    driver.engine.release(never_submitted.assignment)

    run, call = await begin(driver, server, conversation(1, 20 * PAGE))
    assert held_pages(driver) == 21
    call.finish(8)
    await driver.finish(run)
    assert held_pages(driver) == 0


async def test_a_shared_prefix_counts_once_until_its_last_job_ends(driver: Driver, server: ScriptedServer) -> None:
    jobs = [await begin(driver, server, conversation(number, 31 * PAGE - 1, shared=30 * PAGE)) for number in range(10)]
    assert held_pages(driver) == 30 + 10
    unsubmitted = driver.reserve(conversation(10, 31 * PAGE, shared=30 * PAGE))
    assert held_pages(driver) == 30 + 11
    driver.engine.release(unsubmitted.assignment)

    remaining_pages = []
    for run, call in jobs:
        call.finish(8)
        await driver.finish(run)
        remaining_pages.append(held_pages(driver))
    assert remaining_pages == [*range(39, 30, -1), 0]


async def test_tenants_share_no_prefix(driver: Driver) -> None:
    for salt in ("ab" * 32, "cd" * 32):
        driver.submit(driver.reserve(conversation(0, 10 * PAGE), tenant_salt=salt))
    assert held_pages(driver) == 20


async def test_each_rank_has_a_cache_and_its_own_copy_of_a_prefix(server: ScriptedServer) -> None:
    server.ranks = 2
    async with driving(server) as driver:
        prompts = [conversation(number, 40 * PAGE - 1, shared=PAGE) for number in range(2)]
        assert {(await begin(driver, server, prompt))[1].rank for prompt in prompts} == {0, 1}
        assert driver.engine.stats().server_pages == Pages(2 * PAGES, free=2 * PAGES - 80, reserved=80)


async def test_a_full_cache_keeps_no_job_from_the_server(driver: Driver, server: ScriptedServer) -> None:
    for number in range(3):
        await begin(driver, server, conversation(number, 60 * PAGE))
    stats = driver.engine.stats()
    assert stats.server_pages == Pages(PAGES, free=0, reserved=PAGES)
    assert stats.largest_group.free > 1_000 * PAGES


async def test_a_server_of_unknown_size_has_no_usage(server: SizedServer) -> None:
    server.cache_tokens = None
    async with driving(server) as driver:
        await begin(driver, server, conversation(0, 10 * PAGE))
        assert driver.engine.stats().server_pages == Pages()


async def test_a_prefix_is_withdrawn_as_soon_as_the_queued_prompts_are_bound_to_evict_it(
    driver: Driver, server: ScriptedServer
) -> None:
    running, call = await begin(driver, server, conversation(0, 30 * PAGE))
    await complete(driver, server, conversation(1, 30 * PAGE))
    driver.submit(driver.reserve(conversation(2, 40 * PAGE)))
    assert advertised_pages(driver) == 60

    # The running job's prefix is the older one, but the server cannot evict it.
    driver.submit(driver.reserve(conversation(3, 50 * PAGE)))
    assert advertised_pages(driver) == 30
    assert driver.reserve(conversation(1, 30 * PAGE)).reservation.cached_tokens == 0

    call.finish(8)
    await driver.finish(running)
    assert advertised_pages(driver) == PAGES - 40 - 50


@pytest.mark.parametrize(("offloads", "kept_pages"), [(False, PAGES), (True, 3 * PAGES)])
async def test_a_server_that_offloads_keeps_the_conversations_that_have_left_its_device(
    server: SizedServer, offloads: bool, kept_pages: int
) -> None:
    server.offloads = offloads
    async with driving(server) as driver:
        for number in range(3):
            await complete(driver, server, conversation(number, PAGES * PAGE))
        assert advertised_pages(driver) == kept_pages
        stats = driver.engine.stats()
        assert (stats.server_offloads, stats.server_pages.total) == (offloads, PAGES)
