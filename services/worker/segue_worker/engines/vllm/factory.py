"""Start vLLM from the worker's settings, and build the engine around it.

If the weights have yet to be downloaded, the host first checks the configuration, so that a wrong flag fails early.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from segue.continuation.fingerprint import with_cache_version
from segue.image_rules import TextOnly
from segue.models.errors import ModelError
from segue.nvidia import has_nvidia_driver
from segue.protocol.catalog_facts import Model
from segue.s3.async_client import AsyncS3Client
from segue.s3.settings import to_s3_config
from segue.service import machine
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue.service.startup import startup_phase
from segue_worker.engines.base import EngineInfo, catalog_groups
from segue_worker.engines.gpu_warnings import warn_of_unused_gpu
from segue_worker.engines.images.fetcher import ImageFetcher
from segue_worker.engines.vllm.engine import VllmEngine
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.identity import identify
from segue_worker.engines.vllm.ledger import BlockLedger
from segue_worker.engines.vllm.process import HostProcess
from segue_worker.models.content import unused_weights, weights_hash
from segue_worker.models.source import ModelFolder
from segue_worker.models.startup import fetch_metadata, fetch_weights, hash_weights
from segue_worker.settings import WorkerSettings, default_host_memory_bytes

log = get_logger(__name__)

# The worker settings that become flags of vLLM.
_VLLM_FLAGS = {
    "dtype": "--dtype",
    "max_context": "--max-model-len",
    "lanes": "--max-num-seqs",
    "max_num_batched_tokens": "--max-num-batched-tokens",
    "kv_cache_bytes": "--kv-cache-memory-bytes",
    "gpu_memory_utilization": "--gpu-memory-utilization",
    "page_size": "--block-size",
}


async def load_vllm_engine(settings: WorkerSettings) -> VllmEngine:
    """Download the configured model if necessary, start vLLM on it, and build an engine that is not yet started.

    Raises:
        StartError: If the model cannot be found, or vLLM cannot run it.
    """
    try:
        info, process = await _start_host(settings)
    except ModelError as error:
        raise StartError(error.problem, remedy=error.remedy) from error
    log.info(
        "model loaded",
        model=settings.model_name,
        device=process.ready.model.variant.device,
        context=info.model.max_context,
        blocks=process.ready.total_blocks,
        block_size=info.page_size,
        chunk_tokens=info.model.chunk_tokens,
    )
    images = None if isinstance(info.images, TextOnly) else ImageFetcher(AsyncS3Client(to_s3_config(settings)))
    return VllmEngine(info, process, images)


def vllm_arguments(settings: WorkerSettings) -> tuple[str, ...]:
    """Return vLLM's arguments. Settings that were not given are left out, because its defaults suit a GPU better."""
    given = settings.model_dump(include=set(_VLLM_FLAGS), exclude_unset=True)
    flags: list[str] = []
    for name, value in given.items():
        if value:  # A setting that is zero or None leaves the choice to vLLM too.
            flags += (_VLLM_FLAGS[name], str(value))
    return (*flags, *shlex.split(settings.vllm_args))


def host_environment(settings: WorkerSettings, inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the host's environment variables, without the worker's secrets and packages.

    Raises:
        StartError: If the `device` setting is invalid.
    """
    environment = {name: value for name, value in inherited.items() if not name.startswith(("SEGUE_", "AWS_"))}
    # vLLM starts helpers with `python -m`, which would otherwise import from the current folder.
    environment["PYTHONSAFEPATH"] = "1"

    allocator = environment.get("PYTORCH_CUDA_ALLOC_CONF", "")
    if "expandable_segments:True" in allocator:
        log.warning("ignoring expandable_segments in PYTORCH_CUDA_ALLOC_CONF; vLLM refuses it with a KV connector")
        environment["PYTORCH_CUDA_ALLOC_CONF"] = allocator.replace("segments:True", "segments:False")

    paths = environment.get("PYTHONPATH")
    if paths:
        kept = (path for path in paths.split(os.pathsep) if Path(path).name != "site-packages")
        environment["PYTHONPATH"] = os.pathsep.join(kept)
    if os.sep in settings.vllm_python:
        # vLLM compiles kernels with programs from its environment, such as ninja.
        programs = Path(settings.vllm_python).expanduser().absolute().parent
        environment["PATH"] = f"{programs}{os.pathsep}{inherited.get('PATH', os.defpath)}"

    if settings.threads:
        environment["OMP_NUM_THREADS"] = str(settings.threads)
    elif settings.device in ("auto", "cpu"):
        cores = machine.usable_cores()
        # Without a CPU limit, PyTorch's default is better, because it counts only physical cores.
        if cores < (os.cpu_count() or 1):
            environment.setdefault("OMP_NUM_THREADS", str(cores))
    if settings.device not in ("auto", "cpu", "cuda"):
        environment["CUDA_VISIBLE_DEVICES"] = _visible_device_id(settings.device, inherited.get("CUDA_VISIBLE_DEVICES"))
    return environment


def _visible_device_id(device: str, visible: str | None) -> str:
    """Translate cuda:N, which counts only the visible GPUs, into an entry of CUDA_VISIBLE_DEVICES."""
    kind, _, index = device.partition(":")
    if kind != "cuda" or not index.isdecimal():
        raise StartError(f"unknown device {device!r}", remedy="use auto, cpu, cuda or cuda:N")
    if visible is None:
        return index
    gpus = visible.split(",")
    if int(index) >= len(gpus):
        raise StartError(f"there is no {device} with CUDA_VISIBLE_DEVICES={visible}", remedy="use a lower index")
    return gpus[int(index)]


async def check_before_download(settings: WorkerSettings, model: ModelFolder) -> None:
    """Start a temporary host that only checks the configuration, which needs no weights.

    This is for a caller that downloads the weights itself. `load_vllm_engine` makes the same check on its own host.

    Raises:
        StartError: If vLLM cannot run the model with these settings.
    """
    process = _spawn_host(settings)
    try:
        await _check_config(settings, model.path, process)
    finally:
        await process.stop()


def _spawn_host(settings: WorkerSettings) -> HostProcess:
    python = os.path.expanduser(settings.vllm_python) or sys.executable  # noqa: PTH111 - keeps a "./" prefix
    process = HostProcess(python, host_environment(settings, os.environ))
    log.info("starting vLLM", python=python, pid=process.pid)
    return process


async def _start_host(settings: WorkerSettings) -> tuple[EngineInfo, HostProcess]:
    process = _spawn_host(settings)
    try:
        model = await fetch_metadata(settings)
        if model.needs_download:
            await _check_config(settings, model.path, process)
        folder = await fetch_weights(model)
        start = replace(_start_message(settings, folder), hidden_files=unused_weights(folder))
        if start.hidden_files:
            log.info("vLLM gets only the model's own shards", hidden_files=",".join(start.hidden_files))
        # The default size of the RAM tier depends on the memory that the loaded model leaves.
        known_ram_bytes = int(settings.ram_bytes or 0)
        with startup_phase("start vLLM"):
            weights, _ = await asyncio.gather(hash_weights(folder), process.start(start, known_ram_bytes))
        info = await asyncio.to_thread(_describe, settings, folder, process.ready, weights)
        return info, process
    except BaseException:
        await process.stop()
        raise


async def _check_config(settings: WorkerSettings, folder: Path, process: HostProcess) -> None:
    with startup_phase("check vLLM's config"):
        checked = await process.check(_start_message(settings, folder))
        _check_device(settings, checked.device)


def _start_message(settings: WorkerSettings, folder: Path) -> protocol.Start:
    # A model's own Python code may run only if the operator has put it in a local folder. A folder inside the cache
    # does not count: `segue up` downloads a model there, and then passes that path as the `model` setting.
    given = Path(settings.model).expanduser().absolute()
    is_download = given.is_relative_to(settings.cache_dir.expanduser().absolute())
    return protocol.Start(
        model=str(folder),
        arguments=vllm_arguments(settings),
        tokenizer=str(settings.tokenizer or ""),
        page_locked_bytes=int(settings.ram_bytes or default_host_memory_bytes()),  # The whole RAM tier.
        may_run_code=given.is_dir() and not is_download,
    )


def _check_device(settings: WorkerSettings, device: str) -> None:
    if settings.device.partition(":")[0] not in ("auto", device):
        raise StartError(
            f"the device is {settings.device}, but this build of vLLM runs on {device}",
            remedy="use --device auto, or set --vllm-python to a build for that device",
        )


def _describe(settings: WorkerSettings, folder: Path, ready: protocol.Ready, weights: str = "") -> EngineInfo:
    """Check the host's `Ready` message against the settings, and return the engine's properties.

    `weights` is the hash of the model's tensors. If it is empty, the hash is computed here.
    """
    device = ready.model.variant.device
    _check_device(settings, device)
    if settings.device == "auto" and device == "cpu" and has_nvidia_driver():
        warn_of_unused_gpu("this build of vLLM runs on the CPU", "set --vllm-python to a build for CUDA")
    page_tokens = ready.model.layout.groups[0].page_tokens
    if page_tokens != ready.block_size:
        raise StartError(
            f"vLLM schedules blocks of {ready.block_size} tokens, but its cache groups make pages of {page_tokens}",
            remedy=f"set --page-size to {page_tokens}, or put --engine remote in front of `vllm serve`",
        )

    identity = identify(folder, ready.model, weights)
    layout = ready.model.layout
    model = Model(
        fingerprint=with_cache_version(identity.fingerprint, settings.cache_version),
        groups=catalog_groups(layout),
        chunk_tokens=layout.chunking.chunk_tokens,
        weights_hash=weights_hash(identity.weights, folder, ready.overrides),
        variant=identity.variant.text,
        # A sequence must fit vLLM's context limit, and also its KV cache.
        max_context=min(ready.max_model_len, BlockLedger.for_host(ready).max_sequence_tokens()),
        vocab_size=ready.vocab_size,
    )
    return EngineInfo(
        model=model,
        served_model_name=settings.model_name,
        layout=layout,
        page_size=ready.block_size,
        lanes=ready.max_num_seqs,
        max_num_batched_tokens=ready.max_num_batched_tokens,
        folder=folder,
        images=ready.images,
    )
