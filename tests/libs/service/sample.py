"""A minimal service that the lifecycle tests run as a subprocess.

It prints one line per lifecycle event to stdout. The variable SAMPLE_FAULT selects a fault to inject.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from segue.counters import counter
from segue.service.errors import StartError
from segue.service.lifecycle import Service, main
from segue.service.metrics import Metrics
from segue.service.settings import ServiceSettings
from segue.supervision import run_to_completion, spawn


class SampleSettings(ServiceSettings):
    """Settings of the sample service."""

    service: ClassVar[str] = "sample"


@dataclass
class Counters:
    seen: int = counter("Requests seen")


def report(event: str) -> None:
    sys.stdout.write(event + "\n")
    sys.stdout.flush()


@asynccontextmanager
async def resource(name: str) -> AsyncIterator[None]:
    report(f"open-{name}")
    try:
        yield
    finally:
        report(f"close-{name}")


async def background(fault: str) -> None:
    try:
        if fault == "crash":
            raise ValueError("injected")
        await asyncio.Event().wait()
    finally:
        report("task-end")


def crash(fault: str) -> None:
    """Raise a TypeError inside Segue's own code, in the kind of background work that `fault` names."""
    broken = partial(Metrics("sample").export, "", None)
    if fault == "crash-task":
        spawn(asyncio.to_thread(broken), "sample task")
    elif fault == "crash-timer":
        asyncio.get_running_loop().call_later(0.001, broken)
    elif fault == "crash-thread":
        threading.Thread(target=broken, name="sample thread").start()


def register(_servicer: object, _server: object) -> None:
    """Register no methods. The service exists only so that its health can be checked."""


async def build(settings: SampleSettings, service: Service) -> None:
    fault = os.environ.get("SAMPLE_FAULT", "")
    await service.enter(resource("first"))
    await service.enter(resource("second"))
    service.metrics.export("", Counters(seen=3))

    async def drain(timeout_s: float) -> None:
        report(f"gc-tracked-{any(tracked is service for tracked in gc.get_objects())}")
        report(f"drain-{timeout_s:.0f}")
        if fault == "stuck-drain":
            await asyncio.Event().wait()
        if fault.startswith("crash-"):
            reader, writer = await asyncio.open_connection("127.0.0.1", service.metrics.port)
            writer.write(b"GET /readyz HTTP/1.1\r\n\r\n")
            report(f"readyz-{(await reader.read()).split()[1].decode()}")
            writer.close()
        report("drained")

    service.on_drain(drain)
    service.add(None, register, "test.Sample")
    port = await service.start()
    report(f"port-{port}")
    if fault == "stuck-close":
        service.exits_within_grace = True
        service.on_close("hung disk", partial(run_to_completion, asyncio.to_thread(threading.Event().wait)))
    if fault == "start-error":
        raise StartError("model not found", remedy="check the path")
    if fault == "not-ready":
        await service.set_readiness("loading")
    if fault == "slow-start":
        await asyncio.Event().wait()
    service.spawn(background(fault), "sample work")
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, crash, fault)
    report(f"metrics-{service.metrics.port}")


if __name__ == "__main__":
    main(SampleSettings, build)
