"""Refill: pace the dials that bring each worker endpoint up to its floor.

`dialing.Dialer` asks which dials may start, and `PoolCore` reports how each dial and tunnel ended. The delay before the
next dial grows with the endpoint's consecutive failures:

    failures   1 to 16      up to 0.2 s
    failures   17 to 23     exponential backoff, from 0.5 s to 30 s
    failures   24 or more   quarantine: no dial for `quarantine_s`

An endpoint is also quarantined if it flaps, that is, if its tunnels repeatedly break soon after connecting. The only
endpoint of a cell, or any endpoint of a cell without writers, is in outage mode instead. Its backoff is at most 2 s,
no quarantine begins, and one that began earlier is ignored.

A successful dial or probe ends the backoff and the quarantine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from segue.backoff import Backoff
from segue_router.tunnel_pool.core.model import Cell, Endpoint, EndpointKey, PoolBugError, RandomSource, WriterId
from segue_router.tunnel_pool.core.policy import PoolPolicy

FAST_RETRIES = 16  # Failed dials that are retried within `FAST_RETRY_S` before backoff starts.
FAST_RETRY_S = 0.2
RECONNECT_MIN_S = 0.5
RECONNECT_MAX_S = 30.0
OUTAGE_RECONNECT_MAX_S = 2.0
DIALS_PER_CELL = 8  # The maximum number of dials in flight to the endpoints of one cell.
FLAP_S = 20.0  # A tunnel that breaks before this age counts as a flap.
UNREACHABLE_FAILURES = 3  # Consecutive failed dials after which the operator is told.
QUARANTINE_FLAPS = 2  # Consecutive flaps that start a quarantine.
QUARANTINE_FAILURES = 24  # Consecutive failed dials that start a quarantine.


def redial_delay_s(failures: int, outage: bool, rng: RandomSource) -> float:
    """Return the delay before the next dial after `failures` consecutive failures (at least 1).

    Full jitter keeps routers that lost the same worker from reconnecting simultaneously.
    """
    if failures <= FAST_RETRIES:
        return rng.uniform(0.0, FAST_RETRY_S)
    ceiling = OUTAGE_RECONNECT_MAX_S if outage else RECONNECT_MAX_S
    backoff = Backoff(RECONNECT_MIN_S, ceiling, jitter=1.0)
    return backoff.delay_s(failures - FAST_RETRIES, rng.uniform(0.0, 1.0))


@dataclass(frozen=True, slots=True)
class Dial:
    """A dial in flight. The new writer may join only `generation`. `replaces` is the writer that it will replace."""

    writer: WriterId
    endpoint: Endpoint
    generation: int
    replaces: WriterId | None = None


@dataclass(frozen=True, slots=True)
class DialRequest:
    """A dial that the pool needs, before rate limits are applied."""

    endpoint: Endpoint
    generation: int
    replaces: WriterId | None = None


class AllowedDials(NamedTuple):
    """The requests that may start now, in order, and when the next backoff ends if a request waits for one."""

    requests: list[DialRequest]
    retry_at: float | None


@dataclass(slots=True)
class DialHistory:
    """The recent failures of one endpoint."""

    failures: int = 0  # Consecutive failed dials.
    flaps: int = 0  # Consecutive writers that broke shortly after connecting.
    last_flap_at: float = float("-inf")
    next_dial_at: float = float("-inf")  # The end of the backoff.
    failed_at: float = float("-inf")  # The time of the last failed dial or lost writer.
    quarantined_until: float | None = None


@dataclass(slots=True)
class RefillCounts:
    """Cumulative counts for telemetry."""

    dials: int = 0
    failures: int = 0
    flaps: int = 0
    quarantines: int = 0


class Refill:
    """Tracks the dials in flight and each endpoint's backoff and quarantine."""

    def __init__(self) -> None:
        self.dials: dict[WriterId, Dial] = {}
        self.counts = RefillCounts()
        self._by_endpoint: dict[EndpointKey, dict[WriterId, Dial]] = {}
        self._histories: dict[EndpointKey, DialHistory] = {}
        self._last_writer = 0

    def begin(self, request: DialRequest) -> Dial:
        """Assign a writer id to a request and record the dial as in flight."""
        self._last_writer += 1
        dial = Dial(self._last_writer, request.endpoint, request.generation, request.replaces)
        self.dials[dial.writer] = dial
        self._by_endpoint.setdefault(request.endpoint.key, {})[dial.writer] = dial
        self.counts.dials += 1
        return dial

    def end(self, writer: WriterId) -> Dial | None:
        """Remove and return a finished dial, or return None if it is not in flight."""
        dial = self.dials.pop(writer, None)
        if dial is not None:
            siblings = self._by_endpoint[dial.endpoint.key]
            del siblings[writer]
            if not siblings:
                del self._by_endpoint[dial.endpoint.key]
        return dial

    def record_connected(self, key: EndpointKey) -> None:
        """Clear the endpoint's backoff and quarantine after a successful dial."""
        history = self._history(key)
        history.failures = 0
        history.next_dial_at = float("-inf")
        history.quarantined_until = None

    def record_failed_dial(
        self, key: EndpointKey, policy: PoolPolicy, outage: bool, rng: RandomSource, now: float
    ) -> bool:
        """Record a failed dial. Return True if the endpoint is quarantined as a result."""
        self.counts.failures += 1
        history = self._history(key)
        history.failures += 1
        history.failed_at = now
        history.next_dial_at = now + redial_delay_s(history.failures, outage, rng)
        if outage or history.failures < QUARANTINE_FAILURES:
            return False
        self._quarantine(history, policy, now)
        return True

    def record_lost_writer(
        self, key: EndpointKey, opened_at: float, policy: PoolPolicy, outage: bool, rng: RandomSource, now: float
    ) -> bool:
        """Record a broken tunnel. Return True if the endpoint is quarantined as a result.

        Tunnels that break together count as one flap, because only a tunnel opened after the last flap adds another.
        """
        history = self._history(key)
        history.failed_at = now
        history.next_dial_at = max(history.next_dial_at, now + rng.uniform(0.0, FAST_RETRY_S))

        if now - opened_at >= FLAP_S:
            history.flaps = 0  # The tunnel was stable.
            return False
        if opened_at < history.last_flap_at:
            return False  # The tunnel was already open at the last flap, so it belongs to that one.

        self.counts.flaps += 1
        history.flaps += 1
        history.last_flap_at = now
        if outage:
            # In place of a quarantine, skip the fast retries and back off further with each flap.
            delay_s = redial_delay_s(FAST_RETRIES + history.flaps, outage=True, rng=rng)
            history.next_dial_at = max(history.next_dial_at, now + delay_s)
            return False
        if history.flaps < QUARANTINE_FLAPS:
            return False
        self._quarantine(history, policy, now)
        return True

    def record_worker_shutdown(self, key: EndpointKey, now: float) -> None:
        """Delay the redial of a worker that is shutting down, because it may briefly still accept connections."""
        history = self._history(key)
        history.failed_at = now
        history.next_dial_at = max(history.next_dial_at, now + RECONNECT_MIN_S)

    def reset(self, key: EndpointKey) -> None:
        """Forget the endpoint's failures, for example after a worker restart or a successful probe."""
        self._histories.pop(key, None)

    def quarantined(self, key: EndpointKey, now: float) -> bool:
        """Return whether the endpoint is in quarantine."""
        history = self._histories.get(key)
        return history is not None and history.quarantined_until is not None and now < history.quarantined_until

    def keeps_failing(self, key: EndpointKey, now: float) -> bool:
        """Return whether the endpoint has used up its fast retries or is quarantined."""
        history = self._histories.get(key)
        return history is not None and (history.failures > FAST_RETRIES or self.quarantined(key, now))

    def blocked_until(self, key: EndpointKey, outage: bool) -> float:
        """Return the earliest time of the next dial. An endpoint in `outage` mode ignores its quarantine."""
        history = self._histories.get(key)
        if history is None:
            return float("-inf")
        if outage:
            return min(history.next_dial_at, history.failed_at + OUTAGE_RECONNECT_MAX_S)
        return max(history.next_dial_at, history.quarantined_until or float("-inf"))

    def failures(self, key: EndpointKey) -> int:
        """Return the endpoint's number of consecutive failed dials."""
        history = self._histories.get(key)
        return history.failures if history is not None else 0

    def of_endpoint(self, key: EndpointKey) -> list[Dial]:
        """Return the endpoint's dials in flight."""
        return list(self._by_endpoint.get(key, {}).values())

    def has_capacity(self, cells: Collection[Cell]) -> bool:
        """Return whether each of these cells has fewer than `DIALS_PER_CELL` dials in flight."""
        for cell in cells:
            in_flight = [dial for dial in self.dials.values() if cell in dial.endpoint.cells]
            if len(in_flight) >= DIALS_PER_CELL:
                return False
        return True

    def select_allowed(
        self, requests: Sequence[DialRequest], now: float, outage: Collection[EndpointKey] = ()
    ) -> AllowedDials:
        """Select the requests that backoff and the concurrency limits allow to start now. This starts none of them.

        Earlier requests take precedence. `outage` lists the endpoints in outage mode.
        """
        per_cell: Counter[Cell] = Counter(cell for dial in self.dials.values() for cell in dial.endpoint.cells)
        per_endpoint: Counter[EndpointKey] = Counter(dial.endpoint.key for dial in self.dials.values())
        chosen: list[DialRequest] = []
        retry_at: float | None = None
        for request in requests:
            key = request.endpoint.key
            cells = request.endpoint.cells

            # A request must wait if:
            # 1. its endpoint is in backoff or quarantine;
            # 2. one of its cells has `DIALS_PER_CELL` dials in flight; or
            # 3. the endpoint's last dial failed and another is in flight. One at a time shows whether it is back.
            until = self.blocked_until(key, outage=key in outage)
            if now < until:
                retry_at = until if retry_at is None else min(retry_at, until)
                continue
            if any(per_cell[cell] >= DIALS_PER_CELL for cell in cells):
                continue
            if per_endpoint[key] and self.failures(key):
                continue

            per_cell.update(cells)
            per_endpoint[key] += 1
            chosen.append(request)
        return AllowedDials(chosen, retry_at)

    def check(self) -> None:
        """Raise PoolBugError if the dials and their index disagree."""
        for writer, dial in self.dials.items():
            if writer != dial.writer or writer > self._last_writer:
                raise PoolBugError(f"dial {dial.writer} is stored under id {writer} (last id: {self._last_writer})")
        indexed = {writer for dials in self._by_endpoint.values() for writer in dials}
        if indexed != set(self.dials):
            raise PoolBugError(f"dials {sorted(self.dials)} are in flight, but the index has {sorted(indexed)}")

    def _history(self, key: EndpointKey) -> DialHistory:
        return self._histories.setdefault(key, DialHistory())

    def _quarantine(self, history: DialHistory, policy: PoolPolicy, now: float) -> None:
        history.quarantined_until = now + policy.quarantine_s
        history.flaps = 0
        self.counts.quarantines += 1
