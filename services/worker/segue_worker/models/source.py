"""Resolve the `model` setting to a local folder that transformers can load."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from segue.models.bundle import TOKENIZER
from segue.models.errors import ModelFilesError, ModelMissingError, NoTokenizerError
from segue.models.reference import HubModel
from segue.service.logs import get_logger
from segue_worker.models.tiny import write_tiny

if TYPE_CHECKING:
    from segue.models.hub import Progress

log = get_logger(__name__)

BUILT_IN = ("tiny",)
_TINY_FOLDER = "tiny-1"  # Raise the number when the output of `write_tiny` changes.
_LOCK_TIMEOUT_S = 1800.0
_LOCK_POLL_S = 0.2


def resolve(
    model: str,
    cache_dir: Path,
    progress: Progress,
    check_model_type: Callable[[str], object] = lambda _: None,
    tokenizer: Path | None = None,
    *,
    needs_weights: bool = True,
) -> Path:
    """Return a model's folder, downloading or generating it on first use.

    Args:
        model: A Hugging Face id (`owner/name[@revision]`), a model folder, or the test model "tiny".
        cache_dir: Where the test model and links to downloads are kept.
        progress: Receives progress reports.
        check_model_type: Receives a hub model's `model_type`. An engine raises a `ModelError` from it to avoid
            downloading weights that it cannot run.
        tokenizer: The operator's tokenizer.json. It is checked first, and the model then needs none of its own.
        needs_weights: If false, a folder may lack the weights, and none are downloaded.

    Raises:
        ModelError: If the model cannot be found or downloaded, or its files are unusable.
    """
    if tokenizer is not None:
        _check_tokenizer(tokenizer)
    if model == "tiny":
        return _build_once(cache_dir, _TINY_FOLDER, write_tiny, progress)
    path = Path(model).expanduser()
    if path.is_dir():
        return _check_folder(path.resolve(), check_model_type, tokenizer is None, needs_weights)
    if path.is_file() or path.suffix == ".gguf":
        raise ModelFilesError(
            f"model {model!r}: GGUF and other single files are not supported",
            "Pass the hub id or the folder of the original model, with config.json and safetensors weights",
        )
    looks_local = model.startswith((".", "/", "~"))
    if not looks_local and (hub_model := HubModel.parse(model)):
        from segue.models import hub

        return hub.fetch(hub_model, cache_dir, progress, check_model_type, tokenizer is None, needs_weights)
    problem = "no such file or folder" if looks_local else "not a built-in model, a path or a hub id (owner/name)"
    raise ModelMissingError(
        f"model {model!r}: {problem}",
        f"Built in: {', '.join(BUILT_IN)}; or pass a hub id or a model folder",
    )


def progress_logger() -> Progress:
    """Return a progress callback that logs each stage in steps of 10%."""
    last_logged = ("", 0)

    def log_progress(stage: str, fraction: float) -> None:
        nonlocal last_logged
        percent = int(fraction * 10) * 10
        if (stage, percent) != last_logged:
            last_logged = (stage, percent)
            log.info("preparing the model", stage=stage, percent=percent)

    return log_progress


def _check_tokenizer(file: Path) -> None:
    from tokenizers import Tokenizer

    try:
        Tokenizer.from_file(str(file))
    except Exception as error:  # The library raises bare Exception.
        raise ModelFilesError(
            f"the tokenizer {file} is unusable ({error})",
            "Give --tokenizer a file in the format of tokenizer.json (docs/models.md)",
        ) from error


def _check_folder(
    folder: Path, check_model_type: Callable[[str], object], needs_tokenizer: bool, needs_weights: bool
) -> Path:
    if not (folder / "config.json").is_file():
        raise ModelFilesError(f"{folder} has no config.json", "Point --model at a Hugging Face model folder")
    if needs_weights and not any(folder.glob("*.safetensors")):
        raise ModelFilesError(f"{folder} has no .safetensors file", "Save the model with safetensors")
    if needs_tokenizer and not (folder / TOKENIZER).is_file():
        # A model that the engine refuses anyway should not send the operator off to convert its tokenizer.
        with suppress(ValueError, LookupError, TypeError):
            check_model_type(str(json.loads((folder / "config.json").read_bytes())["model_type"]))
        raise NoTokenizerError(str(folder))
    return folder


def _build_once(cache_dir: Path, name: str, build: Callable[[Path], None], progress: Progress) -> Path:
    """Return `cache_dir/name`, calling `build` to fill it if it does not exist.

    The folder is built under another name and then renamed, so an interrupted build is never used. A file lock makes
    workers that start together wait for a single build.
    """
    final = cache_dir / name
    if final.is_dir():
        return final
    cache_dir.mkdir(parents=True, exist_ok=True)
    with _locked(cache_dir / f".{name}.lock", name, progress):
        if final.is_dir():
            return final
        for stale in cache_dir.glob(f".{name}.partial*"):  # Left by a process that was killed.
            shutil.rmtree(stale) if stale.is_dir() else stale.unlink()
        partial = cache_dir / f".{name}.partial"
        try:
            partial.mkdir()
            build(partial)
            _fsync_files(partial)
            partial.rename(final)
        except BaseException:
            shutil.rmtree(partial, ignore_errors=True)
            raise
    return final


def _fsync_files(folder: Path) -> None:
    """Flush the files, so that a power loss after the rename cannot leave them empty."""
    for file in folder.iterdir():
        with file.open("rb") as handle:
            os.fsync(handle.fileno())


@contextmanager
def _locked(lock: Path, name: str, progress: Progress) -> Iterator[None]:
    """Wait for an exclusive file lock. The operating system releases it if the process dies."""
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    with lock.open("w") as handle:
        while True:
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError as error:
                if time.monotonic() > deadline:
                    raise ModelFilesError(
                        f"another process has been writing {name} for {_LOCK_TIMEOUT_S:.0f} s",
                        f"Stop that process, then start again (lock: {lock})",
                    ) from error
                progress(f"waiting for another process that writes {name}", 0.0)
                time.sleep(_LOCK_POLL_S)
        yield
