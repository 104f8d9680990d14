"""Fetch the bundles that workers have published, and keep the most recently used ones loaded.

A loaded bundle is a set of child processes (`IsolatedTokenizer`). Requests get a `ModelTokenizer`, which sends each
step through `TokenizerCache._run` to those processes.

A bundle is loaded by its first request, or ahead of it once the catalog lists it (`set_listed`):

    not loaded -> loading (`_loading`) -> loaded (`_loaded`)
                                     -> failed (`_failures`), and loaded again only after a delay

A bundle is unloaded if memory is short (an eviction), if its processes have died or frozen (`is_lost`), or if it is
not listed and has been unused for `_KEEP_UNLISTED_S`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import grpc

from segue.contracts.v1.catalog_pb2_grpc import CatalogStub
from segue.contracts.v1.registration_pb2 import GetBundleRequest
from segue.models.bundle import MAX_BUNDLE_BYTES, digest_of
from segue.service.logs import get_logger
from segue.supervision import spawn
from segue_ingress.errors import bad_request, unavailable
from segue_ingress.templates.model_files import BundleError
from segue_ingress.tokenizing.isolated_tokenizer import IsolatedTokenizer, ProcessLostError
from segue_ingress.tokenizing.tokenizer import ModelTokenizer

_FETCH_TIMEOUT_S = 30.0
_LOAD_TIMEOUT_S = 300.0
_STEP_TIMEOUT_S = 120.0
_CONCURRENT_LOADS = 2  # Loading takes several times the memory that a tokenizer keeps.
RETRY_FETCH_S = 1.0  # The delay after a load has failed for a reason other than the bundle's contents.
_RETRY_BROKEN_S = 300.0  # A bundle may only have seemed broken, because memory was short.
_DESCRIBE_TIMEOUT_S = 2.0  # How long `text_only_reasons` waits for bundles that are loading.
_KEEP_UNLISTED_S = 600.0  # A stream that began with a replaced bundle uses it once more when it ends.

log = get_logger(__name__)


class LoadError(Exception):
    """A bundle cannot be loaded. The message says why, and calls the bundle's files "they"."""


@dataclass
class _Loaded:
    """A loaded bundle. It is not evicted while it has `running_steps`. `used_at` is by `time.monotonic`."""

    processes: IsolatedTokenizer
    tokenizer: ModelTokenizer
    used_at: float = field(default_factory=time.monotonic)
    running_steps: int = 0


class _Failure(NamedTuple):
    """Why a bundle could not be loaded, and when it may be tried again, by `time.monotonic`."""

    reason: str
    retry_at: float


class TokenizerCache:
    """Loaded tokenizers by the digest of their bundle.

    A `ModelTokenizer` stays usable after its eviction, because its next step loads the bundle again.

    Args:
        catalog: The channel through which bundles are fetched.
        capacity_bytes: The memory beyond which idle tokenizers are evicted. The most recently used one always stays.

    Attributes:
        has_reached_bucket: Whether the catalog has ever read the S3 bucket for a fetch, even if the bundle was broken
            or missing. If any model is listed, a starting ingress is not ready before that.
    """

    def __init__(self, catalog: grpc.aio.Channel, capacity_bytes: int) -> None:
        self.has_reached_bucket = False
        self._stub = CatalogStub(catalog)  # type: ignore[no-untyped-call, unused-ignore]
        self._capacity_bytes = capacity_bytes
        # The keys of the dictionaries below are the bundles' digests.
        self._loaded: dict[str, _Loaded] = {}
        self._loading: dict[str, asyncio.Task[None]] = {}
        self._failures: dict[str, _Failure] = {}
        self._model_names: Mapping[str, str] = {}  # For the log.
        self._text_only_reasons: dict[str, str] = {}  # Why a bundle takes no images. This outlasts its eviction.
        self._evicted: set[str] = set()  # Listed bundles that were unloaded for lack of memory.
        self._closing: set[asyncio.Task[None]] = set()  # The tasks that stop the processes of unloaded bundles.
        self._load_slots = asyncio.Semaphore(_CONCURRENT_LOADS)

    @property
    def memory_bytes(self) -> int:
        return sum(loaded.processes.memory_bytes for loaded in self._loaded.values())

    def is_loaded(self, digest: str) -> bool:
        return digest in self._loaded

    def has_failed(self, digest: str) -> bool:
        """Return whether the last attempt to load the bundle failed."""
        return digest in self._failures

    async def get(self, digest: str) -> ModelTokenizer:
        """Return a bundle's tokenizer, loading it if necessary. Raises `LoadError`."""
        return (await self._get(digest)).tokenizer

    async def text_only_reasons(self, digests: Collection[str]) -> Mapping[str, str]:
        """Return why each bundle's model takes no images, or "" if it takes them, by the bundle's digest.

        A bundle that has never been loaded has no entry. This waits briefly for any of `digests` that is being loaded
        for the first time.
        """
        unknown = set(digests) - self._text_only_reasons.keys() - self._failures.keys()
        loads = [task for digest, task in self._loading.items() if digest in unknown]
        if loads:
            await asyncio.wait(loads, timeout=_DESCRIBE_TIMEOUT_S)
        return self._text_only_reasons

    def start_loading(self, digest: str) -> None:
        """Load a bundle in the background, unless it is loaded or has failed recently."""
        if digest in self._loaded or digest in self._loading:
            return
        failure = self._failures.get(digest)
        if failure is None or time.monotonic() >= failure.retry_at:
            self._loading[digest] = spawn(self._load(digest), "load a tokenizer")

    def set_listed(self, listed: Mapping[str, str]) -> None:
        """Unload the idle bundles that the catalog no longer lists, and load listed ones ahead of their first request.

        Args:
            listed: The name of a model that has each bundle, by the bundle's digest.
        """
        self._model_names = listed
        self._forget_unlisted(set(listed))
        self._evict()

        if self._evicted:
            return  # The listed bundles do not all fit, so loading one ahead would only evict another.
        for digest in listed:
            if self.memory_bytes < self._capacity_bytes and len(self._loading) < _CONCURRENT_LOADS:
                self.start_loading(digest)

    async def aclose(self) -> None:
        """Stop all child processes."""
        loads = list(self._loading.values())
        for task in loads:
            task.cancel()
        await asyncio.gather(*loads, return_exceptions=True)
        for digest in list(self._loaded):
            self._unload(digest)
        await asyncio.gather(*self._closing)

    def _forget_unlisted(self, listed: set[str]) -> None:
        self._failures = {digest: failure for digest, failure in self._failures.items() if digest in listed}
        self._evicted &= listed
        for digest in self._text_only_reasons.keys() - listed - self._loaded.keys():
            del self._text_only_reasons[digest]

        now = time.monotonic()
        for digest, loaded in list(self._loaded.items()):
            is_idle = not loaded.running_steps and now - loaded.used_at > _KEEP_UNLISTED_S
            if is_idle and digest not in listed:
                self._unload(digest)

    async def _get(self, digest: str) -> _Loaded:
        """Return a loaded bundle and mark it as used, or raise `LoadError`."""
        if digest in self._loaded and self._loaded[digest].processes.is_lost:
            log.warning("a tokenizer's process has ended; loading it again", bundle=digest[:16])
            self._unload(digest)

        # This repeats if another load evicts the bundle before this task has resumed.
        while digest not in self._loaded:
            self.start_loading(digest)
            if digest in self._loading:
                await asyncio.wait({self._loading[digest]})  # The shared task outlives a cancelled caller.
            if digest in self._failures:
                raise LoadError(self._failures[digest].reason)
        loaded = self._loaded[digest]
        loaded.used_at = time.monotonic()
        return loaded

    async def _run(self, digest: str, step: Callable[..., Any], arguments: tuple[object, ...], small: bool) -> Any:
        """Run one step of a `ModelTokenizer` in the bundle's processes, which are started again if they are gone.

        `step` and `arguments` are the function to call there and its input, and `small` says that the input is short.

        Raises:
            ApiError: 400 if the step fails on its input, 503 if the bundle cannot be loaded or the step takes too long.
        """
        try:
            async with asyncio.timeout(_STEP_TIMEOUT_S):
                while True:
                    loaded = await self._get(digest)
                    loaded.running_steps += 1
                    try:
                        return await loaded.processes.run(step, arguments, small)
                    except ProcessLostError:
                        continue  # The process has ended or frozen, so send the step to a new one.
                    finally:
                        loaded.running_steps -= 1
        except BundleError as error:
            message = f"The model's tokenizer or chat template failed on this input: {error}. Shorten or change it."
            raise bad_request(message, code="invalid_value") from None
        except LoadError as error:
            raise unavailable(f"The model's tokenizer cannot be loaded again: {error}.") from None
        except TimeoutError:
            raise unavailable(f"The prompt waited {_STEP_TIMEOUT_S:g} s for the model's tokenizer.") from None

    async def _load(self, digest: str) -> None:
        """Fetch a bundle and start its processes. The outcome goes into `_loaded` or `_failures`."""
        try:
            async with self._load_slots, asyncio.timeout(_LOAD_TIMEOUT_S):
                processes = await IsolatedTokenizer.start(await self._fetch(digest))
        except BundleError as error:
            self._record_failure(digest, str(error), _RETRY_BROKEN_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                self.has_reached_bucket = True
            reason = f"the catalog did not supply them ({error.code().name}: {error.details()})"
            self._record_failure(digest, reason, RETRY_FETCH_S)
        except OSError as error:  # This includes the timeout.
            self._record_failure(digest, repr(error), RETRY_FETCH_S)
        else:
            tokenizer = ModelTokenizer(**processes.metadata, run_step=partial(self._run, digest))
            self._loaded[digest] = _Loaded(processes, tokenizer)
            is_first_load = digest not in self._text_only_reasons
            self._text_only_reasons[digest] = tokenizer.text_only_reason
            self._failures.pop(digest, None)
            self._evicted.discard(digest)
            log.info("tokenizer loaded", bundle=digest[:16], memory_bytes=processes.memory_bytes)
            if is_first_load:
                _log_call_format(self._model_names.get(digest), digest, tokenizer)
            self._evict()
        finally:
            del self._loading[digest]

    async def _fetch(self, digest: str) -> bytearray:
        data = bytearray()
        call = self._stub.GetBundle(GetBundleRequest(digest=digest), timeout=_FETCH_TIMEOUT_S)
        try:
            async for piece in call:
                self.has_reached_bucket = True
                if len(data) + len(piece.data) > MAX_BUNDLE_BYTES:
                    raise BundleError(f"they exceed the limit of {MAX_BUNDLE_BYTES} bytes")
                data += piece.data
        finally:
            call.cancel()
        if await asyncio.to_thread(digest_of, data) != digest:
            raise BundleError(f"the catalog's copy does not have the digest {digest}")
        return data

    def _record_failure(self, digest: str, reason: str, retry_s: float) -> None:
        if digest not in self._failures:
            log.warning("a model's tokenizer and chat template cannot be loaded", bundle=digest[:16], reason=reason)
        self._failures[digest] = _Failure(reason, retry_at=time.monotonic() + retry_s)

    def _evict(self) -> None:
        """Unload idle bundles until the rest fit, but never the most recently used."""
        oldest_first = sorted(self._loaded, key=lambda digest: self._loaded[digest].used_at)
        for digest in oldest_first[:-1]:
            if self.memory_bytes > self._capacity_bytes and not self._loaded[digest].running_steps:
                log.info("tokenizer evicted; if this repeats, raise `tokenizer_memory_bytes`", bundle=digest[:16])
                self._evicted.add(digest)
                self._unload(digest)

    def _unload(self, digest: str) -> None:
        task = spawn(self._loaded.pop(digest).processes.aclose(), "stop a tokenizer")
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


def _log_call_format(model: str | None, digest: str, tokenizer: ModelTokenizer) -> None:
    """Log the format in which the model's tool calls will be parsed, and how it was chosen."""
    name = tokenizer.call_format
    reason = tokenizer.format_reason
    choice: dict[str, Any] = {"model": model, "bundle": digest[:16], "format": name, "reason": reason}
    if reason == "unknown":
        log.warning(
            "the model's own tool call format is unknown, so it gets Segue's generic tool prompt and may call tools "
            "less reliably; set the workers' `tool_call_parser` to a format that fits (docs/api/tools.md), or to "
            "`generic` to accept this",
            **choice,
        )
    elif tokenizer.template_source is not None:
        log.info("tool call format chosen", **choice)
