"""Counts of dropped messages and of closed routes and tunnels, which the router exports to Prometheus."""

from collections import Counter
from dataclasses import dataclass, field

DROP_REASONS = (
    "no_route",  # A payload arrived for an unknown route.
    "channel_closed",  # A payload arrived for a route that had been closed.
    "channel_full",  # A send was refused because the send queue was full.
    "too_many_routes",  # A route was refused because of `max_connections`.
)


@dataclass(slots=True)
class Counters:
    """Cumulative counts shared by a registry and its tunnels, each keyed by reason."""

    dropped: dict[str, int] = field(default_factory=lambda: dict.fromkeys(DROP_REASONS, 0))
    routes_closed: Counter[str] = field(default_factory=Counter)
    tunnels_closed: Counter[str] = field(default_factory=Counter)
