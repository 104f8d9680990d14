"""The tunnel pool's settings: the router's `[router.pool]` config table, which SetPoolPolicy changes at run time.

A *writer* is one tunnel to a worker endpoint, a *route* is one request on a tunnel, and a *cell* is the set of
endpoints that serve one model in one zone. Names that end in `_s` are in seconds.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from .model import Cell

DEFAULT_FORCE_CLOSE_S = 300.0


class FloorMode(StrEnum):
    """How the target number of tunnels per endpoint (the floor) is chosen."""

    STATIC = "static"
    ADAPTIVE = "adaptive"


class StaleMode(StrEnum):
    """How long old tunnels may serve the endpoints that a new generation of tunnels failed to reach."""

    NEVER = "never"  # Such a generation is not committed.
    TTL = "ttl"
    ALWAYS = "always"


class PickMode(StrEnum):
    """How one of several equally healthy tunnels is chosen for a new route."""

    ROUND_ROBIN = "round-robin"
    TWO_CHOICES = "two-choices"


class NoCoverage(StrEnum):
    """How a request is handled when no tunnel is available for it."""

    HOLD = "hold"  # Wait for a tunnel.
    DIRECT = "direct"  # Bypass the pool with a dedicated RPC.
    FAIL = "fail"


class PoolPolicy(BaseModel):
    """Settings of the tunnel pool between a router and its workers."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    # Number of tunnels (floor.py)
    writers_per_endpoint: int = Field(default=2, ge=1, description="Tunnels to each worker endpoint")
    writers_max: int = Field(default=0, ge=0, description="Cap on the target number of tunnels; 0 means no cap")
    writers_per_core_max: int = Field(
        default=64, ge=0, description="Cap on the target number of tunnels per CPU core; 0 means no cap"
    )
    cores: int = Field(default=0, ge=0, description="CPU cores counted for writers_per_core_max; 0 detects them")
    survivability_min: int = Field(
        default=1, ge=1, description="Tunnels that each cell (model and zone) keeps, regardless of the caps"
    )
    floor_mode: FloorMode = Field(
        default=FloorMode.ADAPTIVE, description="Keep a fixed number of tunnels (static) or fewer when idle (adaptive)"
    )
    idle_writers_per_endpoint: int = Field(default=1, ge=1, description="Tunnels to each endpoint of an idle cell")
    idle_s: float = Field(default=90.0, ge=0, description="Time without requests after which a cell is idle")
    recovery_grace_s: float = Field(
        default=180.0, ge=0, description="Time without shrinking after a cell becomes busy or regains an endpoint"
    )

    # Routes and tunnel health (libs/segue/tunnel)
    max_connections: int = Field(default=0, ge=0, description="Maximum open routes in total; 0 means no limit")
    route_items: int = Field(default=768, ge=4, description="Maximum messages buffered per route")
    route_bytes: int = Field(default=8 << 20, ge=4096, description="Maximum bytes buffered per route")
    route_congested_s: float = Field(default=2.0, ge=0, description="Time after which a congested route is dropped")
    keepalive_s: float = Field(default=8.0, ge=0.01, description="Interval between pings on a tunnel")
    keepalive_jitter_s: float = Field(default=2.0, ge=0, description="Maximum random deviation from keepalive_s")
    degraded_ping_multiple: float = Field(
        default=4.0, ge=1, description="Multiple of the median ping time above which a tunnel is degraded"
    )
    degraded_clear_pings: int = Field(
        default=3, ge=1, description="Consecutive good pings after which a degraded tunnel is healthy again"
    )

    # Dialing and recovery (refill.py, replacement.py)
    connect_timeout_s: float = Field(default=3.0, ge=0.01, description="Timeout from a dial to the first frame")
    fast_retries: int = Field(default=16, ge=0, description="Failed dials that are retried before backoff starts")
    fast_retry_s: float = Field(default=0.2, ge=0, description="Maximum delay before a fast retry")
    reconnect_min_s: float = Field(default=0.5, ge=0.001, description="Initial delay of the exponential backoff")
    reconnect_max_s: float = Field(default=30.0, ge=0.001, description="Maximum delay of the exponential backoff")
    dials_per_cell: int = Field(default=8, ge=1, description="Maximum concurrent dials per cell")
    flap_s: float = Field(default=20.0, ge=0, description="A tunnel that breaks before this age counts as a flap")
    flap_limit: int = Field(default=2, ge=1, description="Consecutive flaps that quarantine an endpoint")
    quarantine_failures: int = Field(
        default=24, ge=1, description="Consecutive failed dials that quarantine an endpoint"
    )
    quarantine_s: float = Field(default=25.0, ge=0, description="Time for which a quarantined endpoint is not dialed")
    outage_mode: bool = Field(
        default=True, description="Use a short backoff and no quarantine in cells with one endpoint or no tunnel"
    )
    outage_reconnect_max_s: float = Field(default=2.0, ge=0.001, description="Maximum backoff delay in outage mode")
    cell_refill: bool = Field(
        default=True, description="Compensate for an unreachable endpoint with more tunnels to the rest of its cell"
    )
    shadow_writers: int = Field(default=0, ge=0, description="Spare tunnels to the only endpoint of a cell")
    shadow_rotation_s: float = Field(
        default=900.0, ge=0, description="Interval at which a spare tunnel is replaced; 0 means never"
    )
    probes: bool = Field(default=True, description="Probe endpoints that are quarantined or have a floor of zero")
    probe_interval_s: float = Field(default=60.0, ge=0.01, description="Interval between probes of an endpoint")
    replace_degraded_s: float = Field(
        default=0.0, ge=0, description="Time after which a degraded tunnel is replaced; 0 means never"
    )

    # Draining (inventory.py)
    drain_ttl_s: float = Field(default=90.0, ge=0, description="Time after which a draining tunnel logs a warning")
    force_close_s: float = Field(
        default=0.0, ge=0, description="Time, at least drain_ttl_s, until a draining tunnel is closed; 0 means 300"
    )
    drain_threshold: int = Field(
        default=32, ge=0, description="Maximum draining tunnels per cell; beyond it the oldest are closed"
    )

    # Generations (generation.py)
    close_covered: bool = Field(
        default=False, description="Close the tunnels that a new generation replaces instead of draining them"
    )
    min_fresh_ratio: float = Field(
        default=0.8, ge=0, le=1, description="Fraction of the endpoint map that a new generation must cover"
    )
    stale_mode: StaleMode = Field(
        default=StaleMode.TTL, description="Whether old tunnels fill a new generation's gaps: never, ttl or always"
    )
    stale_ttl_s: float = Field(default=90.0, ge=0, description="Time for which old tunnels fill gaps in mode ttl")
    pending_ttl_s: float = Field(default=1800.0, ge=1, description="Time until an uncommitted generation expires")
    reinit_interval_s: float = Field(
        default=900.0, ge=0, description="Interval at which all tunnels are replaced; 0 means never"
    )
    reinit_jitter: float = Field(
        default=0.1, ge=0, le=1, description="Maximum random deviation from reinit_interval_s, as a fraction"
    )

    # Endpoint map (endpoints.py)
    map_stable_snapshots: int = Field(
        default=2, ge=1, description="Consecutive equal reads before a changed endpoint map is accepted"
    )
    map_coalesce_s: float = Field(default=0.2, ge=0.001, description="Window in which map changes are coalesced")
    map_unsettled_s: float = Field(
        default=10.0, ge=0, description="Time after which a map that keeps changing is accepted anyway"
    )
    endpoint_grace_s: float = Field(
        default=30.0,
        ge=0,
        description="Time for which a worker missing from the map keeps its tunnels; use twice the catalog's lease TTL",
    )

    # Tunnel selection (selection.py)
    pick_mode: PickMode = Field(
        default=PickMode.TWO_CHOICES, description="How a route's tunnel is chosen: round-robin or two-choices"
    )
    pick_sample: int = Field(default=3, ge=2, description="Tunnels sampled in mode two-choices")

    # Readiness and admission (readiness.py)
    required_cells: tuple[Cell, ...] = Field(
        default=(), description="Cells (FINGERPRINT@ZONE) required for readiness; empty means all cells in the map"
    )
    serve_partial: bool = Field(default=True, description="Report ready while only some cells have tunnels")
    partial_after_s: float = Field(
        default=10.0, ge=0, description="Time to wait for all cells at startup before serve_partial applies"
    )
    no_coverage: NoCoverage = Field(
        default=NoCoverage.HOLD, description="Action for a request without a tunnel: hold, direct (own RPC) or fail"
    )
    no_coverage_wait_s: float = Field(
        default=60.0, ge=0, description="Maximum time a request is held; should exceed a worker restart"
    )
    hold_max: int = Field(default=1024, ge=0, description="Maximum number of held requests")

    @field_validator("required_cells", mode="before")
    @classmethod
    def _split_commas(cls, value: object) -> object:
        if isinstance(value, str):
            return tuple(cell.strip() for cell in value.split(",") if cell.strip())
        return value

    @model_validator(mode="after")
    def _check_ordered_pairs(self) -> Self:
        for lower_name, upper_name in (
            ("idle_writers_per_endpoint", "writers_per_endpoint"),
            ("reconnect_min_s", "reconnect_max_s"),
            ("keepalive_jitter_s", "keepalive_s"),
        ):
            lower, upper = getattr(self, lower_name), getattr(self, upper_name)
            if lower > upper:
                raise ValueError(f"{lower_name} = {lower} must be at most {upper_name} = {upper}")
        return self

    def updated(self, /, **changes: object) -> Self:
        """Return a validated copy with the given fields changed. Values may be given as strings.

        Raises:
            pydantic.ValidationError: If a field is unknown or a value is invalid.
        """
        return self.model_validate(self.model_dump() | changes)

    @property
    def force_close_after_s(self) -> float:
        """The effective time after which a draining tunnel is closed even if it has routes."""
        return max(self.drain_ttl_s, self.force_close_s or DEFAULT_FORCE_CLOSE_S)

    @property
    def cap(self) -> int | None:
        """The limit on the sum of all floors, or None if there is none."""
        caps = [cap for cap in (self.writers_max, self.writers_per_core_max * max(1, self.cores)) if cap]
        return min(caps, default=None)
