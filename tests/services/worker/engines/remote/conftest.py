"""A model folder without weights, a scripted server of that model, and the errors that would stop its worker."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from segue.supervision import handle_crashes
from segue_worker.engines.remote import client, health
from segue_worker.models.tiny import write_tiny_without_weights
from tests.services.worker.engines.driver import Driver
from tests.services.worker.engines.remote.jobs import driving
from tests.services.worker.engines.remote.scripted_server import ScriptedServer, listening

_NEVER_S = 1_000.0


@pytest.fixture(scope="session")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("weightless")
    write_tiny_without_weights(folder)
    config = folder / "config.json"  # Like many models, this one has more logits than its tokenizer has tokens.
    config.write_text(json.dumps(json.loads(config.read_text()) | {"vocab_size": 640}))
    assert not list(folder.glob("*.safetensors"))
    return folder


@pytest.fixture
def server_type() -> type[ScriptedServer]:
    return ScriptedServer


@pytest.fixture
async def server(
    server_type: type[ScriptedServer], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ScriptedServer]:
    monkeypatch.setattr(client, "_GET_TIMEOUT_S", 100.0)
    monkeypatch.setattr(client, "_CONNECT_TIMEOUT_S", 100.0)
    async with listening(server_type(Tokenizer.from_file(str(folder / "tokenizer.json")), str(folder))) as server:
        yield server


@pytest.fixture
async def driver(server: ScriptedServer) -> AsyncIterator[Driver]:
    async with driving(server) as driver:
        yield driver


@pytest.fixture
async def exits(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[BaseException]]:
    """The errors that would stop the worker. No timeout expires unless a test shortens it."""
    monkeypatch.setattr(health, "_INTERVAL_S", 0.01)
    monkeypatch.setattr(health, "_RETRY_S", 0.01)
    for name in ("_MAX_SILENCE_S", "_MAX_JOB_DELAY_S", "_SHUTDOWN_S"):
        monkeypatch.setattr(health, name, _NEVER_S)
    monkeypatch.setattr(client, "_RECONNECT_FOR_S", _NEVER_S)
    errors: list[BaseException] = []
    with handle_crashes(lambda _, error: errors.append(error)):
        yield errors
