"""The models that the ingress serves: those registered in the catalog for which it also has a tokenizer."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Mapping
from dataclasses import dataclass

import grpc

from segue.contracts.v1.catalog_pb2_grpc import CatalogStub
from segue.contracts.v1.registration_pb2 import ListModelsRequest, ListModelsResponse, Model
from segue.counters import gauge
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue.service.version import checked_response
from segue_ingress.errors import model_not_found
from segue_ingress.text.tokenizer import ModelTokenizer

_RPC_TIMEOUT_S = 2.0
_REFRESH_INTERVAL_S = 3.0
_MIN_ON_DEMAND_INTERVAL_S = 0.5

log = get_logger(__name__)


@dataclass(frozen=True)
class ServedModel:
    """A model name that clients may request. It has one or more variants, each identified by a fingerprint."""

    name: str
    tokenizer: ModelTokenizer
    max_context: int
    """The longest context among the variants, in tokens."""
    vocab_size: int
    fingerprints: tuple[str, ...]
    first_seen_s: int
    """The Unix time at which this ingress first saw the model."""


@dataclass
class DirectoryCounters:
    """Exported as `segue_ingress_models_*`."""

    served: int = gauge("Models that this ingress serves")


class ModelDirectory:
    """A polled copy of the catalog's model list. The last copy stays in use while the catalog is unavailable."""

    def __init__(self, catalog: grpc.aio.Channel, tokenizers: Mapping[str, ModelTokenizer]) -> None:
        self.counters = DirectoryCounters()
        self._stub = CatalogStub(catalog)  # type: ignore[no-untyped-call, unused-ignore]
        self._tokenizers = tokenizers
        self._models: dict[str, ServedModel] = {}
        self._without_tokenizer: frozenset[str] = frozenset()
        self._on_demand_lock = asyncio.Lock()
        self._last_refresh_at = 0.0

    async def load(self, timeout_s: float, catalog_address: str) -> None:
        """Fetch the first model list.

        Raises:
            StartError: If the catalog stays unavailable for `timeout_s`.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        while not await self._refresh():
            if asyncio.get_running_loop().time() > deadline:
                raise StartError(
                    f"catalog unavailable at {catalog_address} after {timeout_s:g} s",
                    remedy="start the catalog first, or correct the setting `catalog`",
                )
            await asyncio.sleep(random.uniform(0.1, 0.5))  # noqa: S311

    async def run(self) -> None:
        """Refresh the list periodically until cancelled."""
        while True:
            await asyncio.sleep(_REFRESH_INTERVAL_S * random.uniform(0.7, 1.3))  # noqa: S311
            await self._refresh()

    def list_models(self) -> list[ServedModel]:
        """Return the served models, sorted by name."""
        return [self._models[name] for name in sorted(self._models)]

    async def find(self, name: str) -> ServedModel:
        """Return a model. If it has a tokenizer but is not listed yet, refresh the list first.

        Raises:
            ApiError: 404 if the model is not served.
        """
        if name not in self._models and name in self._tokenizers:
            async with self._on_demand_lock:
                now = asyncio.get_running_loop().time()
                if name not in self._models and now - self._last_refresh_at > _MIN_ON_DEMAND_INTERVAL_S:
                    await self._refresh()
        model = self._models.get(name)
        if model is None:
            raise model_not_found(
                name, "has no tokenizer at this ingress" if name in self._without_tokenizer else "does not exist"
            )
        return model

    async def _refresh(self) -> bool:
        """Fetch the model list and return whether the call succeeded."""
        try:
            call = self._stub.ListModels(ListModelsRequest(), timeout=_RPC_TIMEOUT_S)
            response: ListModelsResponse = await checked_response(call, "catalog")
        except grpc.aio.AioRpcError as error:
            log.debug("catalog unavailable", code=error.code().name, detail=error.details())
            return False
        finally:
            # Counted from the call's end, or every request queued in `find` would wait out a timeout of its own.
            self._last_refresh_at = asyncio.get_running_loop().time()
        self._update(response)
        return True

    def _update(self, response: ListModelsResponse) -> None:
        by_fingerprint = {model.fingerprint: model for model in response.models}
        served, without_tokenizer = {}, set()
        for name in response.names:
            variants = [
                by_fingerprint[fingerprint] for fingerprint in name.fingerprints if fingerprint in by_fingerprint
            ]
            if not variants:
                continue
            tokenizer = self._tokenizers.get(name.name)
            if tokenizer is None:
                without_tokenizer.add(name.name)
            else:
                served[name.name] = self._served_model(name.name, tokenizer, variants)
        for missing in without_tokenizer - self._without_tokenizer:
            log.warning("a served model has no tokenizer here: add it to the setting `models`", model=missing)
        self._models, self._without_tokenizer = served, frozenset(without_tokenizer)
        self.counters.served = len(served)

    def _served_model(self, name: str, tokenizer: ModelTokenizer, variants: list[Model]) -> ServedModel:
        previous = self._models.get(name)
        return ServedModel(
            name=name,
            tokenizer=tokenizer,
            max_context=max(model.max_context for model in variants),
            vocab_size=max(model.vocab_size for model in variants) or tokenizer.vocab_size,
            fingerprints=tuple(model.fingerprint for model in variants),
            first_seen_s=previous.first_seen_s if previous is not None else int(time.time()),
        )
