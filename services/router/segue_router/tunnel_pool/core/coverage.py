"""Count coverage: the number of writers that lead to each endpoint, cell and group.

Suppose that a worker that serves two models listens on one IPv4 address with two writers, and on one IPv6 address with
one. Each of its two cells then has a coverage of 3: 2 in the cell's IPv4 group and 1 in its IPv6 group.

By default, only serving writers count.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from operator import attrgetter

from segue_router.tunnel_pool.core.inventory import WriterRecord
from segue_router.tunnel_pool.core.model import Cell, CellFamily, Endpoint, EndpointKey


@dataclass(slots=True)
class Coverage:
    """Writer counts. A writer to an endpoint that serves several models counts in each of their cells."""

    cells: Counter[Cell] = field(default_factory=Counter)
    groups: Counter[CellFamily] = field(default_factory=Counter)
    endpoints: Counter[EndpointKey] = field(default_factory=Counter)

    def add(self, record: WriterRecord, change: int = 1) -> None:
        """Count a writer `change` times."""
        self.endpoints[record.key] += change
        for group in record.endpoint.groups:
            self.groups[group] += change
            self.cells[group.cell] += change

    def subtract(self, record: WriterRecord) -> None:
        """Stop counting a writer."""
        self.add(record, change=-1)

    def can_spare(self, records: Iterable[WriterRecord], required: Collection[Cell], minimum: int) -> bool:
        """Return whether `records` can be removed without leaving one of their required cells below `minimum`."""
        return not self.cells_short_without(records, required, minimum)

    def cells_short_without(
        self, records: Iterable[WriterRecord], required: Collection[Cell], minimum: int
    ) -> frozenset[Cell]:
        """Return the required cells of `records` that would have fewer than `minimum` writers without them."""
        removed = Counter(cell for record in records if record.serving for cell in record.endpoint.cells)
        return frozenset(
            cell for cell, count in removed.items() if cell in required and self.cells[cell] - count < minimum
        )


def count_coverage(
    records: Iterable[WriterRecord], include: Callable[[WriterRecord], bool] = attrgetter("serving")
) -> Coverage:
    """Count the writers that satisfy `include`, by default those that accept new routes."""
    coverage = Coverage()
    for record in records:
        if include(record):
            coverage.add(record)
    return coverage


def cells_of(endpoints: Iterable[Endpoint]) -> frozenset[Cell]:
    """Return all cells that the endpoints serve."""
    return frozenset(cell for endpoint in endpoints for cell in endpoint.cells)


def groups_of(endpoints: Iterable[Endpoint]) -> frozenset[CellFamily]:
    """Return all cell-family groups that the endpoints belong to."""
    return frozenset(group for endpoint in endpoints for group in endpoint.groups)


def sole_endpoints(endpoints: Collection[Endpoint]) -> frozenset[EndpointKey]:
    """Return the endpoints that are the only endpoint of some cell."""
    by_cell: dict[Cell, list[EndpointKey]] = {}
    for endpoint in endpoints:
        for cell in endpoint.cells:
            by_cell.setdefault(cell, []).append(endpoint.key)
    return frozenset(keys[0] for keys in by_cell.values() if len(keys) == 1)
