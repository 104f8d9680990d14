"""Build vLLM's config from the worker's `Start` message, and load the model.

Each function raises `HostStartError`, with a message for the operator, if the arguments or the model rule out a start.
`directory` is always the host's private folder for sockets and temporary files.
"""

from __future__ import annotations

import traceback
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from segue_worker.engines.images.tokens import TextOnlyError
from segue_worker.engines.vllm.host.arguments import REQUIRED, check_arguments
from segue_worker.engines.vllm.host.connector import transfer_config
from segue_worker.engines.vllm.host.internals.cache import check_windows, model_properties
from segue_worker.engines.vllm.host.internals.config import create_config, disconnect_hub, parse_arguments
from segue_worker.engines.vllm.host.internals.core import start_engine
from segue_worker.engines.vllm.host.internals.images import ImageProcessor, load_processor
from segue_worker.engines.vllm.host.model import check_model
from segue_worker.engines.vllm.host.protocol import Channel, Checked, HostStartError, Start
from segue_worker.engines.vllm.host.sampling import ENGINE_ARGUMENTS


class EngineSetup(NamedTuple):
    """The `VllmConfig` to start with, and either the model's processor for images or the reason why it has none.

    `text_only_reason` is empty if there is a `processor`.
    """

    config: Any
    processor: ImageProcessor | None = None
    text_only_reason: str = ""


def check_start(worker: Channel, start: Start, directory: Path) -> None:
    """Answer the worker's `Check`, for a model whose folder has no weights yet."""
    # vLLM caches the headers of a folder's weights by the folder's path. Under the real path, it would still believe
    # after the download that there are none. So the check uses a link to the folder.
    alias = directory / "model-without-weights"
    alias.symlink_to(Path(start.model).absolute())
    config = configure(replace(start, model=str(alias)), directory)
    worker.send(Checked(config.device_config.device_type))


def configure(start: Start, directory: Path, overrides: Mapping[str, Any] | None = None) -> Any:
    """Return the `VllmConfig` for the operator's arguments and those that Segue requires.

    `REQUIRED` sets `language_model_only` and `skip_tokenizer_init`, which makes the config text-only. To take images,
    `load_processor` calls this function again, with `overrides` that unset both.
    """
    # `spellings` has each flag as the operator has written it, so that an error can quote it.
    given, spellings = parse_arguments(start.arguments)
    # The flag is removed from `given`, so that the first attempt below runs none of the model's code.
    may_run_code = given.pop("trust_remote_code", False) and start.may_run_code
    required = {**REQUIRED, **ENGINE_ARGUMENTS, "model": start.model, "kv_transfer_config": transfer_config(directory)}
    check_arguments(given, required, spellings)
    required |= deepcopy(overrides or {})

    try:
        # Try vLLM's own classes first even with --trust-remote-code, so that the flag does not change a fingerprint.
        config = create_config(deepcopy(given) | required)
    except Exception as error:
        if "trust_remote_code" not in str(error):
            raise
        if not may_run_code:
            raise HostStartError(
                "vLLM needs the model's own Python code, and Segue runs no code that it downloads: put the model and "
                "any draft model in local folders with all their code, and add --trust-remote-code to --vllm-args"
            ) from None
        config = _configure_with_local_code(given | required, directory)

    # Given a draft model for speculative decoding, vLLM would serve the target model that the draft's config names.
    # The fingerprint would then cover the wrong weights.
    target = config.model_config.model
    if target != start.model:
        raise HostStartError(f"this is a draft model: serve {target}, and name it in --speculative-config")
    check_windows(config)
    check_model(model_properties(config))
    return config


def _configure_with_local_code(arguments: dict[str, Any], directory: Path) -> Any:
    """Return the config with the model's own code enabled, after cutting this process off from the Hub for good."""
    disconnect_hub(directory / "empty-hub-cache")
    try:
        return create_config(arguments | {"trust_remote_code": True})
    except Exception as failure:
        problem = "vLLM needs the model's own Python code, so it may read only local folders"
        raise HostStartError(f"{problem}, and has failed: {failure}") from None


def configure_images(start: Start, directory: Path) -> EngineSetup:
    """Configure vLLM to take images if the model and the arguments allow that, and otherwise as text-only."""
    text_only = configure(start, directory)
    if parse_arguments(start.arguments).values.get("language_model_only"):
        return EngineSetup(text_only, text_only_reason="its worker has --language-model-only")
    try:
        processor = load_processor(text_only, partial(configure, start, directory))
    except TextOnlyError as reason:
        return EngineSetup(text_only, text_only_reason=str(reason))
    return EngineSetup(processor.config, processor)


def load_engine(setup: EngineSetup, start: Start) -> Any:
    """Load the model, and return vLLM's `EngineCore`. An error that images may have caused says how to disable them."""
    try:
        return start_engine(setup.config, start.page_locked_bytes)
    except Exception as error:
        if not setup.processor or isinstance(error, HostStartError):
            raise
        traceback.print_exc()
        remedy = "if the vision encoder is the cause, as when memory is short, add --language-model-only to --vllm-args"
        raise HostStartError(f"{type(error).__name__}: {error} ({remedy})") from None
