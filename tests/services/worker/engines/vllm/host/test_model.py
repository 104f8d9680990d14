"""Which models are refused, and what the fingerprint does and does not depend on.

A layer group's name, such as `w512-raw-p16-b5120`, has its window, the tokens in a page and the bytes of a page.
"""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from segue.continuation.layout import STATE_WINDOW
from segue_worker.engines.vllm.host.model import CacheGroupProperties, LayerProperties, check_model, describe_model
from segue_worker.engines.vllm.host.protocol import HostStartError
from segue_worker.engines.vllm.identity import identify
from tests.services.worker.engines.vllm.host.facts import MODEL

LONG_ROPE = [{"rope_type": "longrope", "original_max_position_embeddings": 4096}]


def group(window=None, block_size=16, names=("a",), **changes) -> CacheGroupProperties:
    properties = {"backend": "FLASH_ATTN", "format": {"dtype": "bfloat16"}, "extent_bytes": (1024,)} | changes
    return CacheGroupProperties(window, block_size, [LayerProperties(name=name, **properties) for name in names])


def write_weights(folder: Path, packed: int = 7, scale: float = 0.5) -> Path:
    folder.mkdir()
    tensors = {"qweight": np.full(4, packed, np.int32), "scales": np.full(1, scale, np.float16)}
    save_file(tensors, folder / "model.safetensors")
    return folder


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write_weights(tmp_path / "model")


def fingerprint(folder: Path, *groups: CacheGroupProperties, **changes) -> str:
    model = replace(MODEL, folder=folder, **changes)
    check_model(model)
    return identify(folder, describe_model(model, groups or [group()])).fingerprint


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"unstorable": ["diffusion decoding"]}, "a model with diffusion decoding"),
        ({"load_format": "dummy"}, "--load-format dummy"),
        ({"draft": replace(MODEL, load_format="dummy")}, "--load-format dummy"),
        ({"draft": replace(MODEL, folder=Path("/models/draft"))}, "draft model without safetensors"),
        ({"config": {"quantization_config_file": "ao.json"}}, "quantization_config_file"),
        ({"in_transformers": True, "ropes": LONG_ROPE, "max_model_len": 4097}, "longrope.*at most 4096"),
        ({"in_transformers": True, "ropes": [{"rope_type": "dynamic"}], "max_model_len": 8193}, "sequence length"),
    ],
)
def test_refusals_name_their_cause(changes: dict, message: str) -> None:
    with pytest.raises(HostStartError, match=f"{message}"):
        check_model(replace(MODEL, **changes))


def test_mistrals_own_weights_are_refused_beside_those_of_transformers(tmp_path: Path) -> None:
    model = replace(MODEL, folder=tmp_path, load_format="mistral")
    check_model(model)
    (tmp_path / "model.safetensors.index.json").touch()
    with pytest.raises(HostStartError, match="remove --load-format mistral"):
        check_model(model)


def test_six_cache_groups_become_two_layer_groups() -> None:
    description = describe_model(MODEL, [group(window=512)] * 5 + [group()])
    assert description.cache_groups == {"full-raw-p16-b1024": (5,), "w512-raw-p16-b5120": (0, 1, 2, 3, 4)}


def test_a_page_spans_the_blocks_of_all_groups_including_those_that_are_not_stored() -> None:
    description = describe_model(
        MODEL,
        [
            group(window=128, block_size=64),
            group(window=None, block_size=96, names=()),
            group(window=None, block_size=32),
        ],
    )
    # The window covers only the last two of its three blocks in a page.
    assert description.cache_groups == {"full-raw-p192-b6144": (2,), "w128-raw-p192-b2048": (0,)}
    assert description.layout.chunking.chunk_tokens == 384


def test_a_replicated_latent_is_stored_once_and_a_sharded_state_for_each_rank() -> None:
    groups = [group(window=STATE_WINDOW, block_size=784, extent_bytes=(24, 1000))] * 3 + [
        group(window=None, block_size=784, replicas=8)
    ]
    assert describe_model(replace(MODEL, tensor_parallel_size=8), groups).shard_bytes == {
        "full-raw-p784-b1024": (1024,),
        "state-raw-p784-b24576": (72,) * 8 + (3000,) * 8,
    }


def test_recurrent_state_needs_full_attention() -> None:
    with pytest.raises(HostStartError, match="recurrent layers but no full attention"):
        describe_model(MODEL, [group(STATE_WINDOW), group(window=512)])


def test_the_variant_names_the_version_runner_backend_and_ranks() -> None:
    variant = describe_model(replace(MODEL, tensor_parallel_size=2, quantization="awq"), [group()]).variant
    assert variant.text == "cuda.bfloat16.awq.vllm-0_36_0-v2-flash_attn-tp2.bfloat16.2"


def test_the_keys_under_which_a_cache_group_is_hashed_are_frozen() -> None:
    layer = {"name": "a", "backend": "FLASH_ATTN", "format": {"dtype": "bfloat16"}, "runs": [1024], "replicas": 1}
    hashed = describe_model(MODEL, [group()]).architecture["cache_groups"]
    assert hashed == [{"window": None, "block_size": 16, "layers": [layer]}]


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
        fingerprint(folder, group(backend="FLASHINFER")),
        fingerprint(folder, group(format={"dtype": "float16"})),
        fingerprint(folder, group(block_size=32)),
        fingerprint(folder, group(extent_bytes=(512, 512))),
        fingerprint(folder, group(names="ab")),
        fingerprint(folder, group(names="ba")),
        fingerprint(folder, group(names="a"), group(names="b")),
        fingerprint(folder, group(replicas=2), tensor_parallel_size=2),
        fingerprint(folder, tensor_parallel_size=2),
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


def test_the_fingerprint_covers_a_draft_model_but_not_its_path(folder: Path, tmp_path: Path) -> None:
    draft = replace(MODEL, folder=write_weights(tmp_path / "draft", packed=1))
    drafts = [
        None,
        draft,
        replace(draft, folder=folder),
        replace(draft, folder=write_weights(tmp_path / "retrained", packed=2)),
        replace(draft, config={"eagle_aux_hidden_state_layer_ids": [1, 5, 9]}),
        replace(draft, quantization="fp8"),
    ]
    assert len({fingerprint(folder, draft=draft) for draft in drafts}) == len(drafts)
    moved = replace(draft, folder=shutil.copytree(draft.folder, tmp_path / "moved"))
    assert fingerprint(folder, draft=draft) == fingerprint(folder, draft=moved)


def test_the_fingerprint_ignores_paths_addresses_and_the_context_limit(folder: Path, tmp_path: Path) -> None:
    moved = shutil.copytree(folder, tmp_path / "moved")
    here, there = (
        {"text_config": {"_name_or_path": path.name}, "table": path / "table", "helper": object(), "labels": {0: "a"}}
        for path in (folder, moved)
    )
    assert fingerprint(folder, config=here) == fingerprint(moved, config=there, max_model_len=100)


@pytest.mark.parametrize(("model_type", "expected"), [("llama4", 4), ("llama", 1)])
def test_only_llama_4_depends_on_a_long_context_and_the_generation_config(
    folder: Path, model_type: str, expected: int
) -> None:
    config = {"model_type": model_type}
    found = {fingerprint(folder, config=config, max_model_len=tokens) for tokens in (8192, 32_768, 32_769, 65_536)}
    found.add(fingerprint(folder, config=config, auto_max_model_len=True))
    (folder / "generation_config.json").write_text('{"attn_temperature_tuning": true}')
    found.add(fingerprint(folder, config=config))
    assert len(found) == expected
