"""Schedule probes, which are test connections to quarantined endpoints.

`PoolCore` calls `Probes.start_due` in each reconciliation, and `TunnelPool` opens the connections. A successful probe
ends the quarantine early. A failed probe has no effect, so probing never prolongs an outage.
"""

from __future__ import annotations

from collections.abc import Iterable

from segue_router.tunnel_pool.core.model import EndpointKey

PROBE_INTERVAL_S = 60.0


class Probes:
    """Tracks the probes in flight, and when each endpoint's next probe is due."""

    def __init__(self) -> None:
        self.in_flight: set[EndpointKey] = set()
        self._last_probe_at: dict[EndpointKey, float] = {}

    def start_due(self, eligible: Iterable[EndpointKey], now: float) -> list[EndpointKey]:
        """Return the endpoints to probe now, and mark their probes as in flight.

        Args:
            eligible: The quarantined endpoints that have neither a writer nor a dial. An endpoint is probed every
                `PROBE_INTERVAL_S`, counted from the call in which it first appears here.
            now: The current time.
        """
        eligible = dict.fromkeys(eligible)
        # Forget the endpoints that are no longer eligible, so that their interval starts afresh next time.
        for key in [key for key in self._last_probe_at if key not in eligible and key not in self.in_flight]:
            del self._last_probe_at[key]

        due = []
        for key in eligible:
            since = self._last_probe_at.setdefault(key, now)
            if now - since >= PROBE_INTERVAL_S and key not in self.in_flight:
                self._last_probe_at[key] = now
                self.in_flight.add(key)
                due.append(key)
        return due

    def record_ended(self, key: EndpointKey) -> None:
        """Record that a probe has finished."""
        self.in_flight.discard(key)
