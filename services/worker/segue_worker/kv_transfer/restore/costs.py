"""Estimates the cost of restoring KV cache from each tier. Heartbeats send it to routers for their TTFT predictions.

A tier's own meter times only its reads. A restore also pays for lookups, thread handoffs and competing with decode for
the CPU, which is nearly all of the cost for RAM. The estimate therefore comes from complete restores where possible,
minus the copy to the device, which is reported separately.

An overestimate would keep routers from choosing the tier, and so would never be corrected. Measurements of complete
restores therefore expire, and the tier's own meter applies again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence

from cachetools import TTLCache

from segue.continuation.layout import Layout
from segue.protocol.messages import PrefillCost, Tier, TierCost, prefill_ms_per_token
from segue_worker.read_cost import CostMeter, ReadCost

NEVER_BREAKS_EVEN = 1 << 20
"""A break-even length in tokens that exceeds any context."""

_MEASUREMENT_TTL_S = 120.0
_MIN_RESTORE_MS = 0.01
# One sample cannot separate latency from bandwidth, so this share of it is assumed to be latency.
_INITIAL_LATENCY_SHARE = 0.2


class RestoreCosts:
    """The current costs of restoring and of prefilling. Use it on the event loop only.

    Args:
        layout: The model's layer groups.
        read_meters: Each tier's own read cost.
        load_meter: The cost of copying from host memory to the device.
        prefill: Returns the engine's current prefill costs.
        clock: Monotonic time in seconds.
    """

    def __init__(
        self,
        layout: Layout,
        read_meters: Mapping[Tier, CostMeter],
        load_meter: CostMeter,
        prefill: Callable[[], Sequence[PrefillCost]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.prefill = prefill
        self._layout = layout
        self._read_meters = read_meters
        self._load_meter = load_meter
        self._restore_meters: TTLCache[Tier, CostMeter] = TTLCache(len(Tier), _MEASUREMENT_TTL_S, clock)

    def observe(self, bytes_by_tier: Mapping[Tier, int], elapsed_ms: float) -> None:
        """Record a complete restore. Its slowest tier is charged with the time that the others do not explain."""
        sizes = {tier: size for tier, size in bytes_by_tier.items() if size > 0 and tier in self._read_meters}
        if not sizes:
            return
        slowest = max(sizes)
        explained_ms = self._load_meter.estimate().predict_ms(sum(sizes.values()))
        explained_ms += sum(self.estimate(tier).predict_ms(size) for tier, size in sizes.items() if tier != slowest)
        tier_ms = max(_MIN_RESTORE_MS, elapsed_ms - explained_ms)
        meter = self._restore_meters.get(slowest)
        if meter is None:
            latency_ms = _INITIAL_LATENCY_SHARE * tier_ms
            meter = CostMeter(ReadCost(latency_ms, sizes[slowest] / (tier_ms - latency_ms)))
        meter.observe(sizes[slowest], tier_ms)
        self._restore_meters[slowest] = meter  # Storing it again restarts its expiry.

    def estimate(self, tier: Tier) -> ReadCost:
        """Return the cost of restoring from a tier, without the copy to the device."""
        return self._restore_meters.get(tier, self._read_meters[tier]).estimate()

    def tier_costs(self) -> list[TierCost]:
        """Return the cost of each tier that has been measured. `Tier.GPU` stands for the copy to the device."""
        prefill, load = self.prefill(), self._load_meter.estimate()
        costs = [TierCost(Tier.GPU, load.latency_ms, load.bytes_per_ms)] if load.samples else []
        for tier, meter in sorted(self._read_meters.items()):
            if meter.estimate().samples:
                read = self.estimate(tier)
                break_even = break_even_tokens(self._layout, read, load, prefill)
                costs.append(TierCost(tier, read.latency_ms, read.bytes_per_ms, break_even))
        return costs


def break_even_tokens(layout: Layout, read: ReadCost, load: ReadCost, prefill: Sequence[PrefillCost]) -> int:
    """Find the shortest prefix that is faster to restore than to prefill, to within an eighth.

    Returns:
        A length in tokens, 0 if prefill has not been measured, or `NEVER_BREAKS_EVEN`.
    """
    if not prefill:
        return 0
    tokens = step = layout.chunking.tail_tokens
    while tokens < NEVER_BREAKS_EVEN:
        size = layout.restore_bytes(tokens)
        if read.predict_ms(size) + load.predict_ms(size) < tokens * prefill_ms_per_token(prefill, tokens):
            return tokens
        tokens += max(1, tokens // 8 // step) * step
    return NEVER_BREAKS_EVEN
