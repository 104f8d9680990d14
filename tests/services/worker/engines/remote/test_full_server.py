"""A full queue is no failure: it ends a job at once as `full`, and startup waits for room."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from tokenizers import Tokenizer

from segue.service import startup
from segue.service.errors import StartError
from segue_worker.engines.remote.health import HealthMonitor
from tests.services.worker.engines.driver import Driver
from tests.services.worker.engines.remote.jobs import driving, ending, start
from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer, listening
from tests.services.worker.engines.remote.scripted_sglang import ScriptedSglang


@pytest.mark.parametrize(
    ("kind", "status", "message", "is_full"),
    [
        (ScriptedServer, 503, "The engine is currently busy and cannot accept new requests.", True),
        (ScriptedServer, 503, "The engine has reached its prefill token backlog limit.", True),
        (ScriptedServer, 429, "Too many requests", True),
        (ScriptedServer, 503, "The engine has faulted and cannot accept new requests.", False),
        (ScriptedServer, 503, "Request failed; please retry", False),
        (ScriptedServer, 400, "invalid input: 'The engine is currently busy'", False),
        (ScriptedSglang, 503, "The request queue is full.", True),
        (ScriptedSglang, 503, "The request is aborted by a higher priority request.", True),
        (ScriptedSglang, 503, "Request waiting timeout reached.", True),
        (ScriptedSglang, 503, "Request running timeout reached.", False),
    ],
)
async def test_only_a_lack_of_room_counts_as_full(
    folder: Path, kind: type[ScriptedServer], status: int, message: str, is_full: bool
) -> None:
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    error = {"error": {"code": status, "message": message}}
    async with listening(kind(tokenizer, str(folder))) as server, driving(server) as driver:
        as_status, call = await start(driver, server)
        call.respond(status, error)
        as_event, call = await start(driver, server)
        call.event(error)
        for run in (as_status, as_event):
            ended = await ending(driver, run)
            assert ended.error and ended.full == is_full


@pytest.mark.parametrize("status", [429, 503])
async def test_a_proxys_page_is_a_failure(driver: Driver, server: ScriptedServer, status: int) -> None:
    run, call = await start(driver, server)
    call.respond(status, "<html>The engine is currently busy</html>")
    ended = await ending(driver, run)
    assert f"status {status}" in ended.error and not ended.full


async def test_a_refusal_waits_for_no_health_check_and_teaches_nothing(
    driver: Driver, server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    check = AsyncMock()
    monkeypatch.setattr(HealthMonitor, "check_after", check)
    engine = driver.engine
    costs = (engine.prefill_costs(), engine.decode_costs())
    run, call = await start(driver, server, 1_000)
    call.refuse_as_full()
    assert (await ending(driver, run)).full
    check.assert_not_called()
    assert (engine.prefill_costs(), engine.decode_costs()) == costs
    assert (engine.queue_ms(), engine.stats().prefilled_tokens) == (0, 0)
    assert not engine.residency_since(None).added


class OftenFull(ScriptedServer):
    """Refuses every other completion. Like vLLM, it does so before it checks the rank."""

    completions = 0

    def _route(self, path: str, headers: dict[str, str], call: Call) -> None:
        if path == "/v1/completions":
            self.completions += 1
            if self.completions % 2:
                call.refuse_as_full()
                return
        super()._route(path, headers, call)


async def test_startup_waits_for_room_and_finds_the_same_capabilities(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup.Backoff, "delay_s", lambda *_: 0.0)
    server.ranks = 2
    async with (
        listening(OftenFull(server.tokenizer, server.root, ranks=2)) as often_full,
        driving(often_full) as delayed,
        driving(server) as undisturbed,
    ):
        assert delayed.engine._server.capabilities == undisturbed.engine._server.capabilities
        assert delayed.engine.prefill_costs() and delayed.engine.decode_costs()


async def test_startup_gives_up_on_a_server_that_stays_full(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Call, "finish", lambda call, *_, **__: call.refuse_as_full())
    with pytest.raises(StartError, match="queue is full"):
        async with driving(server, startup_wait_s=0.01):
            pass
