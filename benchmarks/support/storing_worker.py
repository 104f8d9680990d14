"""Run an echo worker that stores its KV cache, as `python -m benchmarks.support.storing_worker`.

A chunk has only 64 kB, so the cost of each object shows, but hardly that of its bytes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping

from benchmarks.support.gpu_speed.hardware import SCALED_LAYOUT
from segue.service.lifecycle import Service, main
from segue_worker import server
from segue_worker.engines.echo.engine import EchoEngine
from segue_worker.settings import WorkerSettings


class PacedEngine(EchoEngine):
    """Like a GPU, computes a decode step while the worker is still handling the tokens of the previous one."""

    _step_ended_s = 0.0

    async def _compute(self, tokens_by_lane: Mapping[int, int]) -> None:
        if all(self._lanes[index].generated for index in tokens_by_lane):
            await asyncio.sleep(self._step_ended_s + self._decode_step_ms / 1e3 - time.monotonic())
        else:
            await super()._compute(tokens_by_lane)
        self._step_ended_s = time.monotonic()


async def build(settings: WorkerSettings, service: Service) -> None:
    with_storage = settings.model_copy(update={"engine": "native"})  # With `echo`, a worker opens no storage.
    await server.build(with_storage, service, PacedEngine(settings, layout=SCALED_LAYOUT))


if __name__ == "__main__":
    main(WorkerSettings, build)
