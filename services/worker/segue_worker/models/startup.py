"""Fetch a starting worker's model, and wait for the Hugging Face Hub if that is unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from segue.backoff import Backoff
from segue.chunks.daemon_executor import DaemonExecutor
from segue.models.errors import HubOutageError
from segue.service.startup import wait_for_dependency
from segue_worker.models.source import progress_logger, resolve
from segue_worker.settings import WorkerSettings

# All workers behind one address or token share the hub's rate limit.
_HUB_BACKOFF = Backoff(initial_s=0.2, max_s=15.0)


async def fetch_model(settings: WorkerSettings, check_model_type: Callable[[str], object] = lambda _: None) -> Path:
    """Return the folder of the configured model, as `resolve` does.

    Raises:
        ModelError: If the model is unusable, or the hub stays unavailable for `startup_wait_s`.
    """
    fetch = partial(
        resolve,
        settings.model,
        settings.cache_dir.expanduser(),
        progress_logger(),
        check_model_type,
        settings.tokenizer,
        needs_weights=settings.engine != "remote",
    )
    with DaemonExecutor(1, "fetch-model") as thread:  # A worker that is stopped must not wait for the download.
        return await wait_for_dependency(
            "the Hugging Face Hub",
            lambda: asyncio.wrap_future(thread.submit(fetch)),
            (HubOutageError,),
            settings.startup_wait_s,
            _HUB_BACKOFF,
        )
