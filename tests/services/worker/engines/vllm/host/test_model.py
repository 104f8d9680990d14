"""Which models are refused, and what the fingerprint does and does not depend on."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from segue.continuation.layout import LayerSpec
from segue_worker.engines.vllm.host.model import LayerFacts, check_model, describe_model
from segue_worker.engines.vllm.host.protocol import HostStartError
from segue_worker.engines.vllm.identity import identify
from tests.services.worker.engines.vllm.host.facts import MODEL

LONG_ROPE = [{"rope_type": "longrope", "original_max_position_embeddings": 4096}]


def layer(index=0, window=None, cache_group=0, heads=4, backend="FLASH_ATTN") -> LayerFacts:
    return LayerFacts(LayerSpec(index, window, heads, 64, "bfloat16"), cache_group, 16, backend)


def write_weights(folder: Path, packed: int = 7, scale: float = 0.5) -> Path:
    folder.mkdir()
    tensors = {"qweight": np.full(4, packed, np.int32), "scales": np.full(1, scale, np.float16)}
    save_file(tensors, folder / "model.safetensors")
    return folder


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write_weights(tmp_path / "model")


def fingerprint(folder: Path, backend: str = "FLASH_ATTN", **changes) -> str:
    model = replace(MODEL, folder=folder, **changes)
    check_model(model)
    return identify(folder, describe_model(model, [layer(heads=4 // model.ranks, backend=backend)])).fingerprint


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"unstorable": ["MLA"]}, "a model with MLA"),
        ({"kv_dtype": "fp8_e4m3"}, r"quantized KV cache \(fp8_e4m3\)"),
        ({"load_format": "dummy"}, "--load-format dummy"),
        ({"config": {"quantization_config_file": "ao.json"}}, "quantization_config_file"),
        ({"in_transformers": True, "ropes": LONG_ROPE, "max_model_len": 4097}, "longrope.*at most 4096"),
        ({"in_transformers": True, "ropes": [{"rope_type": "dynamic"}], "max_model_len": 8193}, "sequence length"),
    ],
)
def test_refusals_name_their_cause(changes: dict, message: str) -> None:
    with pytest.raises(HostStartError, match=message):
        check_model(replace(MODEL, **changes))


def test_six_cache_groups_become_two_layer_groups() -> None:
    description = describe_model(MODEL, [layer(i, None if i % 6 == 5 else 512, i % 6) for i in range(12)])
    assert description.cache_groups == {"w512-kv4-d64-bfloat16": (0, 1, 2, 3, 4), "full-kv4-d64-bfloat16": (5,)}
    assert description.layout.groups[1].layers == (5, 11)


def test_two_layer_groups_cannot_share_blocks() -> None:
    with pytest.raises(HostStartError, match="different shapes"):
        describe_model(MODEL, [layer(0), layer(1, heads=2)])


def test_every_rank_is_stored_if_replication_is_unknown() -> None:
    assert describe_model(replace(MODEL, ranks=8, kv_heads=None), [layer(heads=1)]).layout.groups[0].kv_heads == 8


def test_the_variant_names_the_version_runner_backend_and_ranks() -> None:
    variant = describe_model(replace(MODEL, ranks=2, quantization="awq"), [layer()]).variant
    assert variant.text == "cuda.bfloat16.awq.vllm-0_35_0-v2-flash_attn-tp2.bfloat16.1"


def test_whatever_changes_the_kv_cache_changes_the_fingerprint(folder: Path, tmp_path: Path) -> None:
    fingerprints = [
        fingerprint(folder),
        fingerprint(write_weights(tmp_path / "packed", packed=8)),
        fingerprint(write_weights(tmp_path / "scale", scale=0.25)),
        fingerprint(folder, config={**MODEL.config, "rope_parameters": {"rope_theta": 20_000.0}}),
        fingerprint(folder, config={**MODEL.config, "unknown_limit": float("inf")}),
        fingerprint(folder, options={"disable_sliding_window": True}),
        fingerprint(folder, quantization="fp8"),
        fingerprint(folder, runner="v1"),
        fingerprint(folder, backend="FLASHINFER"),
        fingerprint(folder, ranks=2),
        fingerprint(folder, ropes=LONG_ROPE),
        fingerprint(folder, ropes=LONG_ROPE, in_transformers=True),
        fingerprint(folder, ropes=LONG_ROPE, max_model_len=4097),
        fingerprint(folder, ropes=LONG_ROPE, auto_max_model_len=True),
    ]
    for name in ("quantize_config.json", "hf_quant_config.json", "modeling.py"):
        for content in ("1", "2"):
            (folder / name).write_text(content)
            fingerprints.append(fingerprint(folder, remote_code=True))
    assert len(set(fingerprints)) == len(fingerprints)


def test_the_fingerprint_ignores_paths_addresses_and_the_context_limit(folder: Path, tmp_path: Path) -> None:
    moved = shutil.copytree(folder, tmp_path / "moved")
    here, there = (
        {"text_config": {"_name_or_path": path.name}, "table": path / "table", "helper": object(), "labels": {0: "a"}}
        for path in (folder, moved)
    )
    assert fingerprint(folder, config=here) == fingerprint(moved, config=there, max_model_len=100)
