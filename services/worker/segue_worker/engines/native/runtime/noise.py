"""Stateless random numbers for sampling: one for each seed, position, choice and token id.

`sampling.py` needs a random number for each candidate token, and a resumed stream must get the same numbers on any
worker. They come from SplitMix64 (Steele et al., "Fast splittable pseudorandom number generators", OOPSLA 2014), whose
n-th output can be computed directly:

    state  = the first 8 bytes of sha256(seed, position, choice)
    number = the output of SplitMix64(state) whose index is the token id, scaled to (0, 1)

That takes only integer arithmetic, so every device computes the same bits in any batch, and tokens that cannot be
sampled cost nothing. This mapping must never change, or streams could not resume across versions.
"""

from __future__ import annotations

import hashlib
import struct

from torch import Tensor

# SplitMix64's increment, and the (shift, multiplier) of its mixing rounds. PyTorch computes with signed integers only,
# so 2**64 is subtracted. The products wrap around to the same bits.
_GAMMA = 0x9E3779B97F4A7C15 - (1 << 64)
_ROUNDS = ((30, 0xBF58476D1CE4E5B9 - (1 << 64)), (27, 0x94D049BB133111EB - (1 << 64)))


def splitmix64(state: int, indices: Tensor) -> Tensor:
    """Return the generator's outputs at int64 `indices`, counted from 0. The state and the outputs are signed."""
    bits = (indices + 1).mul_(_GAMMA).add_(state)
    for shift, multiplier in _ROUNDS:
        bits.bitwise_xor_(_shift_right(bits, shift)).mul_(multiplier)
    return bits.bitwise_xor_(_shift_right(bits, 31))


def uniform(seed: int, position: int, choice: int, token_ids: Tensor) -> Tensor:
    """Return a float64 number strictly between 0 and 1 for each of the int64 `token_ids`, on their device.

    Args:
        seed: The request's unsigned 64-bit seed.
        position: The position of the token that is being sampled, counted from the start of the prompt.
        choice: Distinguishes the completions of a request with `n > 1`.
        token_ids: The candidates.
    """
    digest = hashlib.sha256(struct.pack("<QQQ", seed, position, choice)).digest()
    (state,) = struct.unpack_from("<q", digest)
    # A float64 holds the top 52 bits plus one half exactly. That half keeps the result away from both 0 and 1.
    top_bits = _shift_right(splitmix64(state, token_ids), 64 - 52)
    return top_bits.double().add_(0.5).mul_(2.0**-52)


def _shift_right(bits: Tensor, count: int) -> Tensor:
    """Shift zeros in, where `>>` would copy the sign bit."""
    return (bits >> count).bitwise_and_((1 << (64 - count)) - 1)
