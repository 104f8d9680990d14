"""Download the local cluster's models once, before its workers start."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from segue_cli.embedded.state import user_cache

DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
"""The hub id that `segue up` serves unless another model is given."""

DEMO_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
"""A smaller model of the same family, for the demo and for tests that need real weights."""

Progress = Callable[[str, float], None]
"""Receives a description of the current step and the completed fraction, from 0 to 1."""

_PREPARE_TIMEOUT_S = 3_600.0


class ModelUnavailableError(RuntimeError):
    """A model cannot be downloaded or served. The message includes the remedy."""


def default_cache() -> Path:
    """Return the folder of prepared models, `$XDG_CACHE_HOME/segue/models`, which all local clusters share."""
    return user_cache() / "models"


def served_name(model: str) -> str:
    """Return a model's name in the API: a hub id without its revision, or the last part of a path or an S3 URL."""
    if model.startswith("s3://"):
        return Path(model).name
    if "/" in model:
        path = Path(model).expanduser()
        if path.exists() or model.startswith((".", "~", "/")):
            return path.resolve().name
    return model.partition("@")[0]


async def prepare(
    model: str,
    cache: Path,
    progress: Progress,
    engine: str = "native",
    tokenizer: str | None = None,
    settings: Mapping[str, str] | None = None,
) -> Path:
    """Return a Hugging Face model folder for `model`, downloading it if necessary.

    The work runs in a child process, which reports progress as JSON lines. That makes it cancellable and keeps torch
    out of this process. The native `engine` refuses an unknown model family before its weights are downloaded.
    Without the path of a `tokenizer`, so is a model that has no tokenizer.json. The vLLM engine also checks the
    workers' `settings` first.

    Raises:
        ModelUnavailableError: If the child process fails or times out.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "segue_worker.prepare", "--model", model, "--cache-dir", str(cache), "--engine", engine),
        *(("--tokenizer", tokenizer) if tokenizer else ()),
        env=os.environ | {f"SEGUE_WORKER_{name.upper()}": value for name, value in (settings or {}).items()},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None and process.stderr is not None
    folder = None
    error = ""
    try:
        async with asyncio.timeout(_PREPARE_TIMEOUT_S) as timeout:
            stderr = asyncio.ensure_future(process.stderr.read())
            async for line in process.stdout:
                timeout.reschedule(asyncio.get_running_loop().time() + _PREPARE_TIMEOUT_S)
                event = json.loads(line)
                if "stage" in event:
                    progress(str(event["stage"]), float(event["fraction"]))
                folder = event.get("folder", folder)
                error = event.get("error", error)
            await process.wait()
            error = error or (await stderr).decode(errors="replace").strip().rpartition("\n")[2]
    except TimeoutError:
        error = (
            f"model {model!r} made no progress for {_PREPARE_TIMEOUT_S:.0f} s. "
            "Download it with `hf download`, or pass a local model folder"
        )
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if folder is None:
        raise ModelUnavailableError(error or f"preparing model {model!r} failed with exit code {process.returncode}")
    return Path(folder)
