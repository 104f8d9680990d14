"""Exponential backoff with jitter.

This module neither sleeps nor owns a random generator, so state machines and the simulator can use it too.
See "Exponential Backoff And Jitter", AWS Architecture Blog, 2015.
"""

from __future__ import annotations

from dataclasses import dataclass

# Keeps the power of two from overflowing a float during a long outage.
_MAX_DOUBLINGS = 64


@dataclass(frozen=True, slots=True)
class Backoff:
    """A retry schedule whose delay doubles with each consecutive failure. The caller counts the failures.

    Example:
        await asyncio.sleep(Backoff(initial_s=0.1, max_s=5.0).delay_s(failures, random.random()))

    Attributes:
        initial_s: Longest delay after the first failure.
        max_s: Longest delay after any number of failures.
        jitter: Fraction of the delay that is random, which keeps clients from retrying in step.
            0 gives fixed delays, 0.5 is "equal jitter" and 1 is "full jitter".
    """

    initial_s: float
    max_s: float
    jitter: float = 0.5

    def delay_s(self, failures: int, sample: float = 1.0) -> float:
        """Return the seconds to wait before the next attempt.

        Args:
            failures: Consecutive failures so far. Values below 1 count as 1.
            sample: A uniform random number in [0, 1]. The default gives the longest delay.
        """
        doublings = min(max(failures - 1, 0), _MAX_DOUBLINGS)
        ceiling_s = min(self.max_s, self.initial_s * 2.0**doublings)
        return ceiling_s * (1.0 - self.jitter + self.jitter * sample)
