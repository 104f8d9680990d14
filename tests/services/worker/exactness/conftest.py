"""Fixtures for the exactness suites, which compare a whole worker's output with transformers.

The suites use the tiny model and a few prompts. With `--soak` they use SmolLM2-135M and hundreds of prompts.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Sequence
from dataclasses import asdict
from pathlib import Path

import pytest

from segue_cli.embedded.models import SMALL_MODEL, default_cache
from segue_cli.exactness import Generation, ReferenceModel, reference_model
from segue_worker.models.source import resolve
from tests.services.worker.exactness.model_worker import TOKEN_RANGES, Turn
from tests.services.worker.processes import Process
from tests.support.prompts import PromptGenerator


@pytest.fixture(scope="session")
def tiny_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return resolve("tiny", tmp_path_factory.mktemp("models"), lambda *_: None)


@pytest.fixture(scope="session")
def folder(tiny_folder: Path, soak: bool) -> Path:
    return resolve(SMALL_MODEL, default_cache(), lambda *_: None) if soak else tiny_folder


@pytest.fixture(scope="session")
async def reference(folder: Path) -> AsyncIterator[ReferenceModel]:
    async with reference_model(folder) as model:
        yield model


@pytest.fixture
def stores(catalog: Process, s3_settings: dict[str, str]) -> dict[str, str]:
    return {"catalog": catalog.target, **s3_settings}


@pytest.fixture
def text(folder: Path) -> PromptGenerator:
    return PromptGenerator(folder, seed=31)


@pytest.fixture
def prompts(text: PromptGenerator, soak: bool) -> list[list[int]]:
    """Prompts of one to four chunks. With 32 output tokens, the first three end at and beside a chunk boundary."""
    rng = random.Random(31)
    lengths = [481, 482, 736, *(round(265 * (900 / 265) ** rng.random()) for _ in range(197 if soak else 2))]
    return [text.prompt(length) for length in lengths]


@pytest.fixture
def assert_exact(reference: ReferenceModel):
    """Check that turns match transformers, apart from floating-point ties in at most one token per thousand."""

    async def check(turns: Sequence[Turn]) -> None:
        assert turns
        ties = 0
        for number, turn in enumerate(turns):
            request = turn.request
            assert len(turn.output) == request.max_new_tokens
            sampling = asdict(request.sampling) | {"logit_bias": dict(request.sampling.logit_bias)}
            if request.sampling.grammar:
                sampling["token_ranges"] = TOKEN_RANGES
            prompt = turn.tokens[: request.output_start]
            output = turn.tokens[request.output_start :]
            assert len(turn.logprobs) == (len(output) if request.sampling.logprobs else 0)
            comparison = await reference.compare(Generation(f"turn {number}", prompt, output, sampling, turn.logprobs))
            assert not comparison.errors
            ties += comparison.differing_tokens
        assert ties <= max(1, sum(len(turn.output) for turn in turns) / 1_000)

    return check
