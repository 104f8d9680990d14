"""Check and adapt vLLM's config for speculative decoding, before the model is loaded."""

from __future__ import annotations

from typing import Any

from segue_worker.engines.vllm.host.arguments import check_speculation
from segue_worker.engines.vllm.host.internals.versions import reuse_whole_pages_with_drafter, uses_v1_runner
from segue_worker.engines.vllm.host.protocol import HostStartError


def configure_speculation(config: Any) -> None:
    """Adapt a `VllmConfig` before the engine starts. Raise `HostStartError` if Segue cannot speculate that way."""
    speculation = config.speculative_config
    if speculation is None:
        return
    check_speculation(vars(speculation))
    # The V1 runner keeps drafts only for the previous batch, but a request skips steps while it waits for its grammar.
    if uses_v1_runner(config) and config.scheduler_config.async_scheduling:
        raise HostStartError("to speculate on vLLM's V1 model runner, add --no-async-scheduling to --vllm-args")
    reuse_whole_pages_with_drafter(config)
