"""The bursts that are in progress. A burst is a run of requests that share a long, new prefix.

`bursts` decides whether a request starts or joins one. `Fleet` records each such offer here, so that later plans can
see which workers the burst's requests have gone to. Times are ms on the router's clock.
"""

from __future__ import annotations

from collections.abc import Sequence

from segue.continuation import chain as chains
from segue_router.routing.feedback import Burst

_MAX_BURSTS = 4_096


class ActiveBursts:
    """The recent bursts, by key. A burst's key is the hash of a chunk that all its requests contain."""

    def __init__(self) -> None:
        self._bursts: dict[str, Burst] = {}  # Oldest first.

    def find(self, chunks: Sequence[chains.Node], now_ms: float) -> Burst | None:
        """Return the unexpired burst to which a prompt with these chunks belongs."""
        for chunk in chunks:
            burst = self._bursts.get(chunk.hash)
            if burst is not None and now_ms < burst.expires_ms:
                return burst
        return None

    def record_offer(self, burst: Burst, request_id: str, worker: str, now_ms: float) -> None:
        """Count an offer in the burst that its plan names, and add that burst if it is new."""
        self._drop_old_bursts(now_ms)
        if now_ms < burst.expires_ms:  # It may have expired since the plan was made.
            # If another plan has started a burst with the same key meanwhile, the offer counts in that one.
            burst = self._bursts.setdefault(burst.key, burst)
        burst.record(request_id, worker)

    def _drop_old_bursts(self, now_ms: float) -> None:
        """Drop the oldest burst for as long as it has expired or the table is full."""
        while self._bursts:
            oldest = next(iter(self._bursts.values()))
            if now_ms < oldest.expires_ms and len(self._bursts) < _MAX_BURSTS:
                break
            del self._bursts[oldest.key]
