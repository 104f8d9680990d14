"""PyTorch versions of the kernels that Triton's interpreter runs too slowly or not at all.

Each takes the arguments of the kernel that it replaces, and asserts that the options it lacks are off.
"""

import torch


def _locate(table, positions, block_size):
    """Return the index of these token positions in a cache of shape [blocks, tokens, ...]."""
    return table[positions // block_size], positions % block_size


def store(key, value, key_cache, value_cache, slots, cache_dtype, *scales):
    """Write [tokens, heads, size] into caches of [blocks, tokens, heads, size]. A negative slot is padding."""
    assert not cache_dtype.startswith(("fp", "int", "nvfp")), f"the shim cannot quantize to {cache_dtype}"
    rows = (slots >= 0).nonzero()[:, 0]
    where = slots[rows] // key_cache.shape[1], slots[rows] % key_cache.shape[1]
    key_cache[where] = key[rows].to(key_cache.dtype)
    value_cache[where] = value[rows].to(value_cache.dtype)


def attend(*, q, k, v, out, cu_seqlens_q, seqused_k, block_table, softmax_scale, window_size, softcap, sinks, **rest):
    """Attention over the cache. It reads no block that has left the window."""
    assert isinstance(rest["causal"], bool) and rest["alibi_slopes"] is None
    assert rest["chunk_lookback"] < 0 and rest["rswa_window"] is None
    starts = cu_seqlens_q.tolist()
    rows = zip(starts, starts[1:], seqused_k.tolist(), block_table, strict=False)
    for row, (start, end, length, table) in enumerate(rows):
        if start == end:
            continue
        window = window_size[0] if window_size[0] >= 0 else length
        queries = torch.arange(length - (end - start), length)
        positions = torch.arange(max(0, int(queries[0]) - window), length)
        where = _locate(table, positions, k.shape[1])
        keys, values = (cache[where].float().repeat_interleave(q.shape[1] // k.shape[2], 1) for cache in (k, v))
        scores = torch.einsum("qhd,khd->hqk", q[start:end].float(), keys) * softmax_scale
        if softcap:
            scores = softcap * torch.tanh(scores / softcap)
        distance = queries[:, None] - positions
        ahead = distance < (0 if rest["causal"] else -window)
        for first, last in () if rest["mm_prefix_range"] is None else rest["mm_prefix_range"][row].tolist():
            ahead &= ~((queries[:, None] >= first) & (positions <= last))  # An image's tokens see each other.
        scores.masked_fill_(ahead | (distance > window), -torch.inf)
        if sinks is not None:
            scores = torch.cat([scores, sinks.float()[:, None, None].expand(-1, end - start, 1)], -1)
        out[start:end] = torch.einsum("hqk,khd->qhd", scores.softmax(-1)[..., : len(positions)], values)


def attend_latent(out, queries, cache, scale, tables, lengths):
    """One decode step of MLA for each row."""
    for row, (table, length) in enumerate(zip(tables, lengths.tolist(), strict=False)):
        latents = cache[_locate(table, torch.arange(length), cache.shape[1])].float()
        out[row] = (queries[row].float() @ latents.T * scale).softmax(-1) @ latents[:, : out.shape[-1]]


def rms_norm(out, x, weight, epsilon):
    """A `weight` with two axes has a row for each layer, which is the first axis of `x`."""
    weight = weight[:, None, None] if weight.ndim == 2 else weight
    out.copy_(torch.nn.functional.rms_norm(x.float(), x.shape[-1:], eps=epsilon) * weight)


def rotate(positions, query, key, head_size, cos_sin_cache, is_neox):
    """Apply RoPE in place to [tokens, heads * size]."""
    assert key is None and is_neox and cos_sin_cache.shape[1] == head_size
    cos, sin = cos_sin_cache[positions][:, None].chunk(2, -1)
    first, second = query.view(len(query), -1, head_size).chunk(2, -1)
    query.copy_(torch.cat([first * cos - second * sin, second * cos + first * sin], -1).flatten(1))


def delta_rule_inputs(*, conv_output, a, b, A_log, dt_bias, head_k_dim, head_v_dim, beta_scale=1.0, **rest):
    """Return the queries, keys, values, log decays and write strengths of a gated delta network."""
    assert rest.get("apply_l2norm", True) and not rest.get("output_g_exp")
    qk, v = conv_output.float().tensor_split([conv_output.shape[1] - len(A_log) * head_v_dim], 1)
    qk = qk.reshape(len(qk), 2, -1, head_k_dim)
    q, k = (qk * (qk.square().sum(-1, keepdim=True) + 1e-6).rsqrt()).to(conv_output.dtype).unbind(1)
    g = -A_log.float().exp() * torch.nn.functional.softplus(a.float() + dt_bias)
    return q, k, v.reshape(len(v), -1, head_v_dim).to(conv_output.dtype), g, b.float().sigmoid() * beta_scale


def delta_rule(*, q, k, v, g, beta, initial_state, cu_seqlens, checkpoint_state=None, checkpoint_offsets=None, **rest):
    """The prefill of a gated delta network, one token at a time. A state is [heads, value size, key size]."""
    assert not rest["use_qk_l2norm_in_kernel"] and rest.get("core_attn_out") is None
    q, k = (x[0].float().repeat_interleave(v.shape[2] // x.shape[2], 1) for x in (q, k))
    out = torch.empty_like(v)
    states = initial_state.float().clone()
    starts = cu_seqlens.tolist()
    for row, state in enumerate(states):
        for t in range(starts[row], starts[row + 1]):
            if checkpoint_state is not None and 0 < t - starts[row] == checkpoint_offsets[row]:
                checkpoint_state[row] = state
            state *= g[0, t, :, None, None].exp()
            state += beta[0, t, :, None, None] * (v[0, t, :, :, None] - state @ k[t, :, :, None]) * k[t, :, None]
            out[0, t] = (state @ q[t, :, :, None])[..., 0] * k.shape[-1] ** -0.5
    return out, states


def delta_rule_step(*, mixed_qkv, a, b, A_log, dt_bias, initial_state, out, ssm_state_indices, **_):
    """One decode step for each row, which updates the cached states in place."""
    _, _, value_size, key_size = initial_state.shape
    inputs = delta_rule_inputs(
        conv_output=mixed_qkv, a=a, b=b, A_log=A_log, dt_bias=dt_bias, head_k_dim=key_size, head_v_dim=value_size
    )
    result, states = delta_rule(
        **{name: tensor[None] for name, tensor in zip(("q", "k", "v", "g", "beta"), inputs, strict=True)},
        initial_state=initial_state[ssm_state_indices],
        cu_seqlens=torch.arange(len(a) + 1),
        use_qk_l2norm_in_kernel=False,
    )
    out[:, 0] = result[0]
    real = ssm_state_indices > 0  # Block 0 is vLLM's padding.
    scatter_states(initial_state, states[real], ssm_state_indices[real])


def gather_states(state, indices, has_state):
    return state[indices].masked_fill(~has_state.view(-1, *[1] * (state.ndim - 1)), 0)


def scatter_states(state, source, indices):
    state[indices] = source.to(state.dtype)
