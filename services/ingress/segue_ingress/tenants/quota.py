"""Count one tenant's requests and tokens against its limits. Handlers call `Quota.admit` before they generate.

Each per-minute limit is a token bucket that holds one minute's allowance and refills continuously. A request pays for
its prompt at admission and for its output as it is generated. Nothing is charged for `max_tokens`, which is often the
whole context.

Many answers that run at once could then overdraw the bucket without bound. An answer therefore needs a grant, which is
the permission to generate a quarter of the limit, or 1,024 tokens if that is less. A grant takes nothing from the
bucket. It is given only if the bucket covers the unused part of all earlier grants. Here the limit is 2,000 tokens per
minute, so a grant is 500 tokens, and six answers start at once:

    answer             1       2       3       4       5       6
    earlier grants     0       500     1,000   1,500   2,000   2,000
    1,990 in bucket    runs    runs    runs    runs    waits   waits

So the bucket is overdrawn by at most one grant, plus the prompts that were admitted meanwhile.

An answer that has used up its grant takes the next without interruption if it can. Otherwise it is throttled: its slice
ends, and it holds nothing on a worker while it waits. A non-preemptible answer must not be interrupted, so it gets a
single grant for its whole output.

Background responses yield to the tenant's other requests in three ways:

- They must leave each bucket half full. That shortens their bursts, but not their steady rate, which is the refill.
- They get a grant only if no other request waits for one.
- They count against `concurrent_requests` separately, so they take no slot from the other requests.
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
_MAX_GRANT_TOKENS = 1_024
_GRANTS_PER_MINUTE = 4  # Under a low limit, smaller grants keep the overdraft and a stream's gaps to about 15 s.
_RECHECK_S = 1.0  # The longest time for which a waiting answer overlooks a changed limit.


@dataclass
class RateLimitCounters:
    """Totals over all tenants, exported as `segue_ingress_*`."""

    rate_limited: dict[str, int] = counter_by(
        "limit", ("requests", "tokens", "concurrency"), "Requests refused by a limit of their tenant"
    )


class _Bucket:
    """A token bucket of `limit` units that refills in one minute. If `limit` is None, it counts nothing."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.limit: int | None = None
        self._clock = clock
        self._used = 0.0  # The units that are missing from a full bucket. Above `limit`, the bucket is overdrawn.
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
        shortfall = max(0.0, self._refill() + (units - self.limit))
        return shortfall * _MINUTE_S / self.limit

    def needed_in_background(self, units: int) -> int:
        """Return how many units must be available before a background response may take `units`.

        With a limit of 1,000, taking 100 needs 600, and taking 700 needs 1,000.
        """
        if not self.limit:
            return units
        with_half_left = units + self.limit // 2
        # A request for more than half of the bucket can never leave half, so a full bucket is enough for it.
        return max(units, min(with_half_left, self.limit))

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
        refilled = (now - self._updated_at) * (self.limit or 0) / _MINUTE_S
        self._used = max(0.0, self._used - refilled)
        self._updated_at = now
        return self._used


class _Grants:
    """One tenant's grants of output tokens, and the requests that wait for a grant.

    Attributes:
        bucket: The tenant's tokens per minute.
        unused_tokens: The tokens that running answers have been granted, and have not generated yet.
    """

    def __init__(self, bucket: _Bucket) -> None:
        self.bucket = bucket
        self.unused_tokens = 0
        # The waiting requests, each with an event that wakes it. The queues are served in this order.
        self._continuing: deque[asyncio.Event] = deque()  # Answers that have begun.
        self._starting: deque[asyncio.Event] = deque()  # Answers that wait for their first grant.
        self._background: deque[asyncio.Event] = deque()  # Background responses, whether or not they have begun.

    @property
    def has_throttled_answers(self) -> bool:
        """Whether an interactive answer that has begun is waiting for its next grant."""
        return bool(self._continuing)

    def size(self) -> int:
        """Return the number of tokens in one grant."""
        if not self.bucket.limit:
            return _MAX_GRANT_TOKENS
        return max(1, min(self.bucket.limit // _GRANTS_PER_MINUTE, _MAX_GRANT_TOKENS))

    def can_continue(self, *, background: bool) -> bool:
        """Return whether a running answer may have another grant now, without overtaking a request that waits."""
        waiting_ahead = self._first_queue() if background else self._continuing
        return not waiting_ahead and self.wait_s(background=background) == 0

    def wait_s(self, *, background: bool) -> float:
        """Return the seconds until the bucket covers the earlier grants, and for `background` half its limit too."""
        margin = self.bucket.needed_in_background(units=0) if background else 0
        return self.bucket.wait_s(self.unused_tokens + margin)

    async def wait(self, *, begun: bool, background: bool) -> None:
        """Wait in line until a grant is available. The caller must take it before it yields to the event loop."""
        if background:
            queue = self._background
        elif begun:
            queue = self._continuing
        else:
            queue = self._starting
        wake = asyncio.Event()
        queue.append(wake)

        try:
            while True:
                is_next = wake is self._first_queue()[0]
                wait_s = self.wait_s(background=background)
                if is_next and wait_s == 0:
                    return
                # Only the next request watches the clock. It wakes the following request when it leaves.
                wake.clear()
                await wait_until_set(wake, min(wait_s, _RECHECK_S) if is_next else None)
        finally:
            queue.remove(wake)
            self.wake_next()

    def wake_next(self) -> None:
        queue = self._first_queue()
        if queue:
            queue[0].set()

    def _first_queue(self) -> deque[asyncio.Event]:
        """Return the queue that is served next, which is empty only if all are."""
        return self._continuing or self._starting or self._background


class Quota:
    """One tenant's usage of its rate and concurrency limits on this ingress, shared by all of its keys and all APIs.

    Attributes:
        running: The tenant's slots in use: one for each request, and one for each further choice that is running.
        background: The number of its background responses on this ingress.
        grants: The output that its answers have been granted.
    """

    def __init__(self, counters: RateLimitCounters, clock: Callable[[], float] = time.monotonic) -> None:
        self.running = 0
        self.background = 0
        self._counters = counters
        self._max_running: int | None = None
        self._requests = _Bucket(clock)
        self._tokens = _Bucket(clock)
        self.grants = _Grants(self._tokens)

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

    async def wait_for_grant(self, timeout_s: float, *, begun: bool, background: bool) -> None:
        """Wait as `_Grants.wait` does, or raise `ApiError` (429) after `timeout_s`."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.grants.wait(begun=begun, background=background)
        except TimeoutError:
            message = (
                f"The answer waited {timeout_s:g} s for the limit of {self._tokens.limit} tokens per minute: "
                "run fewer requests at once, or ask the operator for a higher limit."
            )
            raise self._refusal("tokens", message, self.grants.wait_s(background=False)) from None

    def _rate_refusal(self, prompt_tokens: int, background: bool) -> ApiError | None:
        """Count and return the 429 for a request that a per-minute limit refuses now, or else return None.

        If both limits refuse it, the error is that of the longer wait, so that a retry after that wait passes both.
        """
        if self._tokens.limit is not None and prompt_tokens > self._tokens.limit:
            return self._refusal(
                "tokens",
                f"The prompt has {prompt_tokens} tokens, more than the limit of {self._tokens.limit} tokens per "
                "minute: shorten it, or ask the operator for a higher limit.",
            )

        requests = 1
        tokens = prompt_tokens
        if self.grants.has_throttled_answers:
            # A new request would wait behind those answers, possibly until its deadline. It is therefore admitted
            # only if the bucket covers the earlier grants as well as its prompt.
            tokens += self.grants.unused_tokens
        if background:
            requests = self._requests.needed_in_background(requests)
            tokens = self._tokens.needed_in_background(tokens)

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

    def _refusal(self, limit: str, message: str, retry_after_s: float | None = None) -> ApiError:
        self._counters.rate_limited[limit] += 1
        return ApiError(429, message, "rate_limit_error", code="rate_limit_exceeded", retry_after_s=retry_after_s)

    def _headers(self) -> dict[str, str]:
        return self._requests.headers("requests") | self._tokens.headers("tokens")


class Allowance:
    """One admitted request's access to its tenant's tokens per minute. Each running choice holds one grant.

    A choice is one of the request's `n` answers. It runs each slice inside the context manager `slice`. For each batch
    of tokens, it calls `allowed_tokens` and then `charge`.

    Attributes:
        output_tokens: The output that has been charged.
    """

    def __init__(self, quota: Quota, *, background: bool = False) -> None:
        self.output_tokens = 0
        self._quota = quota
        self._grants = quota.grants
        self._background = background
        self._begun = False
        self._unused_by_choice: dict[int, int] = {}  # The rest of each running choice's grant.
        # One choice waits at a time, so that requests are served in round robin and the timeout does not depend on `n`.
        self._waiting = asyncio.Lock()

    @asynccontextmanager
    async def slice(self, choice: int, tokens: int, timeout_s: float, *, whole: bool = False) -> AsyncIterator[None]:
        """Wait for the first grant of a choice's slice. After the block, give back the rest of its last grant.

        Args:
            choice: The index of the choice.
            tokens: The most that the slice can generate.
            timeout_s: The longest wait while no choice of the request gets a grant.
            whole: Whether to grant all `tokens` at once, for a non-preemptible answer.

        Raises:
            ApiError: 429 after `timeout_s`.
        """
        grants = self._grants
        if grants.bucket.limit is not None:
            async with self._waiting:
                await self._quota.wait_for_grant(timeout_s, begun=self._begun, background=self._background)
        self._begun = True
        self._take_grant(choice, tokens if whole else min(tokens, grants.size()))
        try:
            yield
        finally:
            grants.unused_tokens -= self._unused_by_choice.pop(choice)
            grants.wake_next()

    def allowed_tokens(self, choice: int) -> int:
        """Return the rest of a running choice's grant, after taking another if need be. 0 means that it must wait."""
        if not self._unused_by_choice[choice] and self._grants.can_continue(background=self._background):
            self._take_grant(choice, self._grants.size())
        return self._unused_by_choice[choice]

    def charge(self, choice: int, tokens: int) -> None:
        """Charge a choice's new tokens to the bucket, and use up as much of its grant.

        Between two slices, the choice has no grant. The tokens that a thinking budget inserts there are only charged.
        """
        self.output_tokens += tokens
        self._grants.bucket.charge(tokens)
        from_grant = min(tokens, self._unused_by_choice.get(choice, 0))
        if from_grant:
            self._unused_by_choice[choice] -= from_grant
            self._grants.unused_tokens -= from_grant

    def _take_grant(self, choice: int, tokens: int) -> None:
        self._unused_by_choice[choice] = tokens
        self._grants.unused_tokens += tokens


def _format_duration(seconds: float) -> str:
    """Format a duration as OpenAI does, such as `120ms`, `8.64s` or `6m0s`, rounded up to a millisecond."""
    minutes, milliseconds = divmod(math.ceil(seconds * 1_000), 60_000)
    if minutes:
        return f"{minutes}m{milliseconds / 1_000:g}s"
    return f"{milliseconds}ms" if 0 < milliseconds < 1_000 else f"{milliseconds / 1_000:g}s"
