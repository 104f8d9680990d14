"""Tunable parameters of routing, of the router's cache of catalog lookups, and of worker discovery."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RoutingConfig:
    """Parameters of routing.

    Attributes:
        shortlist_size: Workers per model variant that are scored exactly.
        max_ranked: Candidates kept in a plan.
        settle_ms: A heartbeat received this long after an offer was accepted is assumed to include that assignment.
    """

    shortlist_size: int = 12
    max_ranked: int = 16
    settle_ms: float = 10.0


@dataclass(frozen=True, slots=True)
class FactConfig:
    """Parameters of `fact_cache.FactCache`.

    Attributes:
        max_entries: Maximum number of cached chunk entries; 0 disables the cache.
        ttl_ms: Age at which an entry should be looked up again, because its chunk may have been deleted.
    """

    max_entries: int = 200_000
    ttl_ms: float = 5_000.0


@dataclass(frozen=True, slots=True)
class DiscoveryConfig:
    """Parameters of `discovery.WorkerTracker`.

    Attributes:
        expiry_ms: Time without a heartbeat or any other frame after which a worker is unavailable.
        workers_remembered: Departed workers whose last epoch is kept to reject delayed heartbeats.
        unresponsive_ms: Time without any frame after which a worker is unresponsive, and its streams are handed over.
    """

    expiry_ms: float = 5_000.0
    workers_remembered: int = 65_536
    unresponsive_ms: float = 1_250.0

    @property
    def engine_expiry_ms(self) -> float:
        """The silence of a remote server after which its requests move. Its worker reports a silence a little late."""
        return 0.75 * self.expiry_ms


ROUTING_CONFIG = RoutingConfig()
FACT_CONFIG = FactConfig()
DISCOVERY_CONFIG = DiscoveryConfig()
