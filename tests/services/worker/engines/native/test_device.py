"""Device, dtype and KV cache size decisions. CUDA's replies are stubbed, so no GPU is needed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from transformers import LlamaConfig

from segue import nvidia
from segue.service.errors import StartError
from segue_worker.engines.native import factory
from segue_worker.engines.native.device import choose_device, choose_kv_cache_bytes, explain_cuda_errors
from segue_worker.engines.native.model.descriptor import describe
from segue_worker.engines.native.model.load import LoadedModel, load, resolve_device, resolve_dtype
from segue_worker.settings import WorkerSettings

CPU = torch.device("cpu")
CUDA = torch.device("cuda")
GIB = 1 << 30


@pytest.mark.parametrize(("available", "expected"), [(True, CUDA), (False, CPU)])
def test_default_device(monkeypatch: pytest.MonkeyPatch, available: bool, expected: torch.device) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: available)
    assert resolve_device(WorkerSettings().device) == expected


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """The device file of a driver that PyTorch cannot use."""
    (device_file := tmp_path / "nvidiactl").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(nvidia, "_DRIVER_FILES", (device_file,))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "init", Mock(side_effect=RuntimeError("The NVIDIA driver is too old\nmore advice")))
    return device_file


@pytest.mark.usefixtures("driver")
@pytest.mark.parametrize(("cuda_version", "cause"), [(None, "built without CUDA"), ("13.0", "driver is too old")])
async def test_falling_back_to_the_cpu_is_explained(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    folders: dict[str, Path],
    cuda_version: str | None,
    cause: str,
) -> None:
    monkeypatch.setattr(torch.version, "cuda", cuda_version)
    caplog.set_level("INFO")
    await factory.load_native_engine(WorkerSettings(model=str(folders["tiny"]), kv_cache_bytes="8MiB"))
    logged = {record.getMessage(): getattr(record, "segue_fields", {}) for record in caplog.records}
    assert logged["running on the CPU, although this machine has an NVIDIA driver"]["cause"].endswith(cause)
    assert logged["model loaded"]["device"] == "cpu"


def test_the_cpu_gets_no_warning_if_it_was_asked_for_or_there_is_no_driver(
    driver: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert choose_device("cpu") == CPU
    driver.unlink()
    assert choose_device("auto") == CPU
    assert not caplog.records


def test_a_driver_is_also_recognized_by_its_program(driver: Path) -> None:
    driver.rename(driver.with_name("nvidia-smi")).chmod(0o755)
    assert nvidia.has_nvidia_driver()


def test_loading_a_model_turns_off_cudnn_attention(folders: dict[str, Path]) -> None:
    torch.backends.cuda.enable_cudnn_sdp(True)
    load(folders["tiny"], "cpu")
    assert not torch.backends.cuda.cudnn_sdp_enabled()


@pytest.mark.parametrize(
    ("stored", "ampere", "turing"),
    [
        (torch.float32, "bfloat16", "float32"),
        (torch.bfloat16, "bfloat16", "float32"),
        (None, "bfloat16", "float32"),
        (torch.float16, "float16", "float16"),
    ],
)
def test_automatic_dtype(monkeypatch: pytest.MonkeyPatch, stored: torch.dtype | None, ampere: str, turing: str) -> None:
    assert resolve_dtype("auto", CPU, stored) == "float32"
    for capability, expected in (((8, 0), ampere), ((7, 5), turing)):
        monkeypatch.setattr(torch.cuda, "get_device_capability", Mock(return_value=capability))
        assert resolve_dtype("auto", CUDA, stored) == expected
        assert resolve_dtype("float32", CUDA, stored) == "float32"


def test_default_kv_cache_holds_the_documented_context_of_the_default_model() -> None:
    settings = WorkerSettings()
    assert settings.model == "ibm-granite/granite-4.0-350m", "update the shape below"
    config = LlamaConfig(hidden_size=1024, num_hidden_layers=28, num_attention_heads=16, num_key_value_heads=4)
    page_bytes = settings.page_size * describe(config).layout("float32").bytes_per_token
    assert choose_kv_cache_bytes(settings, CPU) // page_bytes * settings.page_size == 18_720


def test_gpu_kv_cache_fits_the_workers_share(monkeypatch: pytest.MonkeyPatch) -> None:
    def size_gib(free: int, weights: int, **settings: object) -> float:
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (free * GIB, 20 * GIB))
        monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: weights * GIB)
        return choose_kv_cache_bytes(WorkerSettings(gpu_memory_utilization=0.4, **settings), CUDA) / GIB

    assert size_gib(free=17, weights=3) == size_gib(free=10, weights=3), "start order does not matter"
    assert size_gib(free=17, weights=3) == pytest.approx(0.8 * (5 - 1 / 8)), "copies need an eighth of a GiB"
    assert size_gib(free=2, weights=3) < 2
    assert size_gib(free=17, weights=3, kv_cache_bytes="12GiB") == 12
    with pytest.raises(StartError, match=r"9\.0 GiB.*8\.0 GiB.*fewer workers.*--device cpu"):
        size_gib(free=11, weights=9)


async def test_cuda_failure_while_loading_suggests_cpu(
    monkeypatch: pytest.MonkeyPatch, folders: dict[str, Path]
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(factory, "load", Mock(side_effect=RuntimeError("CUDA error: no kernel image\nmore advice")))
    with pytest.raises(StartError, match=r"\A.*no kernel image.*driver.*--device cpu\Z"):
        await factory.load_native_engine(WorkerSettings(model=str(folders["tiny"])))


async def test_cuda_failure_while_allocating_suggests_cpu(monkeypatch: pytest.MonkeyPatch, model: LoadedModel) -> None:
    monkeypatch.setattr(factory, "KVCache", Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory")))
    with pytest.raises(StartError, match=r"out of memory.*fewer workers.*--device cpu"):
        factory.allocate_kv_cache(WorkerSettings(kv_cache_bytes="8MiB"), replace(model, device=CUDA))


def test_cpu_errors_pass_through() -> None:
    with pytest.raises(RuntimeError, match=r"\Aa bug\Z"), explain_cuda_errors(CPU):
        raise RuntimeError("a bug")
