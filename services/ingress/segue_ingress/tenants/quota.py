"""Count one tenant's requests and tokens against its limits.

Each per-minute limit is a token bucket that holds one minute's allowance and refills continuously. A request pays for
its prompt at admission and for its output as it is generated. Nothing is charged for `max_tokens`, which is often the
whole context.

Output is set aside in *installments*, and an answer gets one only if the bucket holds more than the running answers'
installments may still use. Any number of requests and choices therefore overdraw the bucket by at most one installment,
plus the prompts that were admitted meanwhile. An answer that gets its next installment at once is not disturbed.
Otherwise its slice ends, and it holds nothing on a worker while it waits. A non-preemptible answer must not be
interrupted, so all of it is one installment.

Background responses yield to the tenant's other requests. They use only the upper half of each bucket, which shortens
their bursts and leaves their steady rate as it is, and they have `concurrent_requests` of their own.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, MutableMapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from segue.counters import counter_by
from segue.supervision import wait_until_set
from segue_ingress.errors import ApiError
from segue_ingress.tenants.keys_file import Limits

_MINUTE_S = 60.0
_CONCURRENCY_RETRY_S = 1.0  # The end of a running request cannot be predicted.
_MAX_INSTALLMENT_TOKENS = 1_024
_INSTALLMENTS_PER_MINUTE = 4  # Under a low limit, smaller ones keep the overdraft and a stream's pauses to about 15 s.
_RECHECK_S = 1.0  # The longest time for which a waiting answer overlooks a changed limit.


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

    def with_reserve(self, units: int) -> int:
        """Return what must be available before a background response may take `units`."""
        return max(units, min(self.limit, units + self.limit // 2)) if self.limit else units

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
    """One tenant's usage of its rate and concurrency limits on this ingress, shared by all of its keys and all APIs.

    Attributes:
        running: The tenant's slots in use: one for each request, and one for each further choice that is running.
        background: Its background responses on this ingress.
    """

    def __init__(self, counters: RateLimitCounters, clock: Callable[[], float] = time.monotonic) -> None:
        self.running = 0
        self.background = 0
        self._counters = counters
        self._max_running: int | None = None
        self._requests = _Bucket(clock)
        self._tokens = _Bucket(clock)
        self._promised_tokens = 0  # What is left of the running answers' installments.
        # The requests that wait for allowance, each with one entry. Answers that have begun go first.
        self._continuing: deque[asyncio.Event] = deque()
        self._starting: deque[asyncio.Event] = deque()
        self._yielding: deque[asyncio.Event] = deque()  # Background responses go last.

    def set_limits(self, limits: Limits) -> None:
        """Apply new limits without forgetting recent usage or running requests."""
        self._requests.set_limit(limits.requests_per_minute)
        self._tokens.set_limit(limits.tokens_per_minute)
        self._max_running = limits.concurrent_requests

    def try_take_slot(self) -> bool:
        """Take one of the tenant's `concurrent_requests` if one is free, and return whether it did."""
        if self._max_running is not None and self.running >= self._max_running:
            return False
        self.running += 1
        return True

    def release_slot(self) -> None:
        self.running -= 1

    @contextmanager
    def request_slot(self, headers: MutableMapping[str, str]) -> Iterator[None]:
        """Hold a slot during the block, or set the rate limit `headers` and raise `ApiError` (429)."""
        if not self.try_take_slot():
            headers.update(self._headers())
            message = (
                f"The limit of {self._max_running} concurrent requests is reached, counting each running choice: "
                "try again when one has ended."
            )
            raise self._refusal("concurrency", message, _CONCURRENCY_RETRY_S)
        try:
            yield
        finally:
            self.release_slot()

    def check_rates(self, prompt_tokens: int, headers: MutableMapping[str, str], *, background: bool = False) -> None:
        """Set the rate limit `headers` and raise `ApiError` (429) if a per-minute limit refuses such a request now."""
        refusal = self._rate_refusal(prompt_tokens, background)
        if refusal:
            headers.update(self._headers())
            if refusal.retry_after_s is None:
                headers["x-should-retry"] = "false"  # The OpenAI and Anthropic clients otherwise retry every 429.
            raise refusal

    @contextmanager
    def admit(
        self, prompt_tokens: int, headers: MutableMapping[str, str], *, background: bool = False
    ) -> Iterator[Allowance]:
        """Charge one request and its prompt, and meter its output for the duration of the block.

        If the block raises `ApiError` before any output, the cluster did not serve the request, and it is refunded. A
        disconnect is not refunded, or a client could have prompts prefilled for free.

        Args:
            prompt_tokens: The total length of the request's prompts, each counted once whatever `n` is.
            headers: The response's headers. The rate limit headers are set at admission and again at the end.
            background: Whether the request starts a background response.

        Raises:
            ApiError: 429 if a limit is reached. The refused request costs nothing.
        """
        self.check_rates(prompt_tokens, headers, background=background)
        if background and self._max_running is not None and self.background >= self._max_running:
            headers.update(self._headers())
            message = (
                f"The limit of {self._max_running} concurrent requests also applies to background responses, and is "
                "reached: try again when one has ended."
            )
            raise self._refusal("concurrency", message, _CONCURRENCY_RETRY_S)
        self._requests.charge(1)
        self._tokens.charge(prompt_tokens)
        headers.update(self._headers())
        allowance = Allowance(self)
        try:
            yield allowance
        except ApiError:
            if not allowance.output_tokens:
                self._requests.charge(-1)
                self._tokens.charge(-prompt_tokens)
            raise
        finally:
            headers.update(self._headers())

    def _rate_refusal(self, prompt_tokens: int, background: bool) -> ApiError | None:
        """Return the error of the limit with the longest wait, so that a retry after that wait passes both limits."""
        if self._tokens.limit is not None and prompt_tokens > self._tokens.limit:
            return self._refusal(
                "tokens",
                f"The prompt has {prompt_tokens} tokens, more than the limit of {self._tokens.limit} tokens per "
                "minute: shorten it, or ask the operator for a higher limit.",
            )
        # A new request would wait behind the answers that have run out of allowance, possibly until its deadline.
        requests = 1
        tokens = prompt_tokens + (self._promised_tokens if self._continuing else 0)
        if background:
            requests = self._requests.with_reserve(requests)
            tokens = self._tokens.with_reserve(tokens)
        requests_wait_s = self._requests.wait_s(requests)
        tokens_wait_s = self._tokens.wait_s(tokens)
        if tokens_wait_s > requests_wait_s:
            unit = "tokens"
            limit = self._tokens.limit
            wait_s = tokens_wait_s
        elif requests_wait_s:
            unit = "requests"
            limit = self._requests.limit
            wait_s = requests_wait_s
        else:
            return None
        note = ", of which background responses must leave half," if background else ""
        message = f"The limit of {limit} {unit} per minute{note} is reached: try again in {_format_duration(wait_s)}."
        return self._refusal(unit, message, wait_s)

    def _installment_tokens(self) -> int:
        limit = self._tokens.limit
        return (
            max(1, min(limit // _INSTALLMENTS_PER_MINUTE, _MAX_INSTALLMENT_TOKENS))
            if limit
            else _MAX_INSTALLMENT_TOKENS
        )

    def _installment_wait_s(self, background: bool) -> float:
        return self._tokens.wait_s(self._promised_tokens + (self._tokens.with_reserve(0) if background else 0))

    def _can_continue(self, background: bool) -> bool:
        """Return whether a running answer may have another installment now, without overtaking one that waits."""
        ahead = self._continuing or (background and (self._starting or self._yielding))
        return not (ahead or self._installment_wait_s(background))

    async def _wait_for_allowance(self, timeout_s: float, *, begun: bool, background: bool) -> None:
        """Wait until an installment is available. The caller must promise it before it yields to the loop."""
        queue = self._yielding if background else self._continuing if begun else self._starting
        wake = asyncio.Event()
        queue.append(wake)
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    is_next = wake is (self._continuing or self._starting or self._yielding)[0]
                    wait_s = self._installment_wait_s(background)
                    if is_next and not wait_s:
                        return
                    wake.clear()
                    await wait_until_set(wake, min(wait_s, _RECHECK_S) if is_next else None)
        except TimeoutError:
            message = (
                f"The answer waited {timeout_s:g} s for the limit of {self._tokens.limit} tokens per minute: "
                "run fewer requests at once, or ask the operator for a higher limit."
            )
            raise self._refusal("tokens", message, self._tokens.wait_s(self._promised_tokens)) from None
        finally:
            queue.remove(wake)
            self._wake_next()

    def _wake_next(self) -> None:
        queue = self._continuing or self._starting or self._yielding
        if queue:
            queue[0].set()

    def _refusal(self, limit: str, message: str, retry_after_s: float | None = None) -> ApiError:
        self._counters.rate_limited[limit] += 1
        return ApiError(429, message, "rate_limit_error", code="rate_limit_exceeded", retry_after_s=retry_after_s)

    def _headers(self) -> dict[str, str]:
        return self._requests.headers("requests") | self._tokens.headers("tokens")


class Allowance:
    """One admitted request's access to its tenant's tokens per minute.

    Attributes:
        output_tokens: The output that has been charged.
    """

    def __init__(self, quota: Quota, *, background: bool = False) -> None:
        self.output_tokens = 0
        self._quota = quota
        self._background = background
        self._begun = False
        self._promised_by_choice: dict[int, int] = {}
        # One choice waits at a time, so that requests take turns and the timeout does not depend on `n`.
        self._waiting = asyncio.Lock()

    @asynccontextmanager
    async def slice(self, choice: int, tokens: int, timeout_s: float, *, whole: bool = False) -> AsyncIterator[None]:
        """Wait for a choice's first installment of a slice, and return what is left of its last one after the block.

        Args:
            choice: The index of the choice.
            tokens: The most that the slice can generate.
            timeout_s: The longest wait while no choice of the request gets an installment.
            whole: Whether all `tokens` are one installment.

        Raises:
            ApiError: 429 after `timeout_s`.
        """
        quota = self._quota
        if quota._tokens.limit is not None:
            async with self._waiting:
                await quota._wait_for_allowance(timeout_s, begun=self._begun, background=self._background)
        self._begun = True
        self._promise(choice, tokens if whole else min(tokens, quota._installment_tokens()))
        try:
            yield
        finally:
            quota._promised_tokens -= self._promised_by_choice.pop(choice)
            quota._wake_next()

    def allowed_tokens(self, choice: int) -> int:
        """Return what is left of a running choice's installment, after taking another if it can. 0 means to wait."""
        quota = self._quota
        if not self._promised_by_choice[choice] and quota._can_continue(self._background):
            self._promise(choice, quota._installment_tokens())
        return self._promised_by_choice[choice]

    def _promise(self, choice: int, tokens: int) -> None:
        self._promised_by_choice[choice] = tokens
        self._quota._promised_tokens += tokens

    def charge(self, choice: int, tokens: int) -> None:
        """Charge tokens that a choice has generated."""
        self.output_tokens += tokens
        self._quota._tokens.charge(tokens)
        promised = min(tokens, self._promised_by_choice.get(choice, 0))
        if promised:
            self._promised_by_choice[choice] -= promised
            self._quota._promised_tokens -= promised


def _format_duration(seconds: float) -> str:
    """Format a duration as OpenAI does, such as `120ms`, `8.64s` or `6m0s`, rounded up to a millisecond."""
    minutes, milliseconds = divmod(math.ceil(seconds * 1_000), 60_000)
    if minutes:
        return f"{minutes}m{milliseconds / 1_000:g}s"
    return f"{milliseconds}ms" if 0 < milliseconds < 1_000 else f"{milliseconds / 1_000:g}s"
