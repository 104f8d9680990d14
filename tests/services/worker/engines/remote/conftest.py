"""A model folder without weights, and a scripted server of that model."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from segue_worker.engines.remote import client
from segue_worker.models.tiny import write_tiny_without_weights
from tests.services.worker.engines.driver import Driver
from tests.services.worker.engines.remote.jobs import driving
from tests.services.worker.engines.remote.scripted_server import ScriptedServer, listening


@pytest.fixture(scope="session")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("weightless")
    write_tiny_without_weights(folder)
    config = folder / "config.json"  # Like many models, this one has more logits than its tokenizer has tokens.
    config.write_text(json.dumps(json.loads(config.read_text()) | {"vocab_size": 640}))
    assert not list(folder.glob("*.safetensors"))
    return folder


@pytest.fixture
async def server(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScriptedServer]:
    monkeypatch.setattr(client, "_GET_TIMEOUT_S", 100.0)
    monkeypatch.setattr(client, "_CONNECT_TIMEOUT_S", 100.0)
    async with listening(ScriptedServer(Tokenizer.from_file(str(folder / "tokenizer.json")), str(folder))) as server:
        yield server


@pytest.fixture
async def driver(server: ScriptedServer) -> AsyncIterator[Driver]:
    async with driving(server) as driver:
        yield driver
