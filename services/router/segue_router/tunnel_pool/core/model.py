"""Immutable value types shared by the tunnel pool's modules: endpoints, cells and bind targets."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

# One model in one zone, which the pool keeps reachable. The string is opaque to the pool.
Cell = str
# An IP address family: "ipv4" or "ipv6".
Family = str
# Identifies a writer (a pooled tunnel) from the start of its dial. Ids are never reused within a pool.
WriterId = int


# The next two are tuples instead of dataclasses, because the pool hashes them several times per writer and event.
class EndpointKey(NamedTuple):
    """The identity of an endpoint. One worker can listen on several addresses."""

    worker: str
    address: str

    def __str__(self) -> str:
        return f"{self.worker} at {self.address}"


class CellFamily(NamedTuple):
    """The IPv4 or the IPv6 endpoints of a cell. The pool calls this a group, and keeps a writer to each group."""

    cell: Cell
    family: Family


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address at which a worker accepts tunnels.

    Attributes:
        address: HOST:PORT.
        cells: One cell for each model that the worker serves.
        epoch: Increases with each restart of the worker process; 0 if unknown.
        family: The address family. If empty, it is derived from the address.
        key: The endpoint's identity (derived).
        groups: The cell-family groups that the endpoint belongs to (derived).
    """

    worker: str
    address: str
    cells: tuple[Cell, ...] = ()
    epoch: int = 0
    family: Family = ""
    key: EndpointKey = field(init=False, repr=False, compare=False)
    groups: tuple[CellFamily, ...] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if not self.worker or not self.address:
            raise ValueError(f"an endpoint needs a worker and an address: {self}")
        object.__setattr__(self, "cells", tuple(sorted(set(self.cells))))
        if not self.family:
            object.__setattr__(self, "family", "ipv6" if self.address.startswith("[") else "ipv4")
        object.__setattr__(self, "key", EndpointKey(self.worker, self.address))
        object.__setattr__(self, "groups", tuple(CellFamily(cell, self.family) for cell in self.cells))


class RandomSource(Protocol):
    """The part of `random.Random` that the pool uses. It is injected so that decisions are reproducible."""

    def uniform(self, a: float, b: float, /) -> float: ...


@dataclass(frozen=True, slots=True)
class WorkerTarget:
    """A request for a route to one specific worker, over any of its tunnels.

    A nonzero `epoch` excludes tunnels that are known to lead to a different process of that worker.
    """

    worker: str
    epoch: int = 0


class PoolBugError(Exception):
    """An internal invariant of the pool is violated. This is always a bug, never a network or worker failure."""
