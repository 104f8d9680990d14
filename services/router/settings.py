"""Settings of the router; see libs.service.settings for where they may be given."""

from __future__ import annotations

import math
from typing import ClassVar

from pydantic import Field, field_validator

from libs.controller.knobs import DiscoveryKnobs, RouterKnobs
from libs.controller.routing.knobs import ROUTING_KNOBS, FactKnobs, RoutingKnobs
from libs.pool.policy import PoolPolicy
from libs.service.settings import Address, ServiceSettings


def _weights(pairs: tuple[str, ...]) -> dict[str, float]:
    found: dict[str, float] = {}
    for pair in pairs:
        tenant, _, text = pair.rpartition("=")
        try:
            weight = float(text)
        except ValueError:
            weight = math.nan
        if not tenant or tenant in found or not 0 < weight < math.inf:
            raise ValueError(f"{pair!r}: expected TENANT=WEIGHT, each tenant once, with a weight above 0")
        found[tenant] = weight
    return found


class RouterSettings(ServiceSettings):
    """The router: assigns each request to one worker at a time."""

    service: ClassVar[str] = "router"

    listen: Address = Field("127.0.0.1:7000", description="Address of the Router service; port 0 takes any free one")
    catalog: Address = Field(description="Catalog as HOST:PORT")
    catalog_wait_s: float = Field(
        30.0, gt=0, le=3_600, description="Seconds the catalog may stay away at the start before that is an error"
    )
    heartbeat_expiry_s: float = Field(
        5.0, ge=0.1, le=600, description="Seconds without a heartbeat after which a worker counts as lost"
    )
    offer_timeout_ms: float = Field(
        500.0, ge=1, le=60_000, description="Longest wait for the answer to an offer, in ms, before the next candidate"
    )
    offers_unanswered: int = Field(
        8, ge=1, le=10_000, description="Offers one worker may leave unanswered; more requests for it are held"
    )
    lookup_budget_ms: float = Field(
        50.0, ge=0, le=10_000, description="Longest wait for the catalog's chunk facts, in ms, before deciding without"
    )
    names_refresh_s: float = Field(
        5.0, gt=0, le=300, description="Seconds between two looks at what the served names in use stand for"
    )
    default_deadline_s: float = Field(
        600.0, gt=0, le=86_400, description="Longest time, in seconds, of a request that brings no deadline"
    )
    attempts: int = Field(
        6,
        ge=1,
        le=100,
        description="Attempts that failed without progress before a request fails; an offer nobody answered is none",
    )
    worker_losses: int = Field(
        2, ge=1, le=100, description="Workers a request may lose before it fails; also the crashes that rest a prompt"
    )
    prompt_rest_s: float = Field(
        600.0, ge=0, le=86_400, description="Seconds a prompt rests that was outstanding when its workers were lost"
    )
    queue: int = Field(1_024, ge=0, description="Requests that may wait for capacity")
    queue_per_tenant: int = Field(128, ge=0, description="Of them, of one tenant")
    tenant_weights: tuple[str, ...] = Field(
        (), description="Shares of the work while requests wait, as TENANT=WEIGHT; a tenant that is not named has 1"
    )
    prefix_copies: int = Field(
        ROUTING_KNOBS.prefix_copies, ge=1, description="Workers that may compute one long prefix at a time"
    )
    coalesce_min_prefill_ms: float = Field(
        ROUTING_KNOBS.coalesce_min_prefill_ms,
        gt=0,
        description="Computing time, in ms, from which on a prefix is waited for",
    )
    max_requests: int = Field(0, ge=0, description="Requests taken at once from all ingresses; 0: no ceiling")
    facts: int = Field(200_000, ge=0, description="Chunk facts remembered; the least recently used goes first")
    decisions_queue: int = Field(
        10_000, ge=0, description="Decisions that may wait to be appended at the catalog; the oldest goes; 0: none is"
    )
    decisions_interval_s: float = Field(
        5.0, ge=0, le=3_600, description="Longest wait, in seconds, of a decision before its batch is appended"
    )
    decisions_kept: int = Field(4_096, ge=0, description="Decisions kept in memory; the oldest goes first")
    pool: PoolPolicy = Field(default_factory=PoolPolicy, description="Tunnel pool between the router and its workers")

    @field_validator("tenant_weights")
    @classmethod
    def _check_weights(cls, pairs: tuple[str, ...]) -> tuple[str, ...]:
        _weights(pairs)
        return pairs

    def router_knobs(self) -> RouterKnobs:
        """The machine's numbers."""
        return RouterKnobs(
            offer_timeout_ms=self.offer_timeout_ms,
            max_inflight_offers=self.offers_unanswered,
            default_deadline_ms=self.default_deadline_s * 1_000,
            max_attempts=self.attempts,
            max_worker_losses=self.worker_losses,
            prompt_crashes=self.worker_losses,
            prompt_quarantine_ms=self.prompt_rest_s * 1_000,
            max_queue_size=self.queue,
            max_queue_size_per_tenant=self.queue_per_tenant,
            tenant_weights=tuple(_weights(self.tenant_weights).items()),
        )

    def policy_knobs(self) -> RoutingKnobs:
        """The policy's numbers. None that a ranking hangs on: a recorded decision is replayed without settings."""
        return RoutingKnobs(
            prefix_copies=self.prefix_copies,
            coalesce_min_prefill_ms=self.coalesce_min_prefill_ms,
        )

    def discovery_knobs(self) -> DiscoveryKnobs:
        """The discovery registry's numbers."""
        return DiscoveryKnobs(expiry_ms=self.heartbeat_expiry_s * 1_000)

    def fact_knobs(self) -> FactKnobs:
        """The fact cache's numbers."""
        return FactKnobs(nodes=self.facts)
