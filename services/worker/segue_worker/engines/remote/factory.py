"""Connect to the vLLM server that the worker's settings name, and build the engine around it."""

from __future__ import annotations

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tokenizers import Tokenizer

from segue.continuation.fingerprint import NumericVariant, fingerprint
from segue.continuation.hashing import derive
from segue.continuation.layout import Layout, OpaqueGroup
from segue.models.bundle import TOKENIZER
from segue.models.errors import ModelError, ModelFilesError
from segue.protocol.catalog_facts import REMOTE_DEVICE, Model
from segue.protocol.messages import SamplingFeature
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue_worker.engines.base import EngineInfo, catalog_groups
from segue_worker.engines.grammar import load_grammar_tokenizer
from segue_worker.engines.remote.answer import Server
from segue_worker.engines.remote.client import Client
from segue_worker.engines.remote.engine import RemoteEngine
from segue_worker.engines.remote.probes import GRAMMAR_FLAG, Capabilities, Prober, ServedModel, find_model
from segue_worker.models.startup import fetch_metadata, fetch_weights
from segue_worker.settings import WorkerSettings

log = get_logger(__name__)

_GRAMMAR_THREADS = 2
_PAGE_TOKENS = 256
LAYOUT = Layout((OpaqueGroup(None, _PAGE_TOKENS, page_bytes=1),))
"""The server's layout is unknown, and nothing is stored. This one only sets the length of the chunks for routing."""

# The API does not reveal the server's limits. These are vLLM's on a large GPU.
_DEFAULT_LANES = 256
_DEFAULT_STEP_TOKENS = 8_192


async def load_remote_engine(settings: WorkerSettings) -> RemoteEngine:
    """Wait for the server, fetch the model's tokenizer and configuration, and build an engine that is not yet started.

    Raises:
        StartError: If the server or the model's files cannot be used.
    """
    client = Client(settings)
    served = await find_model(client, settings)
    if "model" not in settings.model_fields_set:
        name = settings.served_model_name or served.name
        settings = settings.model_copy(update={"model": served.root, "served_model_name": name})
    try:
        folder = await fetch_weights(await fetch_metadata(settings))  # This engine's model has no shards.
        tokenizer, vocab = await asyncio.to_thread(_read_model, settings, folder)
    except ModelError as error:
        raise StartError(error.problem, remedy=error.remedy) from error
    found = await Prober(client, served.name, tokenizer, vocab, settings.effective_engine_timeout_s).probe()
    info = await asyncio.to_thread(_describe, settings, served, found, folder, vocab)
    log.info(
        "connected to the vLLM server",
        url=client.url,
        version=found.version,
        model=served.name,
        ranks=found.ranks,
        context=info.model.max_context,
        non_preemptible_features=",".join(info.non_preemptible_features),
    )
    if not found.follows_grammars:
        log.warning(f"structured output and forced tool calls are refused; start vLLM with {GRAMMAR_FLAG}")
    if not found.reports_cached_tokens:
        log.warning("responses will report 0 cached tokens; start vLLM with --enable-prompt-tokens-details")
    grammar_tokenizer = await asyncio.to_thread(load_grammar_tokenizer, folder, (), settings.tokenizer)
    grammar_threads = ThreadPoolExecutor(_GRAMMAR_THREADS, thread_name_prefix="grammar")
    server = Server(client, served.name, vocab, found, grammar_tokenizer, grammar_threads)
    return RemoteEngine(info, server, settings.effective_engine_timeout_s)


def _read_model(settings: WorkerSettings, folder: Path) -> tuple[Tokenizer, int]:
    """Return the model's tokenizer and the size of its vocabulary."""
    try:
        tokenizer = Tokenizer.from_file(str(settings.tokenizer or folder / TOKENIZER))
        config = json.loads((folder / "config.json").read_bytes())
        vocab = (config.get("text_config") or {}).get("vocab_size") or config.get("vocab_size")
        return tokenizer, int(vocab or tokenizer.get_vocab_size())
    except Exception as error:  # The tokenizers library raises bare Exception.
        raise ModelFilesError(
            f"the tokenizer or config.json in {folder} is unusable ({error})", "Give the files of the server's model"
        ) from error


def _describe(
    settings: WorkerSettings, served: ServedModel, found: Capabilities, folder: Path, vocab: int
) -> EngineInfo:
    """Describe the model. The weights are out of reach, so its name in the API stands for them in the fingerprint."""
    weights = derive("weights", "remote", settings.model_name, (folder / "config.json").read_bytes()).hex()
    version = re.sub(r"[^a-z0-9]", "_", found.version.lower()) or "unknown"
    variant = NumericVariant(REMOTE_DEVICE, "unknown", "unknown", f"vllm-{version}", "unknown", 1)
    model = Model(
        fingerprint(weights, {"vocab_size": vocab}, LAYOUT, variant),
        catalog_groups(LAYOUT),
        LAYOUT.chunking.chunk_tokens,
        weights,
        variant.text,
        min(settings.max_context or served.max_context, served.max_context),
        vocab,
    )
    given = settings.model_fields_set
    lanes_per_rank = settings.lanes if "lanes" in given else _DEFAULT_LANES
    non_preemptible_features = [SamplingFeature.GRAMMAR, SamplingFeature.PENALTIES]
    if not found.draws_by_position:
        non_preemptible_features.append(SamplingFeature.SEED)
    return EngineInfo(
        model,
        settings.model_name,
        LAYOUT,
        _PAGE_TOKENS,
        lanes_per_rank * found.ranks,
        settings.max_num_batched_tokens if "max_num_batched_tokens" in given else _DEFAULT_STEP_TOKENS,
        folder,
        tuple(non_preemptible_features),
    )
