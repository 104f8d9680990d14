"""Resolving a model name to a folder: generation, interrupted builds and error messages."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from segue.models.errors import (
    ModelError,
    ModelFilesError,
    ModelMissingError,
    SourceUnreachableError,
    UnsupportedArchitectureError,
)
from segue_worker.engines.native.model.load import inspect
from segue_worker.models.atomic import build_once
from segue_worker.models.source import resolve
from segue_worker.models.tiny import write_tiny


def check_progress(stage: str, fraction: float) -> None:
    assert stage
    assert 0.0 <= fraction <= 1.0


def test_the_tiny_model_is_reproducible_and_cached(tmp_path: Path) -> None:
    first = resolve("tiny", tmp_path / "a", check_progress)
    second = resolve("tiny", tmp_path / "b", check_progress)
    for name in ("config.json", "model.safetensors", "tokenizer.json", "generation_config.json"):
        assert (first / name).read_bytes() == (second / name).read_bytes()
    stamp = (first / "model.safetensors").stat().st_mtime_ns
    assert resolve("tiny", tmp_path / "a", check_progress) == first
    assert (first / "model.safetensors").stat().st_mtime_ns == stamp, "made once"


@pytest.mark.slow
def test_the_tiny_model_generates_varied_tokens_and_tokenizes_any_text(tmp_path: Path) -> None:
    folder = resolve("tiny", tmp_path, check_progress)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    text = "Any text: naïve — 日本語\n\t😀  two spaces"
    ids = tokenizer(text).input_ids
    assert ids[0] == tokenizer.bos_token_id == 2
    assert tokenizer.decode(ids, skip_special_tokens=True) == text
    out = model.generate(torch.tensor([ids]), max_new_tokens=120, do_sample=False, eos_token_id=None)[0, len(ids) :]
    assert len(set(out.tolist())) > 30
    logits = model(out[None]).logits[0].detach().topk(2).values
    # The best token usually leads by a clear margin, so that rounding seldom changes a greedy answer.
    assert float((logits[:, 0] - logits[:, 1]).median()) > 0.2
    special = [tokenizer.convert_tokens_to_ids(t) for t in ("<pad>", "<eos>", "<bos>", "<unk>", "<start_of_turn>")]
    assert special == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("name", ["./nowhere", "/no/such/folder", "~/nope", "gemma-9", "a/b/c"])
def test_a_missing_model_lists_the_alternatives(tmp_path: Path, name: str) -> None:
    with pytest.raises(ModelMissingError, match=r"Built in: tiny"):
        resolve(name, tmp_path, check_progress)


def test_an_incomplete_folder_names_the_missing_file(tmp_path: Path) -> None:
    with pytest.raises(ModelFilesError, match=r"config\.json"):
        resolve(str(tmp_path), tmp_path, check_progress)
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(ModelFilesError, match="safetensors"):
        resolve(str(tmp_path), tmp_path, check_progress)
    (tmp_path / "model.safetensors").touch()
    with pytest.raises(ModelFilesError, match=r"has no tokenizer\.json.*--tokenizer"):
        resolve(str(tmp_path), tmp_path, check_progress)


def test_an_unsupported_architecture_is_explained(tmp_path: Path) -> None:
    families = "gemma3, granite4, llama, mistral, olmo2, phi3, qwen2, qwen3"
    write_tiny(tmp_path)
    config = json.loads((tmp_path / "config.json").read_text())
    for model_type in ("gpt2", "no-such-architecture"):
        (tmp_path / "config.json").write_text(json.dumps(config | {"model_type": model_type}))
        with pytest.raises(UnsupportedArchitectureError, match=f"{families}.*--engine vllm"):
            inspect(tmp_path, "cpu")
    (tmp_path / "config.json").write_text(json.dumps(config | {"attn_logit_softcapping": 50.0}))
    with pytest.raises(UnsupportedArchitectureError, match=r"attn_logit_softcapping.*--engine vllm"):
        inspect(tmp_path, "cpu")


def test_offline_mode_suggests_a_local_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import huggingface_hub.constants

    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    with pytest.raises(SourceUnreachableError, match="pass a local model folder"):
        resolve("unknown/missing-model", tmp_path, check_progress)


@pytest.mark.parametrize("name", ["model.gguf", "model.bin", "missing.gguf", "owner/missing.gguf"])
def test_a_single_file_is_refused_with_a_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.chdir(tmp_path)
    if "missing" not in name:
        Path(name).touch()
    with pytest.raises(ModelFilesError, match=rf"{name}': GGUF .* not supported\. Pass the hub id or the folder"):
        resolve(name, tmp_path / "cache", check_progress)
    assert not (tmp_path / "cache").exists()


def _build_slowly(
    cache: Path, started: multiprocessing.synchronize.Event, proceed: multiprocessing.synchronize.Event
) -> None:
    def build(folder: Path) -> None:
        folder.mkdir()
        (folder / "half").write_text("half")
        started.set()
        proceed.wait(30)
        write_tiny(folder)

    build_once(cache / "slow", build, check_progress)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_killed_build_is_never_used_and_a_second_one_waits(tmp_path: Path) -> None:
    context = multiprocessing.get_context("spawn")
    started = context.Event()
    proceed = context.Event()
    victim = context.Process(target=_build_slowly, args=(tmp_path, started, proceed))
    victim.start()
    assert started.wait(240)
    os.kill(victim.pid or 0, signal.SIGKILL)
    victim.join(30)
    assert not (tmp_path / "slow").exists()

    # The killed process may still own the locks of the old events.
    started = context.Event()
    proceed = context.Event()
    builder = context.Process(target=_build_slowly, args=(tmp_path, started, proceed))
    builder.start()
    assert started.wait(240)
    waited: list[str] = []

    def on_progress(stage: str, _: float) -> None:
        waited.append(stage)
        proceed.set()

    def must_not_build(_: Path) -> None:
        raise AssertionError("built twice")

    folder = build_once(tmp_path / "slow", must_not_build, on_progress)
    builder.join(30)
    assert builder.exitcode == 0
    assert waited
    assert "another process" in waited[0]
    assert (folder / "model.safetensors").is_file()
    assert [path.name for path in tmp_path.iterdir() if path.suffix != ".lock"] == ["slow"]


def test_every_error_carries_a_remedy() -> None:
    error = ModelMissingError("model 'x' is missing", "Pass another")
    assert isinstance(error, ModelError)
    assert str(error) == "model 'x' is missing. Pass another"
