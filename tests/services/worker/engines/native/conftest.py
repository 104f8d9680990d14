"""Small random models, loaded both by the engine and by plain transformers."""

from __future__ import annotations

import os

os.environ.setdefault("OMP_NUM_THREADS", "1")

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from segue_worker.engines.native.model.load import LoadedModel
from segue_worker.models.tiny import write_tiny
from tests.services.worker.engines.native.harness import Harness, ModelPair
from tests.services.worker.engines.native.toy_models import write_toy_model

# Another test may have imported torch before the variable was set. On models this small, more threads only spin.
torch.set_num_threads(1)


@pytest.fixture(scope="session")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("models")
    write_tiny(root / "tiny")
    for family in ("llama", "qwen3"):
        write_toy_model(root / family, family)
    return {name: root / name for name in ("tiny", "llama", "qwen3")}


@pytest.fixture(scope="session")
def pairs(folders: dict[str, Path]) -> dict[str, ModelPair]:
    return {name: ModelPair.load(folder) for name, folder in folders.items()}


@pytest.fixture
def tiny(pairs: dict[str, ModelPair]) -> ModelPair:
    return pairs["tiny"]


@pytest.fixture
def model(tiny: ModelPair) -> LoadedModel:
    return tiny.model


@pytest.fixture
def harness(tiny: ModelPair) -> Iterator[Harness]:
    with Harness(tiny) as running:
        yield running
