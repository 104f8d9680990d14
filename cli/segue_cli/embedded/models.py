"""Download the local cluster's models once, before its workers start."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from segue_cli.embedded.state import user_cache

DEFAULT_MODEL = "ibm-granite/granite-4.0-350m"
"""The hub id that `segue up` serves unless another model is given."""

SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
"""A smaller model, for benchmarks and for tests that need real weights but no tool calls."""

Progress = Callable[[str, float], None]
"""Receives a description of the current step and the completed fraction, from 0 to 1."""

_PREPARE_TIMEOUT_S = 3_600.0


class ModelUnavailableError(RuntimeError):
    """A model cannot be downloaded or served. The message includes the remedy."""


def default_cache() -> Path:
    """Return the folder of prepared models, `$XDG_CACHE_HOME/segue/models`, which all local clusters share."""
    return user_cache() / "models"


def served_name(model: str) -> str:
    """Return a model's name in the API: a hub id without its revision, or the last part of a path or an S3 URL.

    >>> served_name("Qwen/Qwen3-8B@main"), served_name("/models/mine"), served_name("s3://bucket/models/mine")
    ('Qwen/Qwen3-8B', 'mine', 'mine')
    """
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

    The work runs in a child process, `segue_worker.prepare`, which makes it cancellable and keeps torch out of this
    process. The child prints JSON lines: `{"stage", "fraction"}` for progress, and finally `{"folder"}` or `{"error"}`.
    It checks that the model can be served before it downloads the weights.

    Args:
        model: A hub id, an S3 URL, a folder, or `tiny`.
        cache: Folder for the test model, and for downloads or links to them.
        progress: Receives the steps of the download.
        engine: The workers' engine. The native engine refuses a model family that it does not know.
        tokenizer: The path of a tokenizer.json to use. Without it, the model must have its own.
        settings: The workers' settings by name, which are checked for the vLLM engine.

    Raises:
        ModelUnavailableError: If the child process fails or times out.
    """
    arguments = ["--model", model, "--cache-dir", str(cache), "--engine", engine]
    if tokenizer:
        arguments += ["--tokenizer", tokenizer]
    variables = {f"SEGUE_WORKER_{name.upper()}": value for name, value in (settings or {}).items()}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "segue_worker.prepare", *arguments),
        env=os.environ | variables,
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
                # A download may take any time, as long as it keeps reporting progress.
                timeout.reschedule(asyncio.get_running_loop().time() + _PREPARE_TIMEOUT_S)
                event = json.loads(line)
                if "stage" in event:
                    progress(str(event["stage"]), float(event["fraction"]))
                folder = event.get("folder", folder)
                error = event.get("error", error)
            await process.wait()
            if not error:  # After a crash, the last line of the traceback is the best explanation.
                error = (await stderr).decode(errors="replace").strip().rpartition("\n")[2]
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
