"""Builds a simulated worker's heartbeats: a snapshot of its cached prefixes first, and only the changes afterwards."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache

from segue.protocol.messages import (
    DecodeCost,
    Gone,
    Heartbeat,
    HeldObjects,
    Load,
    PrefillCost,
    Resident,
    Tier,
    TierCost,
    short_hash,
)
from tests.simulator.core.schedule import WorkerSpec
from tests.simulator.core.workload import BYTES_PER_TOKEN, FINGERPRINT, GROUP

TIER_LATENCY_MS = 1.0
_REMEMBERED_HEARTBEATS = 4

Prefixes = dict[tuple[str, Tier], tuple[int, float]]
"""(prefix hash, tier) -> (prefix length, ms until an in-flight prefix is computed)."""
Held = dict[Tier, frozenset[str]]
"""The hashes of the chunks in RAM and on SSD."""


@dataclass(slots=True)
class HeartbeatStream:
    """The heartbeats from one worker process to one router process."""

    spec: WorkerSpec
    sequence: int = 0
    term: int = 0  # Of the router's latest election.
    tunnel_id: int = 0  # The elected tunnel, or 0 before the first election.
    base: int = 0  # The heartbeat whose changes the next one continues. 0 makes the next one a snapshot and a listing.
    reported: dict[int, tuple[Prefixes, Held]] = field(default_factory=dict)  # By sequence number.

    def rewind(self, sequence: int) -> None:
        """Continue after heartbeat `sequence`, or start over if it is not remembered."""
        self.base = sequence if sequence in self.reported else 0

    def next_heartbeat(self, epoch: int, draining: bool, load: Load, prefixes: Prefixes, held: Held) -> Heartbeat:
        """Build the next heartbeat, and remember `prefixes` and `held` as reported."""
        spec = self.spec
        snapshot = not self.base
        previous, held_before = self.reported.get(self.base, ({}, {}))
        repeats = 0 if snapshot else self.sequence - self.base
        self.base = self.sequence = self.sequence + 1
        self.reported[self.sequence] = (prefixes, held)
        self.reported.pop(self.sequence - _REMEMBERED_HEARTBEATS, None)
        return Heartbeat(
            worker=spec.name,
            epoch=epoch,
            sequence=self.sequence,
            draining=draining,
            load=load,
            lanes=spec.lanes,
            page_tokens=spec.page_tokens,
            max_context=spec.advertised_context or spec.context,
            models=(FINGERPRINT,),
            prefill=(PrefillCost(1 << 20, spec.prefill_ms),),
            decode=(DecodeCost(64, spec.decode_ms),),
            tiers=_tier_costs(spec),
            resident=tuple(
                Resident(prefix_hash, end, tier, FINGERPRINT, arrival_ms)
                for (prefix_hash, tier), (end, arrival_ms) in prefixes.items()
                if (prefix_hash, tier) not in previous or tier is Tier.INFLIGHT
            ),
            gone=tuple(Gone(*key) for key in previous if key not in prefixes),
            snapshot=snapshot,
            bytes_per_token=BYTES_PER_TOKEN,
            held=tuple(
                HeldObjects(tier, GROUP, _short_hashes(hashes - before), _short_hashes(before - hashes))
                for tier, hashes in held.items()
                if hashes != (before := held_before.get(tier, frozenset()))
            ),
            held_reset=snapshot,
            repeats=repeats,
        )


def _short_hashes(hashes: frozenset[str]) -> tuple[int, ...]:
    return tuple(sorted(map(short_hash, hashes)))


@lru_cache(maxsize=64)
def _tier_costs(spec: WorkerSpec) -> tuple[TierCost, ...]:
    ms_per_token = {Tier.RAM: spec.ram_ms, Tier.SSD: spec.ssd_ms, Tier.PEER: spec.peer_ms, Tier.OBJECT: spec.object_ms}
    reads = [TierCost(tier, TIER_LATENCY_MS, BYTES_PER_TOKEN / max(1e-6, ms)) for tier, ms in ms_per_token.items()]
    return (TierCost(Tier.GPU, 0.0, BYTES_PER_TOKEN * 1_000.0), *reads)
