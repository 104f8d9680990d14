"""Paged attention as a custom attention implementation for transformers.

The model calls `paged_attention` in every layer, after the projections and RoPE, and passes along the extra keyword
argument `segue_step`. transformers builds neither a mask nor a cache for a custom implementation.

There is no custom kernel. The function gathers each sequence's pages into a dense tensor, and calls PyTorch's scaled
dot-product attention.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

from segue_worker.engines.native.attention.kv_cache import KVCache
from segue_worker.engines.native.attention.step import Step

ATTENTION = "segue_paged"
RECIPE = "paged-sdpa"
"""This implementation's name in model fingerprints. If its results change, raise `_REVISION` in `model/load.py`."""


@dataclass(frozen=True, slots=True)
class StepState:
    """The argument that every layer of a forward pass receives.

    Attributes:
        step: The slots, pages and masks of the step's tokens.
        on_layer: Called in each layer, so that the worker's watchdog can tell a slow step from a hung device.
    """

    step: Step
    kv: KVCache
    on_layer: Callable[[], None] | None = None


def paged_attention(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *,
    scaling: float,
    segue_step: StepState,
    **options: object,
) -> tuple[Tensor, None]:
    """Write a step's keys and values to the KV cache, then attend over each sequence's gathered pages.

    Args:
        module: The attention layer.
        query: `[1, heads, T, head_dim]`, where T counts the tokens of all sequences in the step.
        key: `[1, kv_heads, T, head_dim]`.
        value: The same shape as `key`.
        attention_mask: Unused, because the step has its own masks.
        scaling: The factor applied to the attention scores.
        segue_step: The batch layout and the KV cache.
        options: The model's other arguments. Its sliding window is already part of the step's masks.

    Returns:
        The output of shape `[1, T, heads, head_dim]`, and None in place of the attention weights.

    Raises:
        NotImplementedError: If the model asks for soft-capped scores (`softcap`) or attention sinks (`s_aux`).
    """
    for name in ("softcap", "s_aux"):
        if options.get(name) is not None:
            raise NotImplementedError(f"paged attention does not implement {name}; use a model without it")
    layer: int = module.layer_idx  # type: ignore[assignment]
    step = segue_step.step
    kv = segue_step.kv
    if segue_step.on_layer is not None:
        segue_step.on_layer()
    group = step.groups[step.group_of_layer[layer]]

    # Write first, because the step's tokens also attend to themselves through the cache.
    keys = kv.keys[layer]  # [pages, page_size, kv_heads, head_dim]
    values = kv.values[layer]
    kv_heads, dim = keys.shape[2:]
    keys.view(-1, kv_heads, dim).index_copy_(0, group.slots, key[0].transpose(0, 1))
    values.view(-1, kv_heads, dim).index_copy_(0, group.slots, value[0].transpose(0, 1))

    token_queries = query[0].transpose(0, 1)  # [T, heads, head_dim]
    heads = token_queries.shape[1]
    # The step's decodes precede its prefills, so the outputs below are appended in the order of the step's tokens.
    outputs: list[Tensor] = []  # Each is [tokens, heads, head_dim].
    for batch in group.decodes:
        count = batch.end - batch.start  # The number of sequences, each with one token.
        # Treating the query heads of one KV head as a sequence of queries avoids repeating the keys and values.
        # Those are gathered as [count, kv_heads, context, head_dim], where all contexts are padded to the longest.
        queries = token_queries[batch.start : batch.end].reshape(count, kv_heads, heads // kv_heads, dim)
        attended = scaled_dot_product_attention(
            queries,
            keys.index_select(0, batch.pages).view(count, -1, kv_heads, dim).transpose(1, 2),
            values.index_select(0, batch.pages).view(count, -1, kv_heads, dim).transpose(1, 2),
            attn_mask=batch.bias,
            scale=scaling,
        )  # [count, kv_heads, heads // kv_heads, head_dim]
        outputs.append(attended.reshape(count, heads, dim))

    for prefill in group.prefills:
        # The KV heads take the place of the batch dimension. The queries have the shape of the result, and the keys and
        # values are [kv_heads, heads // kv_heads, context, head_dim].
        attended = scaled_dot_product_attention(
            torch.unflatten(query[0, :, prefill.start : prefill.end], 0, (kv_heads, -1)),
            _broadcast_kv_heads(keys.index_select(0, prefill.pages), heads),
            _broadcast_kv_heads(values.index_select(0, prefill.pages), heads),
            attn_mask=prefill.bias,
            scale=scaling,
        )  # [kv_heads, heads // kv_heads, tokens, head_dim]
        outputs.append(attended.flatten(0, 1).transpose(0, 1))

    out = outputs[0] if len(outputs) == 1 else torch.cat(outputs)
    return out.unsqueeze(0), None


def _broadcast_kv_heads(pages: Tensor, heads: int) -> Tensor:
    """View `[pages, page_size, kv_heads, head_dim]` as `[kv_heads, heads // kv_heads, tokens, head_dim]`."""
    _, _, kv_heads, dim = pages.shape
    return pages.view(-1, kv_heads, 1, dim).permute(1, 2, 0, 3).expand(-1, heads // kv_heads, -1, -1)


def register() -> None:
    """Register `paged_attention` with transformers under the name `ATTENTION`, and turn off cuDNN's attention."""
    from transformers import AttentionInterface

    AttentionInterface.register(ATTENTION, paged_attention)
    # Recent GPUs prefer cuDNN's attention, which takes hundreds of milliseconds to plan each new shape. The shapes here
    # change with every page, batch size and prompt length.
    torch.backends.cuda.enable_cudnn_sdp(False)
