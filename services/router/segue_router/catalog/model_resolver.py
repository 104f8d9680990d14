"""Resolve a served model name to its variants, with a cache that is refreshed in the background.

The planner calls `resolve` for every plan. The model names that workers register are resolved before their first
request, and a resolved name is kept however long it is idle. Models therefore keep working during a catalog outage.

A cached name is in one of three states:

    known       Requests use it, even while the catalog is unavailable.
    unknown     The catalog has no such name. A request asks again after `_NEGATIVE_TTL_S`.
    unresolved  The catalog did not answer. Requests fail at once, and only `run` asks again.

`run` refreshes the names in all three states.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

import grpc
from cachetools import LRUCache

from segue.contracts.v1 import catalog_pb2_grpc, registration_pb2
from segue.protocol.catalog_facts import Model
from segue.protocol.wire.convert import from_proto
from segue.service.logs import get_logger
from segue_router.clock import Spawn

_RPC_TIMEOUT_S = 2.0
_REFRESH_INTERVAL_S = 5.0
_MAX_ENTRIES = 1_024
_IDLE_TTL_S = 600.0  # How long a name without variants is kept after its last use.
_NEGATIVE_TTL_S = 1.0  # How long an unknown name is cached.
_UNRESOLVED_RETRY_S = 0.5
_UNKNOWN_NAME_CODES = frozenset({grpc.StatusCode.NOT_FOUND, grpc.StatusCode.INVALID_ARGUMENT})

log = get_logger(__name__)


class ModelUnresolvedError(Exception):
    """The model name is not cached and the catalog is unavailable."""


@dataclass(slots=True)
class _Entry:
    """The cached answer for one model name. Times are seconds on the event loop's clock.

    Attributes:
        models: The name's variants. It is empty if the catalog does not know the name, and None if the catalog has not
            answered.
    """

    models: tuple[Model, ...] | None
    fetched_at: float
    used_at: float

    def is_expired(self, now: float) -> bool:
        """Return whether a request must ask the catalog again. Only the answer that a name is unknown expires."""
        return self.models == () and now - self.fetched_at >= _NEGATIVE_TTL_S


class ModelResolver:
    """A cache of `Catalog.ResolveName`. It calls `on_change` when a cached name's variants change."""

    def __init__(self, channel: grpc.aio.Channel, spawn: Spawn, on_change: Callable[[], None]) -> None:
        self._stub = catalog_pb2_grpc.CatalogStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
        self._spawn = spawn
        self._on_change = on_change
        self._entries: dict[str, _Entry] = {}  # By model name.
        self._by_fingerprint: LRUCache[str, Model] = LRUCache(_MAX_ENTRIES)
        self._fetches: dict[str, asyncio.Task[None]] = {}  # The calls in flight, by model name.
        self._refresh_requested = asyncio.Event()

    async def resolve(self, name: str) -> tuple[Model, ...]:
        """Return the name's variants in order of preference, or an empty tuple for an unknown name.

        Raises:
            ModelUnresolvedError: If the name is not cached and the catalog is unavailable.
        """
        loop = asyncio.get_running_loop()
        entry = self._entries.get(name)
        # An unresolved name does not expire, so that its requests are refused at once even if the catalog hangs.
        if entry is None or entry.is_expired(loop.time()):
            await self._fetch_shared(name)
            entry = self._entries.get(name)
        if entry is not None:
            entry.used_at = loop.time()
        if entry is None or entry.models is None:
            raise ModelUnresolvedError(f"model {name!r} is not cached and the catalog is unavailable")
        return entry.models

    def cached(self, name: str) -> tuple[Model, ...] | None:
        """Return the name's variants without asking the catalog, or None if they are not cached."""
        entry = self._entries.get(name)
        return None if entry is None else entry.models

    def model(self, fingerprint: str) -> Model | None:
        """Return a previously resolved variant, even if no name refers to it any longer."""
        if fingerprint in self._by_fingerprint:
            return self._by_fingerprint[fingerprint]
        listed = (model for entry in self._entries.values() for model in entry.models or ())
        return next((model for model in listed if model.fingerprint == fingerprint), None)

    def weights_hash(self, fingerprint: str) -> str:
        """Return the `Model.weights_hash` of a previously resolved variant, or an empty string if it is unknown."""
        model = self.model(fingerprint)
        return "" if model is None else model.weights_hash

    def request_refresh(self, names: Iterable[str] = ()) -> None:
        """Refresh all cached names without waiting for the next interval, and add these `names` to the cache."""
        now = asyncio.get_running_loop().time()
        for name in names:
            # The new entry has expired already, so a request that comes before the refresh fetches the name itself.
            self._entries.setdefault(name, _Entry(models=(), fetched_at=now - _NEGATIVE_TTL_S, used_at=now))
        self._refresh_requested.set()

    async def run(self) -> None:
        """Periodically refresh the cached names and evict idle unknown ones, until cancelled."""
        while True:
            unresolved = any(entry.models is None for entry in self._entries.values())
            interval_s = _UNRESOLVED_RETRY_S if unresolved else _REFRESH_INTERVAL_S
            jitter = random.uniform(0.7, 1.3)  # noqa: S311
            with suppress(TimeoutError):
                async with asyncio.timeout(interval_s * jitter):
                    await self._refresh_requested.wait()
            self._refresh_requested.clear()

            now = asyncio.get_running_loop().time()
            for name, entry in tuple(self._entries.items()):
                if not entry.models and now - entry.used_at > _IDLE_TTL_S:
                    self._entries.pop(name, None)
                    continue
                await self._fetch_shared(name)

    async def _fetch_shared(self, name: str) -> None:
        """Fetch a name, or join the fetch that is already in flight for it."""
        task = self._fetches.get(name)
        if task is None:
            task = self._spawn(self._fetch(name), "resolve model name")
            self._fetches[name] = task
            task.add_done_callback(lambda _: self._fetches.pop(name))
        # Unlike a direct await, this leaves the shared task running if the caller is cancelled.
        await asyncio.wait({task})

    async def _fetch(self, name: str) -> None:
        """Ask the catalog for a name's variants, and cache the answer or the lack of one."""
        previous = self._entries.get(name)
        models = await self._ask_catalog(name)

        if models is None:
            # Known variants outlast an outage. "Unknown" does not, because the name may have been registered since.
            was_known = previous is not None and bool(previous.models)
            if was_known:
                return
            self._store(name, models=None, previous=previous)
            was_unresolved = previous is not None and previous.models is None
            if not was_unresolved:
                self.request_refresh()  # Switch `run` to its shorter retry interval.
            return

        self._store(name, models, previous)
        if previous is not None and previous.models != models:
            self._on_change()

    async def _ask_catalog(self, name: str) -> tuple[Model, ...] | None:
        """Return the name's variants, an empty tuple for an unknown name, or None if the catalog is unavailable."""
        request = registration_pb2.ResolveNameRequest(name=name)
        try:
            response = await self._stub.ResolveName(request, timeout=_RPC_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() in _UNKNOWN_NAME_CODES:
                return ()
            log.debug("catalog unavailable", code=error.code().name, detail=error.details())
            return None
        return tuple(from_proto(Model, model) for model in response.models)

    def _store(self, name: str, models: tuple[Model, ...] | None, previous: _Entry | None) -> None:
        """Replace a name's `previous` entry, and evict the least recently used names if there are too many."""
        now = asyncio.get_running_loop().time()
        self._entries[name] = _Entry(models, fetched_at=now, used_at=now if previous is None else previous.used_at)
        while len(self._entries) > _MAX_ENTRIES:
            del self._entries[min(self._entries, key=lambda key: self._entries[key].used_at)]
        for model in models or ():
            self._by_fingerprint[model.fingerprint] = model
