"""Parse vLLM's engine arguments, and set up the process as `vllm serve` does."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from huggingface_hub import constants as hub
from pydantic import ValidationError
from vllm import envs
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.logger import configure_logging_if_needed
from vllm.platforms import current_platform
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.transformers_utils.config import maybe_register_config_serialize_by_value
from vllm.usage.usage_lib import UsageContext
from vllm.utils import numa_utils
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.request import Request

from segue_worker.engines.vllm.host.arguments import REFUSED_NAMES
from segue_worker.engines.vllm.host.internals import versions
from segue_worker.engines.vllm.host.internals.names import patch, require
from segue_worker.engines.vllm.host.internals.speculation import configure_speculation
from segue_worker.engines.vllm.host.numa import adopt_binding_of_spawned_process
from segue_worker.engines.vllm.host.protocol import HostStartError


class ParsedArguments(NamedTuple):
    """The values that differ from the defaults, and the operator's spelling of each flag, by `EngineArgs` field."""

    values: dict[str, Any]
    spellings: dict[str, str]


def parse_arguments(arguments: Sequence[str]) -> ParsedArguments:
    """Parse engine arguments as `vllm serve` does, or raise `HostStartError`."""
    # vLLM accepts a flag as --a-b, --a_b, --a-b=value or --a-b.key=value. Errors quote the operator's own spelling.
    as_written = (re.split("[=.]", word)[0] for word in arguments if word.startswith("-"))
    flags = {flag.replace("_", "-"): flag for flag in as_written}

    def refuse(message: str) -> NoReturn:
        if message.startswith("unrecognized arguments"):
            # Quote only the flags, because a value may be a secret, as that of --api-key is.
            unknown = (word.partition("=")[0] for word in message.split() if word.startswith("--"))
            names = ", ".join(flags.get(flag, flag) for flag in unknown)
            message = f"vLLM's engine has no {names or 'such argument'}"
            message += " (check the spelling, and write the flags of vLLM's HTTP server in full)"
        raise HostStartError(f"--vllm-args: {message}")

    parser = AsyncEngineArgs.add_cli_args(FlexibleArgumentParser(add_help=False))
    parser.error = refuse
    defaults = vars(parser.parse_args([]))
    parsed = vars(parser.parse_args(list(arguments)))

    values = {name: value for name, value in parsed.items() if name not in defaults or value != defaults[name]}
    options = parser._option_string_actions
    spellings = {options[flag].dest: written for flag, written in flags.items() if flag in options}
    return ParsedArguments(values, spellings)


def create_config(arguments: Mapping[str, Any]) -> Any:
    """Return the `VllmConfig` for these engine arguments, with the defaults of `vllm serve`."""
    if current_platform.is_cpu():
        # vLLM would choose bfloat16, which most CPUs only emulate, and fill most of the RAM with KV cache.
        arguments = {"dtype": "float32", "kv_cache_memory_bytes": 1 << 30, **arguments}
    engine_args = AsyncEngineArgs.from_cli_args(argparse.Namespace(**arguments))
    # vLLM ignores a name that it does not know, and a refusal would miss an argument that has been renamed.
    expected_names = {*arguments, *REFUSED_NAMES} - versions.ABSENT_ARGUMENTS
    require(engine_args, *expected_names)
    # With a KV connector, vLLM would expect embeddings of every modality, and reserve memory for those of a video.
    patch(VllmConfig, "_resolve_mm_embedding_inputs", lambda _: None)

    try:
        config = engine_args.create_engine_config(UsageContext.OPENAI_API_SERVER)
    except ValidationError as error:
        problems = []
        for found in error.errors():
            message = found["msg"].removeprefix("Value error, ")
            problems.append(": ".join([*map(str, found["loc"]), message]))
        raise HostStartError("; ".join(problems)) from None
    configure_speculation(config)
    return config


def disconnect_hub(empty_cache: Path) -> None:
    """Keep this process and the ranks from the Hugging Face Hub and from its local cache.

    Many flags and config fields can name a repository, whose code vLLM would run once it trusts remote code.
    """
    require(hub, "HF_HUB_OFFLINE", "HF_HUB_CACHE")
    hub.HF_HUB_OFFLINE = True
    hub.HF_HUB_CACHE = str(empty_cache)
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_CACHE=str(empty_cache), VLLM_USE_MODELSCOPE="false")


def check_assigned_names() -> None:
    """Raise `HostStartError` unless vLLM has the attributes that the host sets on requests and the connector."""
    request = Request("0", [0], SamplingParams(structured_outputs=StructuredOutputsParams(grammar="unused")), None)
    require(request, "_all_token_ids", "update_block_hashes")
    require(request, "next_decode_eligible_step", "prefill_stats", "spec_token_ids")
    require(request.structured_output_request, "grammar")
    require(KVConnectorBase_V1, "has_pending_block_frees")


def prepare_process(config: Any) -> None:
    """Set up this process as `vllm serve` sets up that of its engine core."""
    check_assigned_names()
    require(envs, "VLLM_COMPUTE_NANS_IN_LOGITS")
    os.environ["VLLM_COMPUTE_NANS_IN_LOGITS"] = "1"  # It costs one pass over the logits, and no wait for the GPU.
    configure_logging_if_needed(config.logging_config)
    maybe_register_config_serialize_by_value()  # The ranks cannot import a config class from remote code.
    if config.device_config.device_type != "cpu":
        # Only without this variable does vLLM drop to one thread after loading. More would spin and delay the steps.
        os.environ.pop("OMP_NUM_THREADS", None)
    with numa_utils.configure_subprocess(config, local_rank=0, process_kind="EngineCore"):
        if config.parallel_config.numa_bind:  # Without a flag, vLLM has just decided this from the machine.
            adopt_binding_of_spawned_process()
