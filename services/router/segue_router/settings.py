"""Router configuration. `segue.service.settings_loader` loads it from flags, the environment and a file."""

from __future__ import annotations

import math
from typing import Annotated, ClassVar

from pydantic import Field, field_validator

from segue.service.settings import Address, Addresses, Group, ServiceSettings
from segue_router.controller.config import RouterConfig
from segue_router.routing.config import DiscoveryConfig, FactConfig
from segue_router.tunnel_pool.core.policy import PoolPolicy

QUEUEING = Group("Admission and queueing")
ROUTING = Group("Routing")
FAILURES = Group("Timeouts and retries")

_MISSED_HEARTBEAT_MS = 1_250.0  # Workers send one every 0.9 to 1.1 s.


def _parse_tenant_weights(pairs: tuple[str, ...]) -> dict[str, float]:
    """Parse tenant weights such as "gold=2". Raises ValueError."""
    weights: dict[str, float] = {}
    for pair in pairs:
        tenant, _, text = pair.rpartition("=")
        try:
            weight = float(text)
        except ValueError:
            weight = math.nan  # It fails the check below.
        is_new_tenant = bool(tenant) and tenant not in weights
        if not is_new_tenant or not 0 < weight < math.inf:
            raise ValueError(f"{pair!r}: expected TENANT=WEIGHT, each tenant once, with a weight above 0")
        weights[tenant] = weight
    return weights


class RouterSettings(ServiceSettings):
    """The router assigns each request to the worker on which answers should finish soonest."""

    service: ClassVar[str] = "router"

    listen: Address = Field("127.0.0.1:7000", description="Address of the gRPC API; port 0 picks a free port")
    catalog: Addresses = Field(description="HOST:PORT of the catalog, or of several, separated by commas")

    max_queue_wait_s: Annotated[float, QUEUEING] = Field(
        15.0, ge=0, le=86_400, description="Predicted or real queue wait at which a new request gets 429"
    )
    max_queue_size: Annotated[int, QUEUEING] = Field(
        1_024, ge=0, description="Maximum requests ahead of a new one in the router's fair queue"
    )
    tenant_weights: Annotated[tuple[str, ...], QUEUEING] = Field(
        (), description="Shares of a busy cluster as TENANT=WEIGHT; unlisted tenants have weight 1"
    )

    lookup_budget_ms: Annotated[float, ROUTING] = Field(
        50.0,
        ge=0,
        le=10_000,
        description="Wait for a catalog chunk lookup before routing without it, in ms. Long prompts wait longer",
    )
    fact_cache_size: Annotated[int, ROUTING] = Field(
        200_000, ge=0, description="Capacity of the LRU cache of catalog chunk entries"
    )

    offer_timeout_ms: Annotated[float, FAILURES] = Field(
        500.0, ge=1, le=60_000, description="Maximum wait for a worker's reply before trying the next candidate, in ms"
    )
    heartbeat_expiry_s: Annotated[float, FAILURES] = Field(
        5.0,
        ge=0.1,
        le=600,
        description="Seconds without a heartbeat or other message after which a worker is unavailable. Its streams "
        "begin to move after a quarter of this, or 1.25 s if that is longer",
    )

    pool: PoolPolicy = Field(default_factory=PoolPolicy, description="Tunnel pool between the router and its workers")

    @field_validator("tenant_weights")
    @classmethod
    def _check_weights(cls, pairs: tuple[str, ...]) -> tuple[str, ...]:
        _parse_tenant_weights(pairs)
        return pairs

    def router_config(self) -> RouterConfig:
        """Return the parameters of the router state machine."""
        return RouterConfig(
            offer_timeout_ms=self.offer_timeout_ms,
            max_queue_size=self.max_queue_size,
            max_queue_wait_ms=self.max_queue_wait_s * 1_000,
            tenant_weights=tuple(_parse_tenant_weights(self.tenant_weights).items()),
        )

    def discovery_config(self) -> DiscoveryConfig:
        """Return the parameters of worker discovery."""
        expiry_ms = self.heartbeat_expiry_s * 1_000
        return DiscoveryConfig(expiry_ms=expiry_ms, unresponsive_ms=max(_MISSED_HEARTBEAT_MS, expiry_ms / 4))

    def fact_config(self) -> FactConfig:
        """Return the parameters of the chunk entry cache."""
        return FactConfig(max_entries=self.fact_cache_size)
