"""In this folder, `server` is a scripted server of a vision model, and every engine reads from `bucket`."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from segue_worker.engines.remote import client, factory
from segue_worker.models.tiny import write_tiny_without_weights
from tests.services.worker.engines.images.bucket import MemoryBucket
from tests.services.worker.engines.remote.images.scripted_vision import MARKER_TOKENS, ScriptedVisionServer
from tests.services.worker.engines.remote.scripted_server import listening


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The files of a Qwen vision model. Its processor's file leaves `merge_size` to the default."""
    write_tiny_without_weights(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.add_special_tokens(list(MARKER_TOKENS))
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    config = {"model_type": "qwen3_vl", "text_config": {"vocab_size": 640}, "vision_config": {"depth": 1}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    processor = {"patch_size": 16, "size": {"shortest_edge": 1 << 12, "longest_edge": 1 << 24}}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(processor))
    return tmp_path


@pytest.fixture(autouse=True)
async def bucket(monkeypatch: pytest.MonkeyPatch) -> MemoryBucket:
    bucket = MemoryBucket()
    monkeypatch.setattr(factory, "AsyncS3Client", lambda _config: bucket)
    return bucket


@pytest.fixture
async def server(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScriptedVisionServer]:
    monkeypatch.setattr(client, "_GET_TIMEOUT_S", 100.0)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    async with listening(ScriptedVisionServer(tokenizer, str(folder))) as server:
        yield server
