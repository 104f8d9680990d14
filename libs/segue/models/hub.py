"""Download a model from the Hugging Face Hub.

Files go to the hub client's own cache, which other programs share, and the client's environment variables apply
(HF_TOKEN, HF_HOME, HF_ENDPOINT, SSL_CERT_FILE). A finished download is published as the symbolic link
`cache_dir/OWNER--NAME[@REVISION]`. The link pins the commit: later starts make no network request, and an upstream
commit cannot invalidate the stored KV cache.
"""

from __future__ import annotations

import io
import json
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx2
from huggingface_hub import HfApi, constants, hf_hub_download, try_to_load_from_cache
from huggingface_hub.errors import (
    GatedRepoError,
    HfHubHTTPError,
    HFValidationError,
    LocalEntryNotFoundError,
    OfflineModeIsEnabled,
)
from tqdm import tqdm

from segue.models.bundle import TOKENIZER
from segue.models.errors import (
    HubOutageError,
    HubUnreachableError,
    ModelFilesError,
    ModelMissingError,
    NoTokenizerError,
)
from segue.models.reference import HubModel

Progress = Callable[[str, float], None]
"""Receives a description of the current stage, and the overall progress from 0 to 1."""

_WEIGHTS = "model.safetensors"
_WEIGHTS_INDEX = "model.safetensors.index.json"
_METADATA_FILES = (
    "config.json",
    TOKENIZER,
    "generation_config.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "additional_chat_templates/tool_use.jinja",
    # Some quantized checkpoints describe their format outside config.json.
    "hf_quant_config.json",
    "quant_config.json",
    "quantization_config.json",
    "quantize_config.json",
    # vLLM may read these for a model that has a vision encoder, even to serve only text.
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
    _WEIGHTS_INDEX,
)
_LOOKUP_TIMEOUT_S = 30.0


def fetch(
    model: HubModel,
    cache_dir: Path,
    progress: Progress,
    check_model_type: Callable[[str], object],
    needs_tokenizer: bool,
    needs_weights: bool = True,
) -> Path:
    """Return the local folder of a hub model, downloading it unless it is cached.

    Args:
        model: The repository and revision.
        cache_dir: Folder that holds the link to the downloaded files.
        progress: Called with the fraction of the weights downloaded so far.
        check_model_type: Called with the config's `model_type` before any weights are downloaded.
        needs_tokenizer: Whether the repository must have a tokenizer.json.
        needs_weights: Whether to download the weights.

    Raises:
        ModelMissingError: If the model does not exist, or is private or gated.
        HubUnreachableError: If the model is not cached and the hub cannot be reached. It is a `HubOutageError` if a
            retry may succeed.
        ModelFilesError: If the repository lacks a needed file, or a file cannot be stored.
    """
    link = cache_dir / _link_name(model)
    required = ("config.json", TOKENIZER) if needs_tokenizer else ("config.json",)
    with _explained_errors(model):
        # The link is published last, so it never leads to only some of the small files.
        if not _has_files(link, (*required, *(_weight_files(link) if needs_weights else ()))):
            snapshot = _cached_snapshot(model, required)
            _publish(link, snapshot or _download(model, required, progress, check_model_type, needs_weights))
    return link


def _link_name(model: HubModel) -> str:
    return str(model).replace("/", "--")


def _publish(link: Path, snapshot: Path) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    # Processes that start together all publish the link, so it is replaced atomically.
    staged = link.with_name(f".{uuid.uuid4().hex}")
    staged.symlink_to(snapshot.absolute())
    staged.replace(link)


def _look_up(model: HubModel) -> tuple[str | None, set[str]]:
    """Return the revision's commit and the names of its files."""
    info = HfApi().model_info(model.repository, revision=model.revision, timeout=_LOOKUP_TIMEOUT_S)
    return info.sha, {file.rfilename for file in info.siblings or ()}


def _weight_files(folder: Path) -> list[str]:
    index = folder / _WEIGHTS_INDEX
    if not index.is_file():
        return [_WEIGHTS]
    return sorted(set(json.loads(index.read_bytes())["weight_map"].values()))


def _has_files(folder: Path, names: tuple[str, ...]) -> bool:
    return all((folder / name).is_file() for name in names)


def _cached_snapshot(model: HubModel, required: tuple[str, ...]) -> Path | None:
    """Find a complete copy that another program, such as `hf download`, left in the hub cache."""
    config = try_to_load_from_cache(model.repository, "config.json", revision=model.revision)
    if not isinstance(config, str):
        return None
    folder = Path(config).parent
    # Weights are downloaded last, so the optional files need no check.
    return folder if _has_files(folder, (*required, *_weight_files(folder))) else None


def _download(
    model: HubModel,
    required: tuple[str, ...],
    progress: Progress,
    check_model_type: Callable[[str], object],
    needs_weights: bool,
) -> Path:
    progress(f"looking up {model} on the Hugging Face Hub", 0.0)
    commit, available = _look_up(model)
    needed = (*required, _WEIGHTS_INDEX if _WEIGHTS_INDEX in available else _WEIGHTS) if needs_weights else required
    missing = [name for name in needed if name not in available]
    if missing == [TOKENIZER]:
        raise NoTokenizerError(str(model))
    if missing:
        raise ModelFilesError(
            f"model '{model}' has no {', '.join(missing)}",
            "Choose a transformers model with safetensors weights; GGUF files are not supported",
        )

    def get(name: str, bar: type[_HiddenBar] = _HiddenBar) -> Path:
        return Path(hf_hub_download(model.repository, name, revision=commit, tqdm_class=bar))

    config = get("config.json")
    check_model_type(str(json.loads(config.read_bytes()).get("model_type")))
    for name in sorted(available & set(_METADATA_FILES)):
        get(name)
    label = f"downloading {model}"
    progress(label, 0.0)
    shards = _weight_files(config.parent) if needs_weights else []
    for index, name in enumerate(shards):
        get(name, _reporting_bar(progress, label, index, len(shards)))
    progress(label, 1.0)
    return config.parent


class _HiddenBar(tqdm):  # type: ignore[misc]
    """A progress bar that counts but draws nothing."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options | {"file": io.StringIO(), "disable": False})

    def display(self, *_args: object, **_options: object) -> None:
        pass


def _reporting_bar(progress: Progress, label: str, shard: int, shards: int) -> type[_HiddenBar]:
    """Adapt `progress` to a tqdm class, the hub client's only progress hook. Shards count as equal in size."""
    reported = 0.0

    class Bar(_HiddenBar):
        def update(self, n: float | None = 1) -> None:
            nonlocal reported
            self.n += n or 0
            # Xet downloads drive two bars and a retry rewinds one, so only a new maximum is reported.
            if self.total and (done := round(min(self.n / self.total, 1.0), 2)) > reported:
                reported = done
                progress(label, (shard + done) / shards)

    return Bar


@contextmanager
def _explained_errors(model: HubModel) -> Iterator[None]:
    """Turn the hub client's multi-line errors into one line with a remedy."""
    try:
        yield
    # Xet transfers fail with a bare RuntimeError.
    except (httpx2.HTTPError, OSError, RuntimeError, HFValidationError) as error:
        cause = (error.__cause__ or error) if isinstance(error, LocalEntryNotFoundError) else error
        status = cause.response.status_code if isinstance(cause, HfHubHTTPError) else None
        detail = f"HTTP {status}" if status else str(cause).strip().partition("\n")[0] or type(cause).__name__
        if isinstance(cause, GatedRepoError):
            raise ModelMissingError(
                f"model '{model}' is gated",
                f"Request access at https://huggingface.co/{model.repository} and set HF_TOKEN or run `hf auth login`",
            ) from error
        if status in (401, 403, 404) or isinstance(cause, HFValidationError):
            raise ModelMissingError(
                f"model '{model}' was not found on the Hugging Face Hub, or access was denied ({detail})",
                "Check the spelling; for a private model, set a valid HF_TOKEN",
            ) from error
        if isinstance(cause, OfflineModeIsEnabled):
            raise HubUnreachableError(
                f"model '{model}' is not cached and HF_HUB_OFFLINE is set", "Unset it, or pass a local model folder"
            ) from error
        if isinstance(cause, OSError) and cause.errno and not isinstance(cause, ConnectionError | TimeoutError):
            raise ModelFilesError(
                f"model '{model}' cannot be stored ({detail})",
                f"Check free space and permissions; downloads go to {constants.HF_HUB_CACHE}, which HF_HOME changes",
            ) from error
        is_outage = status is None or status in (408, 429) or status >= 500
        raise (HubOutageError if is_outage else HubUnreachableError)(
            f"model '{model}' cannot be downloaded from {constants.ENDPOINT} ({detail})",
            "Check the connection (HTTPS_PROXY and SSL_CERT_FILE apply), or pass a local model folder",
        ) from error
