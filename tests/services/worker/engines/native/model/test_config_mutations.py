"""Any config change that alters transformers' logits must alter the fingerprint, or be refused.

The fields come from the installed transformers, so this also notices a field that a new release adds.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from segue.models.errors import ModelError
from segue_worker.engines.native.model.families import FAMILIES
from segue_worker.engines.native.model.identity import identify
from segue_worker.engines.native.model.load import inspect
from segue_worker.models.content import weights_identity
from tests.services.worker.engines.native.toy_models import SHAPE, TOY_MODELS, write_config, write_toy_model

pytestmark = [pytest.mark.slow, pytest.mark.long]

TOKENS = torch.arange(100)[None]  # Longer than the toy models' windows.
# Fields that transformers may read although a family's config class does not declare them.
UNDECLARED = {
    "head_dim": 8,
    "is_causal": True,
    "partial_rotary_factor": 1.0,
    "rope_theta": 500.0,
    "sliding_window": 64,
    "original_max_position_embeddings": 1024,
}
OTHER_STRING = {
    "silu": "gelu",
    "attention": "mamba",
    "gelu_pytorch_tanh": "silu",
    "full_attention": "sliding_attention",
    "sliding_attention": "full_attention",
    "llama3": "linear",
    "yarn": "default",
    "longrope": "default",
}


def mutations(value: Any) -> Iterator[Any]:
    """Yield values that differ from a JSON value in one place."""
    match value:
        case None:
            yield 16
        case bool():
            yield not value
        case int():
            yield value * 2 or 1
            yield value // 2
        case float():
            yield value / 2 or 0.5
        case str():
            yield OTHER_STRING.get(value, "other")
        case []:
            yield [0]
        case list():
            for index, item in enumerate(value):
                yield from ([*value[:index], other, *value[index + 1 :]] for other in mutations(item))
        case dict():
            for key, item in value.items():
                yield from (value | {key: other} for other in mutations(item))


def fingerprint(folder: Path) -> str | None:
    try:
        return identify(weights_identity(folder), *inspect(folder, "cpu")).fingerprint
    except ModelError:
        return None


@torch.inference_mode()
def logits(folder: Path) -> torch.Tensor:
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, ignore_mismatched_sizes=True)
    model.config.return_dict = True
    model.config.output_router_logits = False  # It only adds a training loss, which fails in a model without experts.
    return model(TOKENS, use_cache=False).logits


def fields_missing_from_the_fingerprint(folder: Path, name: str) -> set[str]:
    write_toy_model(folder, name)
    original_fingerprint = fingerprint(folder)
    original_logits = logits(folder)
    assert original_fingerprint
    config = SHAPE | TOY_MODELS[name]
    missing = set()
    for field, value in (UNDECLARED | AutoConfig.from_pretrained(folder).to_dict() | config).items():
        for other in mutations(value):
            write_config(folder, config | {field: other})
            if fingerprint(folder) == original_fingerprint and not torch.allclose(
                logits(folder), original_logits, atol=1e-4
            ):
                missing.add(field)
    return missing


@pytest.mark.parametrize("name", TOY_MODELS)
def test_every_field_that_changes_the_logits_changes_the_fingerprint(tmp_path: Path, name: str) -> None:
    assert fields_missing_from_the_fingerprint(tmp_path, name) == set()


def test_a_forgotten_field_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FAMILIES, "smollm3", replace(FAMILIES["smollm3"], extra_fields=()))
    assert fields_missing_from_the_fingerprint(tmp_path, "smollm3") == {"no_rope_layers"}
