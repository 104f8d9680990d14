"""In-process ingresses that share the real catalog's response store, which runs on in-memory storage."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import httpx2
from prometheus_client import CollectorRegistry

from segue.backoff import Backoff
from segue.models.bundle import read_bundle
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.server import create_servicer, unix_ms
from segue_catalog.settings import CatalogSettings
from segue_ingress.responses.background import feeds, holder, timing
from tests.services.catalog.support.memory_stores import EtcdState, MemoryEtcd, MemoryStore
from tests.services.ingress.responses.support import Api, check_response, parse_stream, spelt_out
from tests.services.ingress.support.fakes import FakeCatalog, RouterCall, generates, stalls_after
from tests.services.ingress.support.harness import TIMEOUT_S, running
from tests.services.ingress.support.models import CONTEXT
from tests.support.polling import until

_CALLS = (
    "PutResponse", "GetResponse", "DeleteResponse", "GetResponseUsage", "RenewBackgroundLease",
    "ReleaseBackgroundLease", "StartBackground", "SyncBackground", "FinishBackground", "CancelBackground",
    "ReadBackground", "KeepImages",
)  # fmt: skip
LONG_INPUT = "q " * 50_000  # 100,000 tokens
LEASE_S = 3_600  # A lease ends only when a test ends it.


class StoringCatalog(FakeCatalog):
    """Passes the calls about responses and images to the real catalog.

    Attributes:
        calls: The number of calls by name, including refused ones. "whole GetResponse" counts those with a prompt.
    """

    def __init__(self, folder: Path, **settings: Any) -> None:
        super().__init__(read_bundle(folder), CONTEXT)
        self.etcd = EtcdState()
        self.bucket = MemoryStore({}, unix_ms)
        self.calls: Counter[str] = Counter()
        self._failing: set[str] = set()
        self._real = create_servicer(
            CatalogSettings(**settings),
            MemoryEtcd(self.etcd),
            self.bucket,
            CatalogMetrics(CollectorRegistry()),
        )
        for name in _CALLS:
            setattr(self, name, partial(self._delegate, name))

    @contextmanager
    def failing(self, *names: str) -> Iterator[None]:
        """Refuse these calls during the block."""
        self._failing.update(names)
        try:
            yield
        finally:
            self._failing.difference_update(names)

    async def wait_for_calls(self, name: str, count: int = 3) -> None:
        """Wait for further calls. The second one was made after the first one's reply had been handled."""
        target = self.calls[name] + count
        await until(lambda: self.calls[name] >= target, f"calls of {name}")

    async def _delegate(self, name: str, request: Any, context: Any) -> Any:
        self.calls[name] += 1
        if name == "GetResponse" and not request.head_only:
            self.calls["whole GetResponse"] += 1
        if name in self._failing:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "object store unavailable")
        reply = await getattr(self._real, name)(request, context)
        if name == "RenewBackgroundLease":
            reply.ttl_s = LEASE_S
        return reply


class Stream:
    """An open event stream, and the events that have been read from it."""

    def __init__(self, response: httpx2.Response) -> None:
        assert response.status_code == 200
        self.events: list[Any] = []
        self.lines = response.aiter_lines()
        self.close = response.aclose

    @property
    def id(self) -> str:
        return self.events[0]["response"]["id"]

    @property
    def text(self) -> str:
        return "".join(event.get("delta", "") for event in self.events)

    async def read(self, until_text: str | None = None) -> list[Any]:
        """Read events until their deltas spell `until_text`, or to the end if it is None. Return all events so far."""
        async for line in self.lines:
            if line.startswith("data: {"):
                self.events.append(json.loads(line.removeprefix("data: ")))
                if self.text == until_text:
                    return self.events
        assert until_text is None
        return self.events


class BackgroundApi(Api):
    """A client of one ingress."""

    def stall_after(self, text: str) -> None:
        self.harness.router.script = stalls_after(spelt_out(text))

    async def start(self, **fields: Any) -> str:
        response = await self.create(background=True, **fields)
        assert (response["status"], response["background"], response["output"]) == ("queued", True, [])
        return response["id"]

    async def fill(self, text: str) -> list[str]:
        """Start responses that stall until the ingress has no capacity for another, and return their ids."""
        self.stall_after("")
        ids = []
        while (response := await self.post(background=True, input=text)).status_code == 200:
            ids.append(response.json()["id"])
        held = self.harness.ingress.api.holder._memory.reserved
        limit = f"hold {held} of the" if text == LONG_INPUT else "running"
        assert response.status_code == 429 and f"background responses {limit}" in response.text
        await until(lambda: len(self.harness.router.calls) >= len(ids), "the submissions")
        return ids

    async def start_stalled(self, text: str, /, **fields: Any) -> tuple[Stream, RouterCall]:
        """Start a response whose router stalls after `text`, and read its stream up to there."""
        self.stall_after(text)
        calls = self.harness.router.calls
        calls_before = len(calls)
        body = {"model": "m", "input": "hi", "background": True, "stream": True, **fields}
        stream = Stream(await self.http.send(self.http.build_request("POST", "/v1/responses", json=body), stream=True))
        await stream.read(text)
        await until(lambda: len(calls) > calls_before, "the submission")
        return stream, calls[-1]

    async def follow(self, response_id: str, after: int = -1) -> Stream:
        url = f"/v1/responses/{response_id}?stream=true&starting_after={after}"
        return Stream(await self.http.send(self.http.build_request("GET", url), stream=True))

    async def events(self, response_id: str) -> list[Any]:
        """Return the validated events of the whole response."""
        return parse_stream((await self.http.get(f"/v1/responses/{response_id}?stream=true")).text)

    async def poll(self, response_id: str) -> Any:
        return _checked(await self.http.get(f"/v1/responses/{response_id}"))

    async def cancel(self, response_id: str) -> Any:
        return _checked(await self.http.post(f"/v1/responses/{response_id}/cancel"))

    async def result(self, response_id: str) -> Any:
        """Wait for the end, and check that polling agrees with the last event."""
        response = (await self.events(response_id))[-1]["response"]
        assert await self.poll(response_id) == response
        return response

    async def wait_idle(self) -> None:
        """Wait until all responses have ended and given back what they held."""
        api = self.harness.ingress.api
        await until(lambda: not api.holder.counters.running, "background responses ended")
        await self.harness.wait_idle()
        assert not api.holder._memory.reserved
        assert not api.holder._slots.reserved and not api.holder._runs and not api.feeds._feeds
        for quota in api.tenants._quotas.values():
            assert quota.running == quota.background_responses == quota.grants.unused_tokens == 0


def _checked(response: httpx2.Response) -> Any:
    assert response.status_code == 200, response.text
    check_response(response.json())
    return response.json()


def text_of(response: Any) -> str:
    return "".join(part["text"] for item in response["output"] for part in item["content"])


class Cluster:
    """One catalog, and the ingresses that a test adds. Each has its own router."""

    def __init__(self, folder: Path, catalog: StoringCatalog, stack: AsyncExitStack) -> None:
        self.catalog = catalog
        self.apis: list[BackgroundApi] = []
        self._folder = folder
        self._stack = stack

    async def add_ingress(self, reply: str = "hello there", **settings: Any) -> BackgroundApi:
        # Without the token cache, a turn's ids can only come from the response store.
        settings = {"token_cache_bytes": 0, "shutdown_delay_s": 0, **settings}
        ingress = running(self._folder, generates([]), shared_catalog=self.catalog, **settings)
        api = BackgroundApi(await self._stack.enter_async_context(ingress))
        api.reply_with(reply)
        self.apis.append(api)
        async with asyncio.timeout(TIMEOUT_S):
            await api.harness.ingress.api.holder._has_lease.wait()
        return api

    @asynccontextmanager
    async def temporary_ingresses(self) -> AsyncIterator[Cluster]:
        """Return a cluster with the same catalog, whose ingresses stop at the end of the block."""
        async with AsyncExitStack() as stack:
            cluster = Cluster(self._folder, self.catalog, stack)
            yield cluster
            await cluster.wait_idle()

    async def wait_idle(self) -> None:
        for api in self.apis:
            await api.wait_idle()


@asynccontextmanager
async def running_cluster(
    folder: Path, *, quick_takeovers: bool = True, **catalog_settings: Any
) -> AsyncIterator[Cluster]:
    """Start a catalog. At the end, check that every ingress has released all its resources.

    With `quick_takeovers`, even an idle ingress calls the catalog 70 times a second.
    """
    async with AsyncExitStack() as stack:
        stack.enter_context(patch.object(timing, "_RETRY", Backoff(initial_s=0.01, max_s=0.02)))
        if quick_takeovers:
            stack.enter_context(
                patch.multiple(holder, _RENEWALS_PER_LEASE=20 * LEASE_S, _LEASE_RETRY_S=0.01, _IDLE_SYNC_S=0.02)
            )
        stack.enter_context(patch.multiple(holder, _LEASE_WAIT_S=TIMEOUT_S, BATCH_INTERVAL_S=0.01))
        stack.enter_context(patch.object(feeds, "BATCH_INTERVAL_S", 0.01))
        catalog = StoringCatalog(folder, **catalog_settings)
        await catalog.start()
        stack.push_async_callback(catalog.stop)
        cluster = Cluster(folder, catalog, stack)
        yield cluster
        await cluster.wait_idle()
