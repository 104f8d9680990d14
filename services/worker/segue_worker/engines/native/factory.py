"""Build a native engine from the worker's settings: load the model, then size and allocate its KV cache.

The worker's `server.py` calls `load_native_engine` once at startup.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch

from segue.continuation.chunking import CHUNK_TOKENS
from segue.continuation.fingerprint import with_cache_version
from segue.models.errors import ModelError
from segue.protocol.catalog_facts import Model
from segue.service import machine
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue.service.malloc import limit_arenas
from segue.service.startup import startup_phase
from segue_worker.engines.base import EngineInfo, catalog_groups
from segue_worker.engines.grammar import load_grammar_tokenizer
from segue_worker.engines.native.attention.kv_cache import KVCache, split_budget
from segue_worker.engines.native.device import choose_device, choose_kv_cache_bytes, explain_cuda_errors
from segue_worker.engines.native.engine import NativeEngine
from segue_worker.engines.native.model.families import check_architecture
from segue_worker.engines.native.model.load import LoadedModel, load
from segue_worker.models.content import weights_hash
from segue_worker.models.startup import fetch_metadata, fetch_weights
from segue_worker.paging.sizing import PageSizes
from segue_worker.settings import WorkerSettings

_TYPICAL_SEQUENCE_TOKENS = 4_096
"""The sequence length for which the KV cache is divided between full and sliding-window layers."""

log = get_logger(__name__)


async def load_native_engine(settings: WorkerSettings) -> NativeEngine:
    """Download or convert the configured model if necessary, load it, and build an engine that is not yet started.

    Raises:
        StartError: If the model cannot be loaded or its KV cache does not fit.
    """
    # PyTorch's default is the machine's physical cores, whatever the container's CPU limit is. If the setting
    # `threads` is 0 (automatic), lower that default to the usable cores.
    cores = machine.usable_cores()
    if not settings.threads and cores < torch.get_num_threads():
        settings = settings.model_copy(update={"threads": cores})
    if settings.threads:
        torch.set_num_threads(settings.threads)  # Threads that start later inherit this.

    # A thread that has used PyTorch keeps its own OpenMP threads until it exits. With more OpenMP threads than cores,
    # they sleep between operators instead of spinning, which slows decode by about a tenth. So loading gets a thread
    # that exits afterwards.
    loader = ThreadPoolExecutor(1, thread_name_prefix="load")
    try:
        device = await asyncio.wrap_future(loader.submit(choose_device, settings.device))
        folder = await fetch_weights(await fetch_metadata(settings, check_config=check_architecture))
        with startup_phase("load weights"):
            model = await asyncio.wrap_future(loader.submit(_load_model, settings, folder, device))
        kv = await asyncio.wrap_future(loader.submit(allocate_kv_cache, settings, model))
    except ModelError as error:
        raise StartError(error.problem, remedy=error.remedy) from error
    finally:
        loader.shutdown(wait=False)
    return build_native_engine(settings, folder, model, kv)


def build_native_engine(settings: WorkerSettings, folder: Path, model: LoadedModel, kv: KVCache) -> NativeEngine:
    """Build an engine around a model that is already loaded from `folder`, and its KV cache."""
    limit_arenas()  # Keeps glibc's malloc from growing the process's memory under constant load.
    with explain_cuda_errors(model.device):
        context = _max_context(settings, model, kv)
        name = settings.model_name
        log.info(
            "model loaded",
            model=name,
            device=str(model.device),
            quantization=model.identity.variant.quant,
            context=context,
            kv_cache_bytes=kv.bytes,
        )
        info = EngineInfo(
            model=_catalog_model(model, folder, context, settings.cache_version),
            served_model_name=name,
            layout=kv.layout,
            page_size=settings.page_size,
            lanes=settings.lanes,
            max_num_batched_tokens=settings.max_num_batched_tokens,
            folder=folder,
        )
        max_jobs = settings.max_requests + settings.lanes
        tokenizer = load_grammar_tokenizer(folder, model.descriptor.eos, settings.tokenizer)
        return NativeEngine(info, model, kv, threads=settings.threads, max_jobs=max_jobs, tokenizer=tokenizer)


def _load_model(settings: WorkerSettings, folder: Path, device: torch.device) -> LoadedModel:
    with explain_cuda_errors(device):
        return load(folder, settings.device, settings.dtype, settings.quantization)


def allocate_kv_cache(settings: WorkerSettings, model: LoadedModel) -> KVCache:
    """Size the model's KV cache and allocate it on its device. Raises `StartError` if it does not fit."""
    with explain_cuda_errors(model.device):
        return KVCache(model.identity.layout, _count_pages(settings, model), settings.page_size, model.device)


def _count_pages(settings: WorkerSettings, model: LoadedModel) -> dict[str, int]:
    try:
        return split_budget(
            model.identity.layout,
            choose_kv_cache_bytes(settings, model.device),
            settings.page_size,
            sequence_tokens=_TYPICAL_SEQUENCE_TOKENS,
            # Beyond its window, a sequence holds an unfinished chunk, a chunk being captured and one step's tokens.
            window_slack=2 * CHUNK_TOKENS + settings.max_num_batched_tokens,
        )
    except ValueError as error:
        raise StartError(str(error), remedy="raise the setting kv_cache_bytes") from error


def _max_context(settings: WorkerSettings, model: LoadedModel, kv: KVCache) -> int:
    """Limit the context to what the KV cache can hold, so that routers reject longer requests at once."""
    sizes = PageSizes(page=kv.page_size, chunk=CHUNK_TOKENS, step=settings.max_num_batched_tokens)
    limiting_pages = []
    for group in kv.layout.groups:
        pages = kv.pages[group.name]
        # A sliding-window group that has pages for its peak use recycles them, and so fits a sequence of any length.
        if group.window is None or pages < sizes.peak_window_pages(group.window):
            limiting_pages.append(pages)
    if not limiting_pages:  # All groups recycle their pages. The smallest group is then taken as the limit.
        limiting_pages = list(kv.pages.values())
    capacity_tokens = min(limiting_pages) * kv.page_size

    model_limit = model.descriptor.max_context
    return min(settings.max_context or model_limit, model_limit, capacity_tokens)


def _catalog_model(model: LoadedModel, folder: Path, max_context: int, cache_version: int) -> Model:
    identity = model.identity
    return Model(
        fingerprint=with_cache_version(identity.fingerprint, cache_version),
        groups=catalog_groups(identity.layout),
        chunk_tokens=CHUNK_TOKENS,
        weights_hash=weights_hash(identity.weights, folder),
        variant=identity.variant.text,
        max_context=max_context,
        vocab_size=model.descriptor.vocab,
    )
