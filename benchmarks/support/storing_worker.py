"""Run an echo worker that stores its KV cache, as `python -m benchmarks.support.storing_worker`.

A chunk has only 64 kB, so the cost of each object shows, but hardly that of its bytes.
"""

from __future__ import annotations

from benchmarks.support.gpu_speed.hardware import SCALED_LAYOUT
from segue.service.lifecycle import Service, main
from segue_worker import server
from segue_worker.engines.echo.engine import EchoEngine
from segue_worker.settings import WorkerSettings


async def build(settings: WorkerSettings, service: Service) -> None:
    with_storage = settings.model_copy(update={"engine": "native"})  # With `echo`, a worker opens no storage.
    await server.build(with_storage, service, EchoEngine(settings, layout=SCALED_LAYOUT))


if __name__ == "__main__":
    main(WorkerSettings, build)
