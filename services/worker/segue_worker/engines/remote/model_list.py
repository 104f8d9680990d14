"""Check that the server still has the models that the worker offers.

An operator can unload an adapter, and a Service can switch to another server without a failed health check. So the
worker reads `/v1/models` every two seconds:

    the list                                            the worker
    lacks an adapter, or has it with another path       stops offering that adapter, until it is back
    lacks the model, or has another path or context     exits without a crash report, and probes again after its restart
    has further models                                  ignores them
    cannot be read                                      changes nothing, because only `health.py` judges a server down
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace

from segue.service.logs import get_logger
from segue.supervision import report_crash, spawn
from segue_worker.engines.remote.client import Client, cancel_and_wait
from segue_worker.engines.remote.completions import ServerError
from segue_worker.engines.remote.probes import ServedModel, read_model_list

log = get_logger(__name__)

_INTERVAL_S = 2.0


class ModelListMonitor:
    """Compares one server's model list with the worker's models.

    Args:
        client: The server's client.
        models: The worker's model and its adapters, by fingerprint.
        main_fingerprint: The model without which the worker exits (`EngineInfo.model`).

    Attributes:
        missing: The fingerprints of the models that the latest list lacked.
    """

    def __init__(self, client: Client, models: Mapping[str, ServedModel], main_fingerprint: str) -> None:
        self.missing: frozenset[str] = frozenset()
        self._client = client
        self._models = models
        self._main_fingerprint = main_fingerprint
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = spawn(self._run(), "server's model list")

    async def aclose(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while self._main_fingerprint not in self.missing:
            await asyncio.sleep(_INTERVAL_S)
            try:
                listed = read_model_list(await self._client.get("/v1/models"), self._client.kind)
            except ServerError:
                continue
            if listed:
                self._compare(listed)

        server = f"the {self._client.kind.name} server at {self._client.url}"
        problem = f"{server} has changed or removed the model {self._models[self._main_fingerprint].name}"
        report_crash("the engine failed", ServerError(f"{problem}; a restarted worker reads its models again"))

    def _compare(self, listed: Sequence[ServedModel]) -> None:
        """Update `missing`. A base model stays the same if only its adapters change."""
        present = {replace(model, adapters=()) for model in listed}
        missing = frozenset(
            fingerprint for fingerprint, model in self._models.items() if replace(model, adapters=()) not in present
        )
        for fingerprint in missing - self.missing:
            name = self._models[fingerprint].name
            log.warning("the server has changed or removed a model, which is no longer offered", model=name)
        for fingerprint in self.missing - missing:
            log.info("the server has a model again", model=self._models[fingerprint].name)
        self.missing = missing
