"""The seeded fault schedule. Each round injects every kind of fault once, in random order."""

from __future__ import annotations

import random
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

STORES = ("etcd", "minio")
_ACTIONS = {
    "worker": ("SIGKILL", "SIGSTOP", "SIGTERM", "reset", "busy", "hang"),
    "router": ("SIGKILL", "SIGSTOP", "SIGTERM", "reset", "busy"),
    "ingress": ("SIGKILL", "SIGSTOP", "SIGTERM", "busy"),
    "catalog": ("SIGKILL", "SIGSTOP", "SIGTERM", "reset", "busy"),
    "etcd": ("SIGKILL", "SIGSTOP", "reset"),
    "minio": ("SIGKILL", "SIGSTOP", "reset"),
    "disk": ("full", "vanished"),
    "tenant": ("greedy",),
    "cluster": ("SIGKILL",),
}
_LASTING_ACTIONS = ("SIGSTOP", "busy", "full", "vanished", "greedy")
MAX_OUTAGE_S = 25
"""Outages fall on both sides of the heartbeat expiry (5 s), the catalog's lease (15 s) and gRPC's keepalive (20 s)."""


class Kind(NamedTuple):
    """An action on one type of component."""

    component: str
    action: str

    def __str__(self) -> str:
        return f"{self.component} {self.action}"


ETCD_FROM_PEERS = Kind("etcd", "member cut from its peers")
CATALOG_FROM_ETCD = Kind("catalog", "cut from etcd")
WORKER_FROM_ROUTER = Kind("worker", "cut from a router")
WORKER_FROM_CATALOG = Kind("worker", "cut from the catalog")
WRITER_REPLACEMENT = Kind("router", "replacement of writers")
DROPS = tuple(Kind(component, "drop") for component in ("worker", "router", "catalog", "etcd"))
# Another fault of the second component could cause the reaction that proves the effect of one of these, or prevent it.
_SECOND_COMPONENT = {
    ETCD_FROM_PEERS: "catalog",
    CATALOG_FROM_ETCD: "etcd",
    WORKER_FROM_ROUTER: "router",
    WORKER_FROM_CATALOG: "router",
    WRITER_REPLACEMENT: "worker",
}
NETWORK_KINDS = (*_SECOND_COMPONENT, *DROPS)
_LASTING_NETWORK_KINDS = (ETCD_FROM_PEERS, CATALOG_FROM_ETCD, WORKER_FROM_ROUTER, WRITER_REPLACEMENT)

SLOW = Kind("worker", "slow")
FULL = Kind("worker", "full")
COMPUTES_NAN = Kind("worker", "computes NaN")
STORES_NAN = Kind("worker", "stores NaN")
SICK_KINDS = (SLOW, FULL, COMPUTES_NAN, STORES_NAN)

CATALOG_RESTARTS = {
    Kind("catalog", "SIGTERM in turn"): signal.SIGTERM,
    Kind("catalog", "SIGKILL in turn"): signal.SIGKILL,
}
"""Each catalog gets the signal and is restarted, one after the other. No request may fail meanwhile."""

KINDS = (
    *(Kind(component, action) for component, actions in _ACTIONS.items() for action in actions),
    *NETWORK_KINDS,
    *SICK_KINDS,
    *CATALOG_RESTARTS,
)
GREEDY = Kind("tenant", "greedy")
KILL_ALL = Kind("cluster", "SIGKILL")
EXCLUSIVE_KINDS = (KILL_ALL, *CATALOG_RESTARTS)
"""These overlap with no other fault. They end every replica of a service, so the soak leaves them out."""
SPOT_WAVE = Kind("worker", "wave")
"""Only the soak has this fault. It needs a third worker."""


@dataclass(frozen=True)
class Fault:
    """One entry of the schedule.

    Attributes:
        at_s: Earliest start, from the beginning of the run. The fault also waits for the others of its `components`.
        target: The name of a replica, a disk or a whole component, such as `worker-1` or `etcd`. A wave has several,
            separated by commas.
        duration_s: Time until the fault is healed. With 0, a process is restarted as soon as it has exited.
    """

    at_s: float
    kind: Kind
    target: str
    duration_s: float

    @property
    def targets(self) -> list[str]:
        return self.target.split(",")

    @property
    def components(self) -> set[str]:
        """The components that get no other fault meanwhile."""
        if self.kind in SICK_KINDS:  # A router that restarts forgets its suspensions.
            return {"worker", "router"}
        return {self.kind.component, _SECOND_COMPONENT.get(self.kind, self.kind.component)}


def make_schedule(
    seed: int,
    rounds: int,
    round_s: float,
    kinds: Sequence[Kind] = KINDS,
    max_outage_s: float = MAX_OUTAGE_S,
    workers: int = 2,
) -> list[Fault]:
    """Return the faults in order of their start times. Each worker has a disk, and other services have two replicas."""
    rng = random.Random(seed)
    order = [kind for _ in range(rounds) for kind in rng.sample(kinds, len(kinds))]
    faults = []
    for slot, kind in enumerate(order):
        replicas = workers if kind.component in ("worker", "disk") else 2
        target = f"{kind.component}-{rng.randrange(replicas)}" if _has_fixed_replica(kind) else kind.component
        at_s = (slot + rng.random()) * round_s / len(kinds)
        faults.append(Fault(at_s, kind, target, rng.uniform(0.1, 1) * max_outage_s if _lasts(kind) else 0.0))
    return faults


def _has_fixed_replica(kind: Kind) -> bool:
    if kind.component == "catalog" and kind in NETWORK_KINDS:
        return False  # These hit the catalog that has the most clients at the time.
    return kind.component not in STORES and kind not in (GREEDY, *EXCLUSIVE_KINDS)


def _lasts(kind: Kind) -> bool:
    is_store_outage = kind.component in STORES and kind.action == "SIGKILL"
    return is_store_outage or kind.action in _LASTING_ACTIONS or kind in (*_LASTING_NETWORK_KINDS, *SICK_KINDS)
