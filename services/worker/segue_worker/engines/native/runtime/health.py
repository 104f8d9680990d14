"""Distinguish a broken device from a bad request after a job has failed.

Counting failures would not work: a client that repeats one bad request would stop every idle worker. So the check runs
a fixed prompt on scratch pages, which involves nothing that a request controls.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterable

from segue_worker.engines.native.attention.backend import StepState
from segue_worker.engines.native.attention.kv_cache import KVCache
from segue_worker.engines.native.attention.step import PageTables, TokenSpan, build_step
from segue_worker.engines.native.model.load import LoadedModel
from segue_worker.engines.native.runtime.errors import DeviceFailedError, NotFiniteError

_PROBE_TOKENS = 16


def check_device(model: LoadedModel, job_errors: Iterable[BaseException]) -> None:
    """Run one short forward pass. Call this on the device loop's thread.

    Args:
        model: The model whose device is checked.
        job_errors: The errors that prompted the check. Their tracebacks keep the failed batch's tensors alive, so they
            are cleared first; otherwise one out-of-memory error could fail the check too.

    Raises:
        DeviceFailedError: If the forward pass raises or produces NaN.
    """
    for job_error in job_errors:
        traceback.clear_frames(job_error.__traceback__)
    layout = model.identity.layout
    try:
        # The prompt fills exactly one page. A new page table already maps to page 0.
        one_page_each = {group.name: 1 for group in layout.groups}
        scratch = KVCache(layout, one_page_each, page_size=_PROBE_TOKENS, device=model.device)
        tables = PageTables(
            layout,
            model.descriptor.windows,
            lanes=1,
            max_context=_PROBE_TOKENS,
            page_size=_PROBE_TOKENS,
            device=model.device,
        )
        prompt = TokenSpan(lane=0, start=0, tokens=[0] * _PROBE_TOKENS, needs_logits=True)
        step = build_step(tables, decodes=[], prefills=[prompt], dtype=model.dtype)
        hidden = model.hidden(StepState(step, scratch))
        if model.logits(hidden.index_select(0, step.logits_indices)).isnan().any():
            raise NotFiniteError("the logits contain NaN")
    except Exception as error:
        fallback = ", or use --device cpu" if model.device.type == "cuda" else ""
        raise DeviceFailedError(
            f"device {model.device} cannot run a {_PROBE_TOKENS}-token test prompt ({error}); "
            f"restart the worker, and check the device and its driver if this recurs{fallback}"
        ) from error
