"""Count one tenant's requests and tokens against its limits.

Each per-minute limit is a `TokenBucket`. A request pays for its prompt at admission and for its output as it is
generated. Nothing is charged for `max_tokens`, which is often the whole context. So that many answers at once cannot
overdraw the bucket without bound, each needs a grant (`grants`). The limit `concurrent_requests` is a number of slots.

A request passes these checks in order:

1. `Quota.check_rates` refuses it before its body is read, if the tenant is already over a per-minute limit.
2. `Quota.request_slot` holds one slot until the request ends.
3. `Quota.admit` charges the request and its prompt, and yields an `Allowance`.
4. The `Allowance` takes grants for the request's answers, and charges their output.

Background responses yield to the tenant's other requests in three ways:

- They must leave each bucket half full. That shortens their bursts, but not their steady rate, which is the refill.
- They get a grant only if no other request waits for one.
- They count against `concurrent_requests` separately, so they take no slot from the other requests.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, MutableMapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from segue.counters import counter_by
from segue_ingress.errors import ApiError
from segue_ingress.tenants.grants import Grants
from segue_ingress.tenants.keys_file import Limits
from segue_ingress.tenants.token_bucket import TokenBucket, format_duration

_CONCURRENCY_RETRY_S = 1.0  # The end of a running request cannot be predicted.


@dataclass
class RateLimitCounters:
    """Totals over all tenants, exported as `segue_ingress_*`."""

    rate_limited: dict[str, int] = counter_by(
        "limit", ("requests", "tokens", "concurrency"), "Requests refused by a limit of their tenant"
    )


class Quota:
    """One tenant's usage of its rate and concurrency limits on this ingress, shared by all of its keys and all APIs.

    Attributes:
        running: The tenant's slots in use: one for each request, and one for each further running answer if `n` > 1.
        background_responses: The number of its background responses on this ingress. `responses.background.holder`
            updates it as they start and end.
        grants: Gives its answers the permission to generate output.
    """

    def __init__(self, counters: RateLimitCounters, clock: Callable[[], float] = time.monotonic) -> None:
        self.running = 0
        self.background_responses = 0
        self._counters = counters
        self._max_running: int | None = None
        self._requests = TokenBucket(clock)
        self._tokens = TokenBucket(clock)
        self.grants = Grants(self._tokens)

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
            raise self._count_refusal("concurrency", message, _CONCURRENCY_RETRY_S)
        try:
            yield
        finally:
            self.release_slot()

    def check_rates(self, prompt_tokens: int, headers: MutableMapping[str, str], *, background: bool = False) -> None:
        """Set the rate limit `headers` and raise `ApiError` (429) if a per-minute limit refuses such a request now."""
        refusal = self._count_rate_refusal(prompt_tokens, background)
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
            background: Whether the request starts a background response. That runs after the block has ended, with an
                `Allowance` of its own.

        Raises:
            ApiError: 429 if a limit is reached. The refused request costs nothing.
        """
        self.check_rates(prompt_tokens, headers, background=background)
        if background and self._max_running is not None and self.background_responses >= self._max_running:
            headers.update(self._headers())
            message = (
                f"The limit of {self._max_running} concurrent requests also applies to background responses, and is "
                "reached: try again when one has ended."
            )
            raise self._count_refusal("concurrency", message, _CONCURRENCY_RETRY_S)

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
        """Wait until a grant is available, or raise `ApiError` (429) after `timeout_s`.

        An answer that has `begun` is served before new ones. The caller must take the grant before its next `await`.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await self.grants.wait(begun=begun, background=background)
        except TimeoutError:
            message = (
                f"The answer waited {timeout_s:g} s for the limit of {self._tokens.limit} tokens per minute: "
                "run fewer requests at once, or ask the operator for a higher limit."
            )
            raise self._count_refusal("tokens", message, self.grants.wait_s(background=False)) from None

    def _count_rate_refusal(self, prompt_tokens: int, background: bool) -> ApiError | None:
        """Count and return the 429 for a request that a per-minute limit refuses now, or else return None.

        If both limits refuse it, the error is that of the longer wait, so that a retry after that wait passes both.
        """
        if self._tokens.limit is not None and prompt_tokens > self._tokens.limit:
            return self._count_refusal(
                "tokens",
                f"The prompt has {prompt_tokens} tokens, more than the limit of {self._tokens.limit} tokens per "
                "minute: shorten it, or ask the operator for a higher limit.",
            )

        # Find how much each bucket must hold for this request to pass.
        requests = 1
        tokens = prompt_tokens
        if self.grants.has_throttled_answers:
            # A new request would wait behind the answers that wait for their next grant, possibly until its deadline.
            # It is admitted only if the bucket covers the earlier grants as well as its prompt.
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
        message = f"The limit of {limit} {unit} per minute{note} is reached: try again in {format_duration(wait_s)}."
        return self._count_refusal(unit, message, wait_s)

    def _count_refusal(self, limit_name: str, message: str, retry_after_s: float | None = None) -> ApiError:
        """Count a refusal in the metrics, and return its 429 for the caller to raise."""
        self._counters.rate_limited[limit_name] += 1
        return ApiError(429, message, "rate_limit_error", code="rate_limit_exceeded", retry_after_s=retry_after_s)

    def _headers(self) -> dict[str, str]:
        return self._requests.headers("requests") | self._tokens.headers("tokens")


class Allowance:
    """One admitted request's access to its tenant's tokens per minute. Each running choice holds one grant.

    A choice runs each slice inside the context manager `slice`. For each batch of tokens, it calls `allowed_tokens`
    and then `charge`.

    Args:
        background: Whether the request is a background response, which is the last to get a grant.

    Attributes:
        output_tokens: The output that has been charged.
    """

    def __init__(self, quota: Quota, *, background: bool = False) -> None:
        self.output_tokens = 0
        self._quota = quota
        self._grants = quota.grants
        self._background = background
        self._begun = False  # Whether any choice has had a grant.
        self._unused_by_choice: dict[int, int] = {}  # The rest of each running choice's grant.
        # One choice waits at a time, so that requests are served in round robin and the timeout does not depend on `n`.
        self._wait_lock = asyncio.Lock()

    @asynccontextmanager
    async def slice(self, choice: int, tokens: int, timeout_s: float, *, whole: bool = False) -> AsyncIterator[None]:
        """Wait for the first grant of a choice's slice. After the block, give back the rest of its last grant.

        Args:
            tokens: The most that the slice can generate.
            timeout_s: The longest wait for the grant. It starts when the request's earlier choices have had theirs.
            whole: Whether to grant all `tokens` at once, for a non-preemptible answer, which cannot stop to wait.

        Raises:
            ApiError: 429 after `timeout_s`.
        """
        grants = self._grants
        if grants.bucket.limit is not None:
            async with self._wait_lock:
                await self._quota.wait_for_grant(timeout_s, begun=self._begun, background=self._background)
        self._begun = True
        self._take_grant(choice, tokens if whole else min(tokens, grants.tokens_per_grant()))
        try:
            yield
        finally:
            grants.unused_tokens -= self._unused_by_choice.pop(choice)
            grants.wake_next()

    def allowed_tokens(self, choice: int) -> int:
        """Return the rest of a running choice's grant, after taking another if need be. 0 means that it must wait."""
        if not self._unused_by_choice[choice] and self._grants.can_continue(background=self._background):
            self._take_grant(choice, self._grants.tokens_per_grant())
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
