"""Stateless random numbers for sampling, from the counter-based generator Philox4x32-10.

A token's random number depends only on the seed, its position and the choice index. A stream that resumes on another
worker, or runs in another batch, therefore samples the same tokens. The generator is from Salmon et al., "Parallel
random numbers: as easy as 1, 2, 3" (SC 2011).
"""

from __future__ import annotations

_MASK = 0xFFFFFFFF
_MULTIPLIERS = (0xD2511F53, 0xCD9E8D57)
_KEY_INCREMENTS = (0x9E3779B9, 0xBB67AE85)

Words4 = tuple[int, int, int, int]


def philox4x32(counter: Words4, key: tuple[int, int]) -> Words4:
    """Return four random words for a counter and a key. All words are unsigned 32-bit integers."""
    c0, c1, c2, c3 = counter
    k0, k1 = key
    for _ in range(10):
        low, high = _MULTIPLIERS[0] * c0, _MULTIPLIERS[1] * c2
        c0, c1, c2, c3 = (high >> 32) ^ c1 ^ k0, high & _MASK, (low >> 32) ^ c3 ^ k1, low & _MASK
        k0, k1 = (k0 + _KEY_INCREMENTS[0]) & _MASK, (k1 + _KEY_INCREMENTS[1]) & _MASK
    return c0, c1, c2, c3


def uniform(seed: int, position: int, choice: int) -> float:
    """Return the number in [0, 1) used to sample the token at `position`, counted from the start of the prompt.

    `choice` distinguishes the completions of a request with `n > 1`. This mapping must never change, or streams could
    not resume across versions.

    Raises:
        ValueError: If an argument is not an unsigned 64-bit integer.
    """
    for name, value in (("seed", seed), ("position", position), ("choice", choice)):
        if not 0 <= value < 1 << 64:
            raise ValueError(f"{name} {value} is not an unsigned 64-bit integer")
    words = philox4x32((position & _MASK, position >> 32, choice & _MASK, choice >> 32), (seed & _MASK, seed >> 32))
    return float(((words[0] << 32 | words[1]) >> 11) * 2.0**-53)
