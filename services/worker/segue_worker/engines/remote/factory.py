"""Connect to the server that the worker's settings name, and build the remote engine around it.

`load_remote_engine` takes four steps:

1. Find the model on the server.
2. Fetch the model's tokenizer and configuration, but not its weights.
3. Probe the server's `Capabilities` and its support for images with test requests.
4. Derive the fingerprints of the model and its LoRA adapters, and the engine's limits.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from tokenizers import Tokenizer

from segue.continuation.fingerprint import NumericVariant, fingerprint, with_cache_version
from segue.continuation.hashing import derive
from segue.continuation.layout import Layout, OpaqueGroup
from segue.image_rules import TextOnly
from segue.models.errors import ModelError, ModelFilesError
from segue.models.tokenizer_files import TOKENIZER
from segue.protocol.catalog_facts import MAX_MODELS_PER_WORKER, REMOTE_DEVICE, SERVED_NAME, Model
from segue.protocol.common import SamplingFeature
from segue.s3.async_client import AsyncS3Client
from segue.s3.settings import to_s3_config
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue_worker.engines.base import EngineInfo, catalog_groups
from segue_worker.engines.grammar import load_grammar_tokenizer
from segue_worker.engines.images.fetcher import ImageFetcher
from segue_worker.engines.images.tokens import TextOnlyError, find_family
from segue_worker.engines.remote.answer import GRAMMAR_THREADS, Server
from segue_worker.engines.remote.client import Client
from segue_worker.engines.remote.completions import ServerError
from segue_worker.engines.remote.engine import RemoteEngine
from segue_worker.engines.remote.images.probe import ImageProber, ImageSupport, read_image_tokens
from segue_worker.engines.remote.images.sender import ImageSender
from segue_worker.engines.remote.probes import Capabilities, Prober, ServedModel, find_model
from segue_worker.models.startup import fetch_metadata, fetch_weights
from segue_worker.settings import WorkerSettings

log = get_logger(__name__)

_MAX_ADAPTERS = MAX_MODELS_PER_WORKER - 1
_PAGE_TOKENS = 256
LAYOUT = Layout((OpaqueGroup(window=None, page_tokens=_PAGE_TOKENS, page_bytes=1),))
"""A placeholder, because the server's KV layout is unknown and nothing is stored. It sets routing's chunk length."""

# The API does not reveal the server's limits. These are vLLM's on a large GPU.
_DEFAULT_LANES = 256
_DEFAULT_STEP_TOKENS = 8_192


class _ModelFiles(NamedTuple):
    """What the worker reads from the model's folder."""

    tokenizer: Tokenizer
    config_json: bytes
    config: Mapping[str, Any]
    vocab: int


async def load_remote_engine(settings: WorkerSettings) -> RemoteEngine:
    """Wait for the server, fetch the model's tokenizer and configuration, and build an engine that is not yet started.

    Raises:
        StartError: If the server or the model's files cannot be used.
    """
    # Without the setting `model`, the worker takes the files from the hub id or path that the server has loaded.
    client = Client(settings)
    served = await find_model(client, settings)
    kind = client.kind
    if "model" not in settings.model_fields_set:
        name = settings.served_model_name or served.name
        settings = settings.model_copy(update={"model": served.root, "served_model_name": name})

    try:
        folder = await fetch_weights(await fetch_metadata(settings))  # For this engine, no weight files are listed.
        files = await asyncio.to_thread(_read_model, settings, folder)
    except ModelError as error:
        raise StartError(error.problem, remedy=error.remedy) from error

    prober = Prober(client, served.name, files.tokenizer, files.vocab, settings.effective_engine_timeout_s)
    capabilities = await prober.probe()
    offloads = await _probe_offloading(client)
    images = await _probe_images(settings, client, served, folder, files)

    # Both dictionaries are keyed by the name that Segue's clients use.
    served_models = {settings.model_name: served}
    for adapter in _choose_adapters(served, settings.model_name):
        served_models[adapter.name] = adapter
    variant = _variant(kind.name, capabilities.version)
    catalog_models = {name: _describe_model(settings, model, files, variant) for name, model in served_models.items()}
    info = _describe_engine(settings, catalog_models, capabilities, folder, images)
    log.info(
        f"connected to the {kind.name} server",
        url=client.url,
        version=capabilities.version,
        model=served.name,
        adapters=",".join(info.adapters),
        ranks=capabilities.ranks,
        offloads=offloads,
        context=info.model.max_context,
        non_preemptible_features=",".join(info.non_preemptible_features),
    )
    if not capabilities.follows_grammars:
        log.warning(f"structured output and forced tool calls are refused; start {kind.name} with {kind.grammar_flag}")
    if not capabilities.reports_cached_tokens:
        log.warning(f"responses will report 0 cached tokens; start {kind.name} with {kind.cached_tokens_flag}")

    grammar_tokenizer = await asyncio.to_thread(load_grammar_tokenizer, folder, eos=(), override=settings.tokenizer)
    grammar_threads = ThreadPoolExecutor(GRAMMAR_THREADS, thread_name_prefix="grammar")
    image_sender = None
    if isinstance(images, ImageSupport):
        image_sender = ImageSender(client, images, ImageFetcher(AsyncS3Client(to_s3_config(settings))))
    server = Server(
        client=client,
        models={catalog_models[name].fingerprint: model for name, model in served_models.items()},
        vocab=files.vocab,
        capabilities=capabilities,
        offloads=offloads,
        grammar_tokenizer=grammar_tokenizer,
        grammar_threads=grammar_threads,
        cache_version=settings.cache_version,
        images=image_sender,
    )
    return RemoteEngine(info, server, settings.effective_engine_timeout_s, may_share_cache=settings.share_engine_cache)


def _read_model(settings: WorkerSettings, folder: Path) -> _ModelFiles:
    try:
        tokenizer = Tokenizer.from_file(str(settings.tokenizer or folder / TOKENIZER))
        config_json = (folder / "config.json").read_bytes()
        config = json.loads(config_json)
        text_config = config.get("text_config") or {}  # A multimodal model nests its text part.
        vocab = text_config.get("vocab_size") or config.get("vocab_size")
        return _ModelFiles(tokenizer, config_json, config, vocab=int(vocab or tokenizer.get_vocab_size()))
    except Exception as error:  # The tokenizers library raises bare Exception.
        raise ModelFilesError(
            f"the tokenizer or config.json in {folder} is unusable ({error})", "Give the files of the server's model"
        ) from error


async def _probe_offloading(client: Client) -> bool:
    try:
        return await client.kind.offloads(client.get)
    except ServerError as error:
        raise StartError(f"{client.url}: {error}", remedy="see the server's log") from error


async def _probe_images(
    settings: WorkerSettings, client: Client, served: ServedModel, folder: Path, files: _ModelFiles
) -> ImageSupport | TextOnly:
    """Return what the server can do with images, or why the model is text-only."""
    has_vision_encoder = bool(files.config.get("vision_config"))
    try:
        family = find_family(str(files.config.get("model_type")), has_vision_encoder=has_vision_encoder)
        tokens = read_image_tokens(family, folder, files.tokenizer, settings.mm_processor_kwargs)
        return await ImageProber(client, served, tokens, files.vocab, settings.effective_engine_timeout_s).probe()
    except TextOnlyError as reason:
        if has_vision_encoder:
            log.warning(f"the model takes no images, because {reason}")
        return TextOnly(str(reason))


def _choose_adapters(base: ServedModel, served_name: str) -> list[ServedModel]:
    """Return the adapters that the worker can register beside the base model, and warn of the others."""
    chosen: list[ServedModel] = []
    for adapter in base.adapters:
        if adapter.name == served_name or not SERVED_NAME.fullmatch(adapter.name):
            reason = "it needs a name of its own, of up to 256 ASCII characters without spaces"
        elif len(chosen) == _MAX_ADAPTERS:
            reason = f"a worker serves at most {_MAX_ADAPTERS}; spread the adapters over more servers"
        else:
            chosen.append(adapter)
            continue
        log.warning("a LoRA adapter is not served", adapter=adapter.name, reason=reason)
    return chosen


def _variant(server_name: str, server_version: str) -> NumericVariant:
    """Describe the numerics, of which the server's API reveals only its name and version."""
    version = re.sub(r"[^a-z0-9]", "_", server_version.lower()) or "unknown"
    return NumericVariant(
        device=REMOTE_DEVICE,
        dtype="unknown",
        quant="unknown",
        attention=f"{server_name.lower()}-{version}",
        head_product="unknown",
        revision=1,
    )


def _describe_model(settings: WorkerSettings, model: ServedModel, files: _ModelFiles, variant: NumericVariant) -> Model:
    """Describe the base model or an adapter for the catalog.

    The worker cannot read the weights, so it hashes the served name and config.json instead, and for an adapter also
    its name and path.
    """
    adapter_weights = (model.name, model.adapter_path) if model.adapter_path else ()
    weights_hash = derive("weights", "remote", settings.model_name, files.config_json, *adapter_weights).hex()
    base_fingerprint = fingerprint(weights_hash, {"vocab_size": files.vocab}, LAYOUT, variant)
    return Model(
        fingerprint=with_cache_version(base_fingerprint, settings.cache_version),
        groups=catalog_groups(LAYOUT),
        chunk_tokens=LAYOUT.chunking.chunk_tokens,
        weights_hash=weights_hash,
        variant=variant.text,
        max_context=min(settings.max_context or model.max_context, model.max_context),
        vocab_size=files.vocab,
    )


def _describe_engine(
    settings: WorkerSettings,
    models: Mapping[str, Model],
    capabilities: Capabilities,
    folder: Path,
    images: ImageSupport | TextOnly,
) -> EngineInfo:
    """Derive the engine's limits. `models` has the base model and its adapters by their served names."""
    # The settings' own defaults suit the other engines, so only values that the operator has given count.
    given = settings.model_fields_set
    step_tokens = settings.max_num_batched_tokens if "max_num_batched_tokens" in given else _DEFAULT_STEP_TOKENS
    lanes_per_rank = settings.lanes if "lanes" in given else _DEFAULT_LANES

    # Grammars and penalties resume only slowly or approximately. A seed resumes exactly if a token's random numbers
    # depend only on its position.
    non_preemptible_features = [SamplingFeature.GRAMMAR, SamplingFeature.PENALTIES]
    if not capabilities.draws_by_position:
        non_preemptible_features.append(SamplingFeature.SEED)
    return EngineInfo(
        model=models[settings.model_name],
        served_model_name=settings.model_name,
        layout=LAYOUT,
        page_size=_PAGE_TOKENS,
        lanes=lanes_per_rank * capabilities.ranks,
        max_num_batched_tokens=step_tokens,
        folder=folder,
        non_preemptible_features=tuple(non_preemptible_features),
        images=images if isinstance(images, TextOnly) else images.tokens.rule,
        ranks=capabilities.ranks,
        allows_overtaking=False,
        adapters={name: model for name, model in models.items() if name != settings.model_name},
        may_write_to_disk=not settings.engine_memory_only,
    )
