"""The worker notices a server that has lost one of its models, or whose cache ignores salts."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer

from segue.protocol.common import FinishReason
from segue.supervision import handle_crashes
from segue_worker.engines.remote import client, model_list
from tests.services.worker.engines.driver import Driver, prompt
from tests.services.worker.engines.remote.jobs import driving, ending, start
from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer, listening
from tests.support.polling import until

ADAPTERS = {"sql": "/adapters/sql", "poems": "/adapters/poems"}


@dataclass
class ChangingServer(ScriptedServer):
    """If `answer_listing` is set, it handles the requests for the model list."""

    answer_listing: Callable[[Call], None] | None = None
    listings: int = 0

    def _route(self, path: str, headers: dict[str, str], call: Call) -> None:
        if path == "/v1/models":
            self.listings += 1
            if self.answer_listing is not None:
                self.answer_listing(call)
                return
        super()._route(path, headers, call)

    async def wait_until_compared(self) -> None:
        """Wait until the worker has handled a list that it requested after this call."""
        before = self.listings
        await until(lambda: self.listings >= before + 2)


@pytest.fixture
async def server(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ChangingServer]:
    monkeypatch.setattr(client, "_GET_TIMEOUT_S", 100.0)
    monkeypatch.setattr(model_list, "_INTERVAL_S", 0.01)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    async with listening(ChangingServer(tokenizer, str(folder), adapters=ADAPTERS)) as server:
        yield server


@pytest.fixture
async def exits() -> AsyncIterator[list[BaseException]]:
    errors: list[BaseException] = []
    with handle_crashes(lambda _, error: errors.append(error)):
        yield errors


@pytest.mark.parametrize("change", [{}, {"sql": "/adapters/other"}], ids=["unloaded", "replaced"])
async def test_a_lost_adapter_is_not_offered_until_it_is_back(
    driver: Driver, server: ChangingServer, exits, change: dict[str, str]
) -> None:
    sql = driver.info.adapters["sql"].fingerprint
    running, call = await start(driver, server)
    server.adapters = {"poems": ADAPTERS["poems"], "new": "/adapters/new", **change}
    await server.wait_until_compared()
    assert driver.engine.stats().missing_models == {sql}
    ended = await ending(driver, driver.submit(driver.reserve(prompt(10), fingerprint=sql)))
    assert "no longer has" in ended.error and not ended.invalid and server.calls.empty()

    server.adapters = ADAPTERS
    await server.wait_until_compared()
    assert not driver.engine.stats().missing_models
    call.finish(7, 8, 9, 10)
    assert (await ending(driver, running)).finish_reason is FinishReason.LENGTH
    assert not exits


@pytest.mark.parametrize("change", [{"id": "renamed"}, {"root": "/other"}, {"max_model_len": 100}], ids=str)
async def test_another_base_model_stops_the_worker_without_blame(
    driver: Driver, server: ChangingServer, exits, change: dict[str, object]
) -> None:
    await start(driver, server)
    entry = {"id": "served", "root": server.root, "max_model_len": 200_000} | change
    server.answer_listing = lambda call: call.respond(200, {"data": [entry]})
    await until(lambda: exits)
    assert "changed or removed the model served" in str(exits[0])
    assert driver.failure is None


async def test_a_list_that_fails_or_hangs_changes_nothing(driver: Driver, server: ChangingServer, exits) -> None:
    for fault in (
        lambda call: call.respond(503, "no healthy upstream"),
        lambda call: call.respond(200, {"data": []}),
        lambda call: call.writer.close(),
    ):
        server.answer_listing = fault
        await server.wait_until_compared()

    hanging: list[Call] = []
    server.answer_listing = hanging.append
    await until(lambda: hanging)
    run, call = await start(driver, server)
    call.fail()  # The job ends after a health check.
    await ending(driver, run)
    await until(lambda: driver.engine.stats().silence_ms == 0)
    assert not exits and not driver.engine.stats().missing_models


@dataclass
class CachingServer(ScriptedServer):
    """Reports a cache hit for a prompt that it has seen."""

    honours_salts: bool = True
    seen: set[tuple[str, str]] = field(default_factory=set)

    def _cached_tokens(self, call: Call) -> int | None:
        key = (call.body.get("cache_salt", "") if self.honours_salts else "", str(call.body["prompt"]))
        is_hit = key in self.seen
        self.seen.add(key)
        return len(call.body["prompt"]) - 1 if is_hit else 0


@pytest.mark.parametrize("honours_salts", [True, False])
async def test_a_cache_that_ignores_salts_is_reported_once(
    server: ScriptedServer, caplog: pytest.LogCaptureFixture, honours_salts: bool
) -> None:
    caching = CachingServer(server.tokenizer, server.root, ranks=2, honours_salts=honours_salts)
    async with listening(caching), driving(caching):
        levels = [record.levelno for record in caplog.records if "ignores cache_salt" in record.getMessage()]
    assert levels == ([] if honours_salts else [logging.WARNING])


@pytest.mark.parametrize(
    ("honours_salts", "settings", "fields", "is_served"),
    [
        (False, {}, {}, True),
        (False, {}, {"has_other_tenants": True}, False),
        (False, {}, {"cache_salt": "ab" * 32}, False),
        (False, {"share_engine_cache": True}, {"has_other_tenants": True}, True),
        (True, {}, {"has_other_tenants": True, "cache_salt": "ab" * 32}, True),
    ],
)
async def test_a_cache_that_ignores_salts_serves_only_a_lone_tenant_without_a_salt(
    server: ScriptedServer, honours_salts: bool, settings: dict[str, bool], fields: dict[str, object], is_served: bool
) -> None:
    caching = CachingServer(server.tokenizer, server.root, honours_salts=honours_salts)
    async with listening(caching), driving(caching, **settings) as driver:
        caching.automatic = True
        prompts_before = len(caching.seen)
        ended = await ending(driver, driver.submit(driver.reserve(prompt(10), **fields)))
        assert driver.engine.stats().lacks_isolation == (not honours_salts and not settings)
    assert (len(caching.seen) > prompts_before) == is_served
    assert (ended.invalid and "share_engine_cache" in ended.error) == (not is_served)


@pytest.mark.parametrize("is_declared", [False, True])
async def test_a_memory_only_prompt_reaches_only_a_server_that_is_declared_to_keep_nothing(
    server: ScriptedServer, is_declared: bool
) -> None:
    caching = CachingServer(server.tokenizer, server.root, honours_salts=True)
    async with listening(caching), driving(caching, engine_memory_only=is_declared) as driver:
        caching.automatic = True
        prompts_before = len(caching.seen)
        ended = await ending(driver, driver.submit(driver.reserve(prompt(10), memory_only=True)))
        assert driver.engine.describe().may_write_to_disk == (not is_declared)
    assert (len(caching.seen) > prompts_before) == is_declared
    assert (ended.invalid and "engine_memory_only" in ended.error) == (not is_declared)


@dataclass
class CountingServer(CachingServer):
    """Reports no cached tokens, like a stock vLLM, and counts its hits in the metrics of `cache`, if it has one."""

    cache: str | None = "prefix_cache"
    other_queries: int = 0  # What other clients add to the counters during each request.
    other_hits: int = 0
    queries: int = 10**7
    hits: int = 10**6

    def _cached_tokens(self, call: Call) -> None:
        self.queries += len(call.body["prompt"]) + self.other_queries
        self.hits += (super()._cached_tokens(call) or 0) + self.other_hits

    def _metrics(self) -> str:
        if self.cache is None:
            return ""
        counters = {"prefix_cache_queries": 0, "prefix_cache_hits": 0}
        counters |= {f"{self.cache}_queries": self.queries, f"{self.cache}_hits": self.hits}
        return "".join(
            f'vllm:{name}_total{{engine="{rank}",model_name="served"}} {value / 2:.10e}\n'
            for name, value in counters.items()
            for rank in range(2)
        )


@pytest.mark.parametrize(
    ("fields", "settings", "warning"),
    [
        ({}, {}, None),
        ({"other_queries": 100}, {}, None),
        ({"honours_salts": False}, {}, "ignores cache_salt"),
        ({"honours_salts": False, "ranks": 2}, {}, "ignores cache_salt"),
        ({"honours_salts": False, "cache": "external_prefix_cache"}, {}, "ignores cache_salt"),
        ({"other_queries": 100, "other_hits": 64}, {}, "is unverified"),
        ({"cache": None}, {}, "is unverified"),
        ({"cache": "another_cache", "honours_salts": False}, {}, "is unverified"),
        ({"cache": None}, {"share_engine_cache": True}, None),
    ],
)
async def test_without_cached_tokens_the_metrics_decide_or_isolation_is_unverified(
    server: ScriptedServer,
    caplog: pytest.LogCaptureFixture,
    fields: dict[str, Any],
    settings: dict[str, bool],
    warning: str | None,
) -> None:
    counting = CountingServer(server.tokenizer, server.root, **fields)
    async with listening(counting), driving(counting, **settings) as driver:
        assert driver.engine.stats().lacks_isolation == (warning == "ignores cache_salt")
    logged = [text for text in ("ignores cache_salt", "is unverified") if text in caplog.text]
    assert logged == ([warning] if warning else [])
