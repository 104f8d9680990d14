"""Settings reach vLLM, and its startup failures reach the operator. Shell scripts stand in for its interpreter."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from segue.continuation.fingerprint import NumericVariant
from segue.protocol.catalog_facts import Model
from segue.service.errors import StartError
from segue.service.settings_loader import SettingsError, load
from segue_worker.engines.vllm.factory import _describe, host_environment, load_vllm_engine, vllm_arguments
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.vllm.scripted_host import make_ready
from tests.support.polling import until


def with_interpreter(folder: Path, script: str | None) -> WorkerSettings:
    python = folder / "python"
    if script is not None:
        python.write_text(f"#!/bin/sh\n{script}\n")
        python.chmod(0o755)
    return WorkerSettings(engine="vllm", model="tiny", cache_dir=folder, vllm_python=str(python))


def test_only_given_settings_are_passed_on_and_vllm_args_come_last() -> None:
    flags = ["--lanes", "8", "--max-context", "0", """--vllm-args=--hf-overrides '{"a": 1}'"""]
    settings = load(WorkerSettings, flags, {"SEGUE_WORKER_KV_CACHE_BYTES": "1MiB"})
    expected = ("--max-num-seqs", "8", "--kv-cache-memory-bytes", "1048576", "--hf-overrides", '{"a": 1}')
    assert vllm_arguments(settings) == expected
    with pytest.raises(SettingsError, match="no closing quotation"):
        load(WorkerSettings, ["--vllm-args='"], {})


def test_the_host_gets_its_gpu_but_not_the_workers_secrets_or_packages() -> None:
    inherited = {"SEGUE_WORKER_S3_SECRET_KEY": "s", "PYTHONPATH": "/a/site-packages:/b", "CUDA_VISIBLE_DEVICES": "4,6"}
    environment = host_environment(WorkerSettings(device="cuda:1"), inherited | {"AWS_SECRET_ACCESS_KEY": "s"})
    assert environment == {"PYTHONPATH": "/b", "PYTHONSAFEPATH": "1", "CUDA_VISIBLE_DEVICES": "6"}
    for device in ("cuda:2", "gpu"):
        with pytest.raises(StartError, match=device):
            host_environment(WorkerSettings(device=device), inherited)


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (None, "cannot run .*--vllm-python"),
        ("exit 3", "exited with status 3 during startup"),
        ("kill -9 $$", "killed by signal 9 during startup"),
        (f'exec {shlex.quote(sys.executable)} -S "$@"', "vLLM is not installed .*--vllm-python"),
    ],
    ids=["missing", "exits", "killed", "no vLLM"],
)
async def test_a_failed_start_is_explained(tmp_path: Path, script: str | None, message: str) -> None:
    with pytest.raises(StartError, match=message):
        await load_vllm_engine(with_interpreter(tmp_path, script))


async def test_a_slow_start_leaves_the_event_loop_free_and_can_be_cancelled(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    settings = with_interpreter(tmp_path, f"trap '' TERM; echo $$ > {pid_file}; exec sleep 600")
    starting = asyncio.create_task(load_vllm_engine(settings))
    await until(lambda: pid_file.exists() and pid_file.read_text())
    starting.cancel()
    await asyncio.wait([starting])
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid_file.read_text()), 0)


def test_the_host_finds_the_programs_of_vllms_environment() -> None:
    environment = host_environment(WorkerSettings(vllm_python="/opt/vllm/bin/python"), {"PATH": "/bin"})
    assert environment["PATH"] == "/opt/vllm/bin:/bin"


def test_a_build_for_another_device_is_refused(tmp_path: Path) -> None:
    with pytest.raises(StartError, match="runs on cpu"):
        _describe(WorkerSettings(device="cuda:1"), tmp_path, Mock(**{"model.variant.device": "cpu"}))


@pytest.mark.parametrize(
    ("setting", "device", "has_driver", "warns"),
    [
        ("auto", "cpu", True, True),
        ("auto", "cpu", False, False),
        ("cpu", "cpu", True, False),
        ("auto", "cuda", True, False),
    ],
)
def test_a_build_that_leaves_the_gpu_unused_gets_a_warning(
    tmp_path: Path, monkeypatch, caplog, setting: str, device: str, has_driver: bool, warns: bool
) -> None:
    monkeypatch.setattr("segue_worker.engines.vllm.factory.has_nvidia_driver", lambda: has_driver)
    (tmp_path / "config.json").write_text("{}")
    ready = make_ready()
    variant = NumericVariant(
        device=device, dtype="float32", quant="none", attention="vllm", head_product="float32", revision=2
    )
    model = replace(ready.model, variant=variant)
    _describe(WorkerSettings(device=setting), tmp_path, replace(ready, model=model), "ab" * 32)
    assert ("running on the CPU" in caplog.text) == warns


def test_the_weights_hash_covers_the_tensors_the_config_and_its_overrides_but_not_the_numerics(tmp_path: Path) -> None:
    old = NumericVariant(
        device="cuda",
        dtype="float16",
        quant="none",
        attention="vllm-0_32_0-v1-flash_attn-tp1",
        head_product="float16",
        revision=2,
    )
    new = NumericVariant(
        device="cuda",
        dtype="bfloat16",
        quant="fp8",
        attention="vllm-0_36_0-v2-flashinfer-tp2",
        head_product="float32",
        revision=2,
    )

    def describe(variant: NumericVariant = old, tensors: str = "ab", config: str = "{}", **overrides: object) -> Model:
        (tmp_path / "config.json").write_text(config)
        ready = make_ready()
        ready = replace(ready, model=replace(ready.model, variant=variant), overrides=overrides)
        return _describe(WorkerSettings(), tmp_path, ready, tensors * 32).model

    assert describe(new).fingerprint != describe(old).fingerprint
    assert describe(new).weights_hash == describe(old).weights_hash
    models = [
        describe(),
        describe(tensors="cd"),
        describe(config='{"rope_theta": 1}'),
        describe(hf_overrides={"rope_theta": 1}),
        describe(hf_overrides={"rope_theta": 2}),
    ]
    assert len({model.weights_hash for model in models}) == len(models)


def test_the_cache_version_changes_only_the_fingerprint(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    variant = NumericVariant(
        device="cpu", dtype="float32", quant="none", attention="vllm", head_product="float32", revision=2
    )
    ready = make_ready()
    ready = replace(ready, model=replace(ready.model, variant=variant))
    old = _describe(WorkerSettings(), tmp_path, ready, "ab" * 32).model
    new = _describe(WorkerSettings(cache_version=1), tmp_path, ready, "ab" * 32).model
    assert new.fingerprint != old.fingerprint
    assert replace(new, fingerprint=old.fingerprint) == old


def test_vllm_may_have_as_many_lanes_as_it_would_choose_on_a_large_gpu() -> None:
    assert vllm_arguments(WorkerSettings(engine="vllm", lanes=1_024)) == ("--max-num-seqs", "1024")


@pytest.mark.parametrize(
    ("threads", "cores", "inherited", "expected"),
    [(0, 3, {}, "3"), (0, 64, {}, None), (5, 3, {}, "5"), (0, 3, {"OMP_NUM_THREADS": "2"}, "2")],
)
def test_threads_follow_the_cpu_limit(monkeypatch, threads, cores, inherited, expected) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr("segue.service.machine.usable_cores", lambda: cores)
    assert host_environment(WorkerSettings(threads=threads), inherited).get("OMP_NUM_THREADS") == expected


def test_the_allocator_option_that_vllm_refuses_with_a_connector_is_turned_off() -> None:
    inherited = {"PYTORCH_CUDA_ALLOC_CONF": "max_split_size_mb:512,expandable_segments:True"}
    options = host_environment(WorkerSettings(), inherited)["PYTORCH_CUDA_ALLOC_CONF"]
    assert options == "max_split_size_mb:512,expandable_segments:False"
