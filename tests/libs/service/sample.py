"""A service for the tests, run as a process of its own: `python -m tests.libs.service.sample --help`.

It speaks the health service alone and says on stdout what it lives through, one word a line. SAMPLE_FAULT plants a
fault.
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
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from libs.service.errors import StartError
from libs.service.lifecycle import Service, main
from libs.service.metrics import Metrics
from libs.service.settings import ServiceSettings
from libs.supervision import spawn


class SampleSettings(ServiceSettings):
    """A service without work."""

    service: ClassVar[str] = "sample"


@dataclass
class Counters:
    seen: int = field(default=0, metadata={"help": "Requests seen"})


def say(word: str) -> None:
    sys.stdout.write(word + "\n")
    sys.stdout.flush()


@asynccontextmanager
async def resource(name: str) -> AsyncIterator[None]:
    say(f"open-{name}")
    try:
        yield
    finally:
        say(f"close-{name}")


async def background(fault: str) -> None:
    try:
        if fault == "crash":
            raise ValueError("planted")
        await asyncio.Event().wait()
    finally:
        say("task-end")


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
    """Only a name for health: there is no method to serve."""


async def build(settings: SampleSettings, service: Service) -> None:
    fault = os.environ.get("SAMPLE_FAULT", "")
    await service.enter(resource("first"))
    await service.enter(resource("second"))
    service.metrics.export("", Counters(seen=3))

    async def drain(within: float) -> None:
        say(f"walked-{any(one is service for one in gc.get_objects())}")
        say(f"drain-{within:.0f}")
        if fault == "stuck-drain":
            await asyncio.Event().wait()
        if fault.startswith("crash-"):
            reader, writer = await asyncio.open_connection("127.0.0.1", service.metrics.port)
            writer.write(b"GET /readyz HTTP/1.1\r\n\r\n")
            say(f"readyz-{(await reader.read()).split()[1].decode()}")
            writer.close()
        say("drained")

    service.on_drain(drain)
    service.add(None, register, "test.Sample")
    port = await service.start()
    say(f"port-{port}")
    if fault == "start-error":
        raise StartError("no coffee", remedy="make some")
    if fault == "not-ready":
        await service.set_ready("no tea yet")
    if fault == "slow-start":
        await asyncio.Event().wait()
    service.spawn(background(fault), "sample work")
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, crash, fault)
    say(f"metrics-{service.metrics.port}")


if __name__ == "__main__":
    main(SampleSettings, build)
