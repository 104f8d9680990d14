"""Download a model from the Hugging Face Hub.

Files go to the cache of the hub client, the `huggingface_hub` library. Other programs share that cache, and the
client's environment variables apply (HF_TOKEN, HF_HOME, HF_ENDPOINT, SSL_CERT_FILE). `finish` records the download as
the symbolic link `cache_dir/OWNER--NAME[@REVISION]`. The link pins the commit: later starts make no network request,
and an upstream commit cannot invalidate the stored KV cache.

The client's cache has a folder for each commit, `snapshots/COMMIT`, whose files are links into a shared `blobs` folder.
"""

from __future__ import annotations

import io
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar

import httpx2
from huggingface_hub import HfApi, constants, get_session, hf_hub_download, try_to_load_from_cache
from huggingface_hub.errors import (
    GatedRepoError,
    HfHubHTTPError,
    HFValidationError,
    LocalEntryNotFoundError,
    OfflineModeIsEnabled,
)
from tqdm import tqdm

from segue.disk import sync_to_disk
from segue.models.errors import ModelFilesError, ModelMissingError, SourceOutageError, SourceUnreachableError
from segue.redaction import redact
from segue.service.logs import get_logger
from segue_worker.models.reference import HubModel
from segue_worker.models.repository import (
    CONFIG,
    METADATA_FILES,
    STALL_TIMEOUT_S,
    WEIGHTS,
    WEIGHTS_INDEX,
    LocalRepository,
    Repository,
    is_shard,
    retry,
)

T = TypeVar("T")

_MAX_EXPLANATION_CHARS = 500

log = get_logger(__name__)

_LOOKUP_TIMEOUT_S = 30.0
_MAX_TIMEOUT_S = 24 * 3_600


def open_hub(model: HubModel, cache_dir: Path, wait_s: float, required: set[str], needs_weights: bool) -> Repository:
    """Return the first of these that exists.

    1. The complete copy that an earlier start has linked.
    2. A complete copy that another program has left in the client's cache. It is then linked too.
    3. The model on the hub, whose files have yet to be fetched.

    Args:
        model: The repository and revision.
        cache_dir: Folder that holds the link to the downloaded files.
        wait_s: Seconds for which an outage of the hub is retried.
        required: The small files that a complete copy has.
        needs_weights: Whether a complete copy also has the weights.

    Raises:
        ModelMissingError: If the model does not exist, or is private or gated.
        SourceUnreachableError: If the model is not cached and the hub cannot be reached.
    """
    link = cache_dir / str(model).replace("/", "--")
    # The link is created last, so it never leads to only some of the small files.
    linked = LocalRepository(str(model), link.resolve())
    if _is_intact(linked, required) and (not needs_weights or _has_weights(linked)):
        return linked

    with _explained_errors(model):
        # Another program, such as `hf download`, may have left a copy. If it has the weights, it has the small files.
        config = try_to_load_from_cache(model.repository, CONFIG, revision=model.revision)
        if isinstance(config, str):
            cached = LocalRepository(str(model), Path(config).parent)
            if _is_intact(cached, required) and _has_weights(cached):
                _pin_commit(link, cached.folder)
                return cached
    return _HubRepository(model, link, wait_s)


def clamp_hub_timeouts() -> None:
    """Limit the hub client's timeouts to a day, in the whole process.

    Users set them to huge values to mean "no timeout", but httpx2 raises OverflowError above 2**31 ms, or 24 days.
    No argument of a download overrides the client's environment variables, so this changes the values read from them.
    """
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, _MAX_TIMEOUT_S)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, _MAX_TIMEOUT_S)


class _HubRepository(Repository):
    """One commit of a hub model. The client renames a file into the folder once it is complete."""

    def __init__(self, model: HubModel, link: Path, wait_s: float) -> None:
        self._model = model
        self._link = link
        self._wait_s = wait_s
        clamp_hub_timeouts()
        info = self._call_with_retries(
            lambda: HfApi().model_info(
                model.repository, revision=model.revision, timeout=_LOOKUP_TIMEOUT_S, files_metadata=True
            )
        )

        root = Path(constants.HF_HUB_CACHE).expanduser() / f"models--{model.repository.replace('/', '--')}"
        files = info.siblings or ()  # This is the hub's name for a commit's files.
        sizes = {file.rfilename: file.size or 0 for file in files}
        super().__init__(str(model), root / "snapshots" / str(info.sha), sizes)
        # The client stores a large file under its hash, and links to that from each commit's folder.
        self._blobs = {file.rfilename: root / "blobs" / file.lfs.sha256 for file in files if file.lfs}
        self._delete_broken_files(root)

    def _delete_broken_files(self, root: Path) -> None:
        # The client neither continues nor deletes the downloads of a process that was killed. A download that has
        # not grown for `STALL_TIMEOUT_S` counts as one of those.
        for file in root.glob("blobs/*.incomplete"):
            with suppress(OSError):
                if file.stat().st_mtime < time.time() - STALL_TIMEOUT_S:
                    file.unlink()

        # The client also trusts any file that exists, although a power loss may have cut it short.
        for name in (*METADATA_FILES, *filter(is_shard, self.sizes)):
            file = self.folder / name
            with suppress(OSError):
                if file.stat().st_size < self.sizes.get(name, 0):
                    blob = file.resolve()
                    blob.unlink()
                    file.unlink(missing_ok=True)

    def fetch(self, name: str, on_bytes: Callable[[int], None] = lambda _: None) -> None:
        """Download one file unless it is there. `on_bytes` receives the number of new bytes as they arrive."""

        def download() -> None:
            # The hook goes on the client's shared HTTP session, and thus applies to the whole process.
            hooks = get_session().event_hooks["response"]
            if _keep_partial_file_on_server_error not in hooks:
                hooks.append(_keep_partial_file_on_server_error)
            commit = self.folder.name
            hf_hub_download(self._model.repository, name, revision=commit, tqdm_class=_progress_bar_class(on_bytes))
            sync_to_disk(self.folder / name)

        self._call_with_retries(download)

    def finish(self) -> None:
        _pin_commit(self._link, self.folder)

    def _other_copies(self, name: str) -> Iterable[Path]:
        """Return the files whose bytes `stored_bytes` counts as already on the disk.

        Those are the file's blob, which may have been downloaded for another commit, and its unfinished downloads.
        """
        blob = self._blobs.get(name)
        return blob.parent.glob(f"{blob.name}*") if blob else ()

    def _call_with_retries(self, request: Callable[[], T]) -> T:
        """Call the hub, retrying outages and translating its errors."""

        def attempt() -> T:
            with _explained_errors(self._model):
                return request()

        return retry(attempt, self._wait_s)


def _is_intact(copy: Repository, required: set[str]) -> bool:
    """Return whether a copy has the required files, and no file that a power loss has left empty."""
    used = [name for name in copy.sizes if name in METADATA_FILES or is_shard(name)]
    return required <= copy.sizes.keys() and all(copy.sizes[name] > 0 for name in used)


def _has_weights(copy: Repository) -> bool:
    """Return whether a copy has all shards. Only an index or `model.safetensors` can prove that."""
    if WEIGHTS not in copy.sizes and WEIGHTS_INDEX not in copy.sizes:
        return False
    try:
        return bool(copy.shards())
    except ModelFilesError:  # A shard is missing, or the index is invalid.
        return False


def _pin_commit(link: Path, snapshot: Path) -> None:
    # Processes that start together all create the link, so it is replaced atomically.
    staged = link.with_name(f".{uuid.uuid4().hex}")
    try:
        link.parent.mkdir(parents=True, exist_ok=True)
        staged.symlink_to(snapshot.absolute())
        staged.replace(link)
    except OSError as error:  # The model is usable without the link, for example from a read-only volume.
        log.warning("cannot pin the model's commit; give it as OWNER/NAME@COMMIT", link=link, error=error.strerror)


def _keep_partial_file_on_server_error(response: httpx2.Response) -> None:
    """Turn HTTP 5xx on a resumed download into a read error, after which the client keeps the partial file."""
    if response.is_server_error and "range" in response.request.headers:
        raise httpx2.ReadError(f"HTTP {response.status_code}")


def _progress_bar_class(on_bytes: Callable[[int], None]) -> type[tqdm]:
    """Adapt `on_bytes` to a tqdm class that draws nothing, the hub client's only progress hook."""
    reported = 0

    class Bar(tqdm):  # type: ignore[misc]
        def __init__(self, **options: Any) -> None:
            super().__init__(**options | {"file": io.StringIO(), "disable": False})

        def display(self, *_args: object, **_options: object) -> None:
            pass

        def update(self, n: float | None = 1) -> None:
            nonlocal reported
            self.n += int(n or 0)
            # Only a new maximum over all bars is reported, or bytes would count twice. The hub's Xet protocol drives
            # two bars for one file, and a retry rewinds a bar.
            new_bytes = self.n - reported
            if new_bytes > 0:
                reported += new_bytes
                on_bytes(new_bytes)

    return Bar


def _describe_reply(error: HfHubHTTPError) -> str:
    """Return the status of a failed request with the hub's own explanation, if it gave one, on one line."""
    status = f"HTTP {error.response.status_code}"
    explanation = " ".join(redact(error.server_message or "").split())
    return f"{status}: {explanation[:_MAX_EXPLANATION_CHARS]}" if explanation else status


@contextmanager
def _explained_errors(model: HubModel) -> Iterator[None]:
    """Turn the hub client's multi-line errors into one line with a remedy."""
    try:
        yield
    except httpx2.InvalidURL:  # Its message may quote a part of a password.
        raise SourceUnreachableError(
            f"model '{model}' cannot be downloaded, because HF_ENDPOINT or a proxy variable is malformed",
            "Check https_proxy and no_proxy, and percent-encode any password",
        ) from None
    # Xet transfers fail with a bare RuntimeError.
    except (httpx2.HTTPError, OSError, RuntimeError, HFValidationError) as error:
        cause: BaseException = error
        if isinstance(error, LocalEntryNotFoundError) and error.__cause__:  # It wraps the network's error.
            cause = error.__cause__
        status = cause.response.status_code if isinstance(cause, HfHubHTTPError) else None
        first_line = str(cause).strip().partition("\n")[0] or type(cause).__name__
        detail = _describe_reply(cause) if isinstance(cause, HfHubHTTPError) else first_line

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
        if status == HTTPStatus.PAYMENT_REQUIRED:
            raise SourceUnreachableError(
                f"model '{model}' cannot be downloaded, because the account has reached a limit of the hub ({detail})",
                "Raise that limit, or load the model from a bucket (s3://BUCKET/PREFIX) or a local folder",
            ) from error
        if isinstance(cause, OfflineModeIsEnabled):
            raise SourceUnreachableError(
                f"model '{model}' is not cached and HF_HUB_OFFLINE is set", "Unset it, or pass a local model folder"
            ) from error
        if isinstance(cause, OSError) and cause.errno and not isinstance(cause, ConnectionError | TimeoutError):
            raise ModelFilesError(
                f"model '{model}' cannot be stored ({detail})",
                f"Check free space and permissions; downloads go to {constants.HF_HUB_CACHE}, which HF_HOME changes",
            ) from error
        is_outage = status is None or status in (408, 429) or status >= 500
        error_type = SourceOutageError if is_outage else SourceUnreachableError  # Only an outage is retried.
        raise error_type(
            f"model '{model}' cannot be downloaded from {constants.ENDPOINT} ({detail})",
            "Check the connection (HTTPS_PROXY and SSL_CERT_FILE apply), or pass a local model folder",
        ) from error
