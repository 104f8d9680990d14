"""Run a complete ingress in the test process, connected to fake routers and a fake catalog."""

from __future__ import annotations

import asyncio
import json
import pickle
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import httpx2
import uvicorn.server

from segue.models.bundle import unpack
from segue.service.lifecycle import Service
from segue_ingress.limits import offload
from segue_ingress.server import Ingress, build
from segue_ingress.settings import IngressSettings
from segue_ingress.templates.model_files import parse_model_files
from segue_ingress.tokenizing.isolated_tokenizer import IsolatedTokenizer
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from segue_ingress.upstream import model_directory, tokenizer_cache
from tests.services.ingress.support.fakes import FakeCatalog, FakeRouter, Script, fake_catalog, fake_router
from tests.support.polling import until

SECRET = "5e" * 32
TIMEOUT_S = 60.0


@dataclass
class Harness:
    """A running ingress, its fake peers and an HTTP client."""

    ingress: Ingress
    service: Service
    routers: list[FakeRouter]
    catalog: FakeCatalog
    http: httpx2.AsyncClient

    @property
    def base_url(self) -> str:
        return f"http://127.0.0.1:{self.ingress.server.port}"

    @property
    def router(self) -> FakeRouter:
        return self.routers[0]

    def metric(self, name: str, **labels: str) -> float:
        """Return the sum of the metric's series that have these labels."""
        return sum(
            sample.value
            for family in self.service.metrics.registry.collect()
            for sample in family.samples
            if sample.name == f"segue_ingress_{name}" and labels.items() <= sample.labels.items()
        )

    async def chat(self, text: str = "hi", **fields: Any) -> httpx2.Response:
        body = {"model": "m", "messages": [{"role": "user", "content": text}], **fields}
        return await self.http.post("/v1/chat/completions", json=body)

    async def start_stream(self, **fields: Any) -> httpx2.Response:
        """Start a streaming chat and return once its first event has been sent."""
        body = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "stream": True, **fields}
        return await self.http.send(self.http.build_request("POST", "/v1/chat/completions", json=body), stream=True)

    async def wait_idle(self) -> None:
        """Wait until the ingress and the routers have released the resources of all requests."""
        api = self.ingress.api
        registry = self.ingress.registry
        await until(lambda: api.metrics.counters.requests_in_flight == api.memory.reserved == 0, "requests running")
        assert api.request_slots.reserved == api.choice_slots.reserved == 0
        await registry.wait_idle(TIMEOUT_S)
        assert registry.snapshot().routes == registry.snapshot().permits == 0
        for router in self.routers:
            await router.registry.wait_idle(TIMEOUT_S)


def parse_events(text: str) -> list[Any]:
    """Parse an event stream into JSON objects and the literal `[DONE]`."""
    payloads = [line.removeprefix("data: ") for line in text.split("\n\n") if line]
    return [payload if payload == "[DONE]" else json.loads(payload) for payload in payloads]


def streamed_text(events: Sequence[Any], index: int = 0) -> str:
    """Join the text of the choice with the given index."""
    return "".join(
        choice["delta"].get("content", "") if "delta" in choice else choice["text"]
        for event in events
        if event != "[DONE]"
        for choice in event.get("choices", [])
        if choice["index"] == index
    )


@lru_cache(maxsize=32)
def _load_tokenizer(bundle: bytes) -> LocalTokenizer:
    """Load a bundle once for all ingresses. No request changes a tokenizer."""
    return LocalTokenizer(parse_model_files(unpack(bundle)))


class InProcessTokenizer:
    """Stands in for `IsolatedTokenizer`, whose start would take longer than most tests. Steps are still pickled."""

    memory_bytes = 1
    is_lost = False

    def __init__(self, bundle: bytes | bytearray) -> None:
        self._tokenizer = _load_tokenizer(bytes(bundle))
        self.metadata = self._tokenizer.metadata()

    @classmethod
    async def start(cls, bundle: bytes | bytearray) -> InProcessTokenizer:
        return cls(bundle)

    async def run(self, step: Callable[..., Any], arguments: tuple[object, ...], small: bool) -> Any:
        return await offload(lambda: step(self._tokenizer, *pickle.loads(pickle.dumps(arguments))), inline=small)

    async def aclose(self) -> None:
        pass


async def _sleep_briefly(seconds: float) -> None:
    await asyncio.sleep(seconds / 10)


# When it stops, uvicorn sleeps for 0.1 s, and polls its connections as often. Most tests take less than that.
_ASYNCIO_FOR_UVICORN = SimpleNamespace(**{**vars(asyncio), "sleep": _sleep_briefly})


@asynccontextmanager
async def running(
    folder: Path, *scripts: Script, isolated: bool = False, shared_catalog: FakeCatalog | None = None, **overrides: Any
) -> AsyncIterator[Harness]:
    """Start an ingress that serves `folder` as model `m`, with one fake router per script.

    Tokenizers run in child processes, as they do in production, only if `isolated` is set. Without a `shared_catalog`,
    the ingress gets one of its own.
    """
    async with AsyncExitStack() as stack:
        stack.enter_context(patch.object(model_directory, "_REFRESH_INTERVAL_S", 0.1))
        stack.enter_context(patch.object(uvicorn.server, "asyncio", _ASYNCIO_FOR_UVICORN))
        tokenizer_class = IsolatedTokenizer if isolated else InProcessTokenizer
        stack.enter_context(patch.object(tokenizer_cache, "IsolatedTokenizer", tokenizer_class))
        catalog = shared_catalog or await stack.enter_async_context(fake_catalog(folder))
        routers = [await stack.enter_async_context(fake_router(script)) for script in scripts]
        settings = IngressSettings(
            **{
                "listen": "127.0.0.1:0",
                "routers": tuple(router.address for router in routers) or ("127.0.0.1:9",),
                "catalog": catalog.address,
                "tenant_secret": SECRET,
                "router_wait_s": TIMEOUT_S,
                "stream_keep_alive_s": 86_400,  # On a slow machine, a keep-alive would change a stream or its status.
                **overrides,
            }
        )
        async with asyncio.TaskGroup() as tasks:
            service = Service(settings, tasks)
            ingress = await build(settings, service)
            # There is no TLS here, and loading the system's certificates would take longer than the rest of the start.
            url = f"http://127.0.0.1:{ingress.server.port}"
            client = httpx2.AsyncClient(base_url=url, timeout=TIMEOUT_S, verify=False)
            try:
                await until(lambda: ingress.tunnels.counters.up == len(routers), "routers connected")
                await until(lambda: not ingress.tokenizers._loading, "the first loads of tokenizers ended")
                yield Harness(ingress, service, routers, catalog, client)
            finally:
                await client.aclose()
                await ingress.drain(grace_s=2.0)
                await service._cancel_background()
                for _, close in reversed(service._closers):
                    await close()
