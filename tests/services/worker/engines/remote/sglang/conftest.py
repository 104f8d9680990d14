"""In this folder, `server` is a scripted SGLang server, and `driver` runs its engine."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from segue_worker.engines.remote import client
from tests.services.worker.engines.remote.scripted_server import listening
from tests.services.worker.engines.remote.scripted_sglang import ScriptedSglang


@pytest.fixture
async def server(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScriptedSglang]:
    monkeypatch.setattr(client, "_GET_TIMEOUT_S", 100.0)
    async with listening(ScriptedSglang(Tokenizer.from_file(str(folder / "tokenizer.json")), str(folder))) as server:
        yield server
