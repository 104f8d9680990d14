"""Convert a request's sampling parameters to vLLM's, for the vLLM engine's child process and for the remote engine.

In Segue's `Sampling`, 0 disables a parameter. vLLM uses 1 for some of them, and has narrower ranges.
"""

from __future__ import annotations

import hashlib
import struct

from segue.protocol.messages import GenerationRequest, Sampling

_MIN_TEMPERATURE = 0.01  # vLLM supports nothing between greedy decoding and this.


def distribution_parameters(sampling: Sampling, vocab: int) -> dict[str, float]:
    """Return the temperature, filters and penalties, whose names `SamplingParams` and vLLM's HTTP API share."""
    greedy = sampling.temperature < _MIN_TEMPERATURE / 2
    return {
        "temperature": 0.0 if greedy else max(sampling.temperature, _MIN_TEMPERATURE),
        "top_p": sampling.top_p or 1.0,
        "top_k": sampling.top_k if sampling.top_k < vocab else 0,
        "min_p": sampling.min_p,
        "repetition_penalty": sampling.repetition_penalty or 1.0,
        "presence_penalty": sampling.presence_penalty,
        "frequency_penalty": sampling.frequency_penalty,
    }


def clamped_bias(sampling: Sampling, limit: float) -> dict[int, float]:
    """Return the logit bias by token, with each value between -`limit` and `limit`."""
    return {token: min(max(bias, -limit), limit) for token, bias in sampling.logit_bias}


def choice_seed(request: GenerationRequest) -> int:
    """Derive the seed of one of a request's `n` choices.

    The seed and the choice are hashed, because their sum would give choice 1 of seed 7 the answer of choice 0 of
    seed 8. The result has 63 bits, because vLLM's seeds are signed and -1 means no seed.
    """
    digest = hashlib.sha256(struct.pack("<QQ", request.sampling.seed, request.choice_index)).digest()
    return int.from_bytes(digest[:8], "little") >> 1
