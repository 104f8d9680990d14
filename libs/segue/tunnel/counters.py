"""Statistics of tunnel traffic, which the services export to Prometheus.

A *route* is one request's stream on a tunnel, the long-lived connection that many requests share.
"""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class Counters:
    """Cumulative counts shared by a registry and its tunnels. The `Counter` fields are keyed by reason."""

    frames_sent: int = 0
    frames_received: int = 0
    items_sent: int = 0
    items_received: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    # Received payloads that were dropped because their route was unknown or already closed.
    no_route: int = 0
    channel_closed: int = 0
    # Sends refused because the send queue was full, and routes refused because of `max_connections`.
    channel_full: int = 0
    too_many_routes: int = 0
    # Payloads that were merged into a buffered neighbour.
    merged: int = 0
    # Exceptions raised by application callbacks.
    handler_errors: int = 0
    # Close replies to unknown routes that were skipped because too many were already queued.
    refusals_suppressed: int = 0
    routes_opened: int = 0
    tunnels_opened: int = 0
    corrupt: Counter[str] = field(default_factory=Counter)
    routes_closed: Counter[str] = field(default_factory=Counter)
    tunnels_closed: Counter[str] = field(default_factory=Counter)
    degraded: Counter[str] = field(default_factory=Counter)
