"""Ask running servers which model they serve, for `segue up --engine remote --engine-url URL`.

This happens before the local cluster downloads a file or starts a process, so a wrong URL fails at once. It uses the
same settings and client as the worker's remote engine.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from segue.service.settings_loader import load
from segue_cli.embedded.models import served_name
from segue_worker.settings import WorkerSettings


@dataclass(frozen=True)
class RemoteServer:
    """A vLLM or SGLang server that gets one worker.

    Attributes:
        url: The server's root URL.
        engine_model: The model's name in the server's own API.
        model: The hub id or folder that has the model's tokenizer and configuration.
        name: The model's name in Segue's API.
    """

    url: str
    engine_model: str
    model: str
    name: str


async def find_server(url: str, model: str | None) -> RemoteServer:
    """Find `model` on the server at `url`.

    If `model` is None, the server's own model is taken. Segue then serves it under the server's name for it, so that
    the server's clients work unchanged.

    Raises:
        SettingsError: If the URL or one of the user's `SEGUE_WORKER_*` variables is invalid.
        StartError: If the server cannot be reached, or does not serve the model.
    """
    # Importing the HTTP client would slow every other command down.
    from segue_worker.engines.remote.client import Client
    from segue_worker.engines.remote.probes import find_model

    flags = ["--engine=remote", f"--engine-url={url}", "--startup-wait-s=0.1"]
    if model:
        flags += [f"--model={model}", f"--served-model-name={served_name(model)}"]
    variables = {name: value for name, value in os.environ.items() if name.startswith("SEGUE_WORKER_ENGINE_")}
    settings = load(WorkerSettings, flags, variables)

    found = await find_model(Client(settings), settings)
    return RemoteServer(
        url=settings.engine_url,
        engine_model=found.name,
        model=model or found.root,
        name=served_name(model) if model else found.name,
    )
