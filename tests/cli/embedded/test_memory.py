"""`segue up` refuses native workers that cannot fit into the memory, and no others."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from segue_cli.embedded.cluster import START_ERRORS, Cluster, ClusterSpec

GB = 1_000_000_000
SMALL = 352_000_000  # The parameters of the default model.
EMBEDDINGS = 103_000_000
LARGE = 3_075_000_000


def write_model(folder: Path, parameters: int) -> Path:
    """Write 16-bit weights as a sparse file, which takes no space."""
    folder.mkdir()
    tensors = {"model.embed_tokens.weight": (0, EMBEDDINGS), "model.layers.weight": (EMBEDDINGS, parameters)}
    header = json.dumps(
        {
            name: {"dtype": "BF16", "shape": [end - start], "data_offsets": [2 * start, 2 * end]}
            for name, (start, end) in tensors.items()
        }
    )
    file = folder / "model.safetensors"
    file.write_bytes(len(header).to_bytes(8, "little") + header.encode())
    os.truncate(file, file.stat().st_size + 2 * parameters)
    return folder


class Machine:
    """Runs a cluster's start without any process, up to the step after the check."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self._monkeypatch = monkeypatch

    async def refusal(self, sizes: list[int], memory_gb: float, limit_gb: float | None = None, **fields: Any) -> str:
        """Return the error of a start with models of these numbers of parameters, or "" if it goes on."""
        self._monkeypatch.setattr("segue.service.machine.physical_memory", lambda: int(memory_gb * GB))
        self._monkeypatch.setattr("segue.service.machine.memory_below_limit", lambda: limit_gb and int(limit_gb * GB))
        folders = [write_model(self._folder / f"model-{index}", size) for index, size in enumerate(sizes)]
        fields = {"device": "cpu", "worker_settings": {"quantization": "auto"}} | fields
        cluster = Cluster(ClusterSpec(self._folder, tuple(map(str, folders)), **fields), Mock(), lambda *_: None)
        cluster.model_folders = {folder.name: folder for folder in folders}
        self._monkeypatch.setattr(cluster, "_start_stores_and_fetch_models", AsyncMock())
        self._monkeypatch.setattr(cluster, "_start_catalog", AsyncMock(side_effect=InterruptedError))

        with pytest.raises((InterruptedError, *START_ERRORS)) as raised:
            await cluster.start()
        return str(raised.value)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(tmp_path, monkeypatch)


async def test_two_large_workers_are_refused_with_the_number_that_fits(machine: Machine) -> None:
    refusal = await machine.refusal([LARGE], memory_gb=16)
    assert "2 native workers needs at least 25.6 GB of RAM" in refusal and "has 16.0 GB" in refusal
    assert "`--workers 1`" in refusal


async def test_fewer_workers_are_not_suggested_if_none_fits(machine: Machine) -> None:
    refusal = await machine.refusal([LARGE], memory_gb=8)
    assert "a smaller model" in refusal and "--workers" not in refusal


async def test_a_containers_limit_counts(machine: Machine) -> None:
    refusal = await machine.refusal([SMALL], memory_gb=64, limit_gb=5)
    assert "at least 5.4 GB" in refusal and "has 5.0 GB" in refusal


async def test_the_suggested_workers_have_headroom(machine: Machine) -> None:
    assert "`--workers 7`" in await machine.refusal([SMALL], memory_gb=24, workers=12)


async def test_the_workers_of_all_models_count(machine: Machine) -> None:
    refusal = await machine.refusal([SMALL, SMALL], memory_gb=8)
    assert "4 native workers" in refusal and "`--workers 1`" in refusal and "fewer or smaller models" in refusal


@pytest.mark.parametrize(("quantization", "is_refused"), [("none", True), ("auto", False), ("float16", False)])
async def test_float16_weights_leave_room_for_a_larger_kv_cache(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, quantization: str, is_refused: bool
) -> None:
    monkeypatch.setenv("SEGUE_WORKER_KV_CACHE_BYTES", "12GB")
    refusal = await machine.refusal([LARGE], memory_gb=22, workers=1, worker_settings={"quantization": quantization})
    assert ("kv_cache_bytes" in refusal) if is_refused else not refusal


async def test_the_default_cluster_starts_with_8_gb(machine: Machine) -> None:
    assert not await machine.refusal([SMALL], memory_gb=7.5)  # The kernel keeps a part of the memory.


@pytest.mark.parametrize(
    "fields",
    [{"workers": 1}, {"device": "cuda"}, {"engine": "vllm"}, {"worker_settings": {"kv_cache_bytes": "invalid"}}],
)
async def test_other_starts_go_on(machine: Machine, fields: dict[str, Any]) -> None:
    assert not await machine.refusal([LARGE], memory_gb=16, **fields)
