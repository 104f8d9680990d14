"""Run a worker at a GPU's speed, as `python -m benchmarks.support.gpu_speed.worker`."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from benchmarks.support.gpu_speed.engine import GpuSpeedEngine
from benchmarks.support.gpu_speed.hardware import NETWORKS, SHAPES
from benchmarks.support.gpu_speed.network import throttle_transfers
from benchmarks.support.gpu_speed.scaling import scale_storage
from segue.service.lifecycle import Service, main
from segue_worker import server
from segue_worker.settings import WorkerSettings


class GpuSpeedSettings(WorkerSettings):
    """A worker's settings with bytes at their full size. `engine` only decides whether the worker has storage."""

    shape: str = Field(description="The model, as a key of SHAPES")
    network: str = Field(description="The network, as a key of NETWORKS")
    prepared_file: Path = Field(description="Until this file exists, steps and uploads take no time")


class Preparation:
    """The time before a file appears."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._has_ended = False

    def is_running(self) -> bool:
        self._has_ended = self._has_ended or self._file.exists()
        return not self._has_ended


async def build(settings: GpuSpeedSettings, service: Service) -> None:
    shape = SHAPES[settings.shape]
    preparation = Preparation(settings.prepared_file)
    scale_storage(shape)
    throttle_transfers(NETWORKS[settings.network], shape.scale, preparation.is_running)
    await server.build(settings, service, GpuSpeedEngine(settings, shape, preparation.is_running))


if __name__ == "__main__":
    main(GpuSpeedSettings, build)
