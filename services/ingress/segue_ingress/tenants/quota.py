"""Count one tenant's requests and tokens against its limits.

Each per-minute limit is a token bucket that holds one minute's allowance and refills continuously. A request pays for
its prompt at admission and for its output as it is generated. Nothing is reserved for `max_tokens`, which is often the
whole context. A running answer is never cut off, so it can overdraw the bucket; later requests then wait for the debt.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager
from dataclasses import dataclass

from segue.counters import counter_by
from segue_ingress.errors import ApiError
from segue_ingress.tenants.keys_file import Limits

_MINUTE_S = 60.0
_CONCURRENCY_RETRY_S = 1.0  # The end of a running request cannot be predicted.


@dataclass
class RateLimitCounters:
    """Totals over all tenants, exported as `segue_ingress_*`."""

    rate_limited: dict[str, int] = counter_by(
        "limit", ("requests", "tokens", "concurrency"), "Requests refused by a limit of their tenant"
    )


class _Bucket:
    """An allowance of `limit` units per minute. Without a limit, it counts nothing."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.limit: int | None = None
        self._clock = clock
        self._used = 0.0
        self._updated_at = clock()

    def set_limit(self, limit: int | None) -> None:
        if limit != self.limit:
            # Usage that was within a high limit must not become hours of debt under a low one.
            self._used = min(self._refill(), limit or 0)
            self.limit = limit

    def charge(self, units: int) -> None:
        """Take `units`, even if that overdraws the bucket. A negative number is a refund."""
        if self.limit is not None:
            self._used = max(0.0, self._refill() + units)

    def wait_s(self, units: int) -> float:
        """Return the seconds until `units` are available, if nothing else is charged meanwhile."""
        if self.limit is None:
            return 0.0
        return max(0.0, self._refill() + (units - self.limit)) * _MINUTE_S / self.limit

    def headers(self, unit: str) -> dict[str, str]:
        """Return OpenAI's rate limit headers. The reset time is the time until the bucket is full."""
        if self.limit is None:
            return {}
        return {
            f"x-ratelimit-limit-{unit}": str(self.limit),
            f"x-ratelimit-remaining-{unit}": str(max(0, math.floor(self.limit - self._refill()))),
            f"x-ratelimit-reset-{unit}": _format_duration(self.wait_s(self.limit)),
        }

    def _refill(self) -> float:
        """Account for the elapsed time, and return the units that are still used."""
        now = self._clock()
        self._used = max(0.0, self._used - (now - self._updated_at) * (self.limit or 0) / _MINUTE_S)
        self._updated_at = now
        return self._used


class Quota:
    """One tenant's usage on this ingress, shared by all of its keys and all APIs.

    Attributes:
        running: The tenant's admitted requests that have not ended.
    """

    def __init__(self, counters: RateLimitCounters, clock: Callable[[], float] = time.monotonic) -> None:
        self.running = 0
        self._counters = counters
        self._max_running: int | None = None
        self._requests = _Bucket(clock)
        self._tokens = _Bucket(clock)

    def set_limits(self, limits: Limits) -> None:
        """Apply new limits without forgetting recent usage or running requests."""
        self._requests.set_limit(limits.requests_per_minute)
        self._tokens.set_limit(limits.tokens_per_minute)
        self._max_running = limits.concurrent_requests

    @contextmanager
    def admit(self, prompt_tokens: int, headers: MutableMapping[str, str]) -> Iterator[Callable[[int], None]]:
        """Count one request as running for the duration of the block.

        If the block raises `ApiError` before any output, the cluster did not serve the request, and it is refunded. A
        disconnect is not refunded, or a client could have prompts prefilled for free.

        Args:
            prompt_tokens: The total length of the request's prompts, each counted once whatever `n` is.
            headers: The response's headers. The rate limit headers are set at admission and again at the end.

        Yields:
            A function to call with each number of newly generated tokens.

        Raises:
            ApiError: 429 if a limit is reached. The refused request costs nothing.
        """
        output_tokens = 0

        def charge_output(tokens: int) -> None:
            nonlocal output_tokens
            output_tokens += tokens
            self._tokens.charge(tokens)

        if refusal := self._refusal(prompt_tokens):
            headers.update(self._headers())
            if refusal.retry_after_s is None:
                headers["x-should-retry"] = "false"  # The OpenAI and Anthropic clients otherwise retry every 429.
            raise refusal
        self._requests.charge(1)
        self._tokens.charge(prompt_tokens)
        headers.update(self._headers())
        self.running += 1
        try:
            yield charge_output
        except ApiError:
            if not output_tokens:
                self._requests.charge(-1)
                self._tokens.charge(-prompt_tokens)
            raise
        finally:
            self.running -= 1
            headers.update(self._headers())

    def _refusal(self, prompt_tokens: int) -> ApiError | None:
        """Return the error of the limit with the longest wait, so that a retry after that wait passes all limits."""
        if self._tokens.limit is not None and prompt_tokens > self._tokens.limit:
            self._counters.rate_limited["tokens"] += 1
            return _rate_limited(
                f"The prompt has {prompt_tokens} tokens, more than the limit of {self._tokens.limit} tokens per "
                "minute: shorten it, or ask the operator for a higher limit."
            )
        requests_wait_s, tokens_wait_s = self._requests.wait_s(1), self._tokens.wait_s(prompt_tokens)
        if tokens_wait_s > requests_wait_s:
            self._counters.rate_limited["tokens"] += 1
            limit, wait_s = f"{self._tokens.limit} tokens per minute", tokens_wait_s
        elif requests_wait_s:
            self._counters.rate_limited["requests"] += 1
            limit, wait_s = f"{self._requests.limit} requests per minute", requests_wait_s
        elif self._max_running is not None and self.running >= self._max_running:
            self._counters.rate_limited["concurrency"] += 1
            message = f"The limit of {self._max_running} concurrent requests is reached: try again when one has ended."
            return _rate_limited(message, _CONCURRENCY_RETRY_S)
        else:
            return None
        return _rate_limited(f"The limit of {limit} is reached: try again in {_format_duration(wait_s)}.", wait_s)

    def _headers(self) -> dict[str, str]:
        return self._requests.headers("requests") | self._tokens.headers("tokens")


def _rate_limited(message: str, retry_after_s: float | None = None) -> ApiError:
    return ApiError(429, message, "rate_limit_error", code="rate_limit_exceeded", retry_after_s=retry_after_s)


def _format_duration(seconds: float) -> str:
    """Format a duration as OpenAI does, such as `120ms`, `8.64s` or `6m0s`, rounded up to a millisecond."""
    minutes, milliseconds = divmod(math.ceil(seconds * 1_000), 60_000)
    if minutes:
        return f"{minutes}m{milliseconds / 1_000:g}s"
    return f"{milliseconds}ms" if 0 < milliseconds < 1_000 else f"{milliseconds / 1_000:g}s"
