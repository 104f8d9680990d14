"""The rate limiter behind a tenant's requests per minute and tokens per minute.

A unit is one request or one token, depending on the limit. With a limit of 600, the bucket refills by 10 per second:

    >>> bucket = TokenBucket(clock=lambda: 0.0)
    >>> bucket.set_limit(600)
    >>> bucket.charge(650)  # This overdraws it by 50.
    >>> bucket.wait_s(100)  # 150 units are missing.
    15.0
"""

from __future__ import annotations

import math
from collections.abc import Callable

_MINUTE_S = 60.0


class TokenBucket:
    """A token bucket of `limit` units that refills in one minute. If `limit` is None, it counts nothing."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.limit: int | None = None
        self._clock = clock
        self._used = 0.0  # The units that are missing from a full bucket. Above `limit`, the bucket is overdrawn.
        self._updated_at = clock()

    def set_limit(self, limit: int | None) -> None:
        if limit != self.limit:
            # Usage that was within a high limit must not become hours of debt under a low one.
            self._refill()
            self._used = min(self._used, limit or 0)
            self.limit = limit

    def charge(self, units: int) -> None:
        """Take `units`, even if that overdraws the bucket. A negative number is a refund."""
        if self.limit is not None:
            self._refill()
            self._used = max(0.0, self._used + units)

    def wait_s(self, units: int) -> float:
        """Return the seconds until `units` are available, if nothing else is charged meanwhile."""
        if self.limit is None:
            return 0.0
        self._refill()
        shortfall = max(0.0, self._used + (units - self.limit))
        return shortfall * _MINUTE_S / self.limit

    def needed_in_background(self, units: int) -> int:
        """Return how many units must be available before a background response may take `units`.

        It must leave the bucket half full. With a limit of 1,000, taking 100 needs 600, and taking 700 needs 1,000.
        """
        if not self.limit:
            return units
        with_half_left = units + self.limit // 2
        # A request for more than half of the bucket can never leave half, so a full bucket is enough for it.
        return max(units, min(with_half_left, self.limit))

    def headers(self, unit: str) -> dict[str, str]:
        """Return OpenAI's headers for "requests" or "tokens". The reset is the time until the bucket is full."""
        if self.limit is None:
            return {}
        self._refill()
        return {
            f"x-ratelimit-limit-{unit}": str(self.limit),
            f"x-ratelimit-remaining-{unit}": str(max(0, math.floor(self.limit - self._used))),
            f"x-ratelimit-reset-{unit}": format_duration(self.wait_s(self.limit)),
        }

    def _refill(self) -> None:
        """Lower `_used` by the units that have been refilled since the last call."""
        now = self._clock()
        refilled = (now - self._updated_at) * (self.limit or 0) / _MINUTE_S
        self._used = max(0.0, self._used - refilled)
        self._updated_at = now


def format_duration(seconds: float) -> str:
    """Format a duration as OpenAI does, such as `120ms`, `8.64s` or `6m0s`, rounded up to a millisecond."""
    minutes, milliseconds = divmod(math.ceil(seconds * 1_000), 60_000)
    if minutes:
        return f"{minutes}m{milliseconds / 1_000:g}s"
    return f"{milliseconds}ms" if 0 < milliseconds < 1_000 else f"{milliseconds / 1_000:g}s"
