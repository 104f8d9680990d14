"""Dataclass fields that are exported as Prometheus metrics.

A component counts in a plain dataclass, so its hot path needs neither a lock nor a metrics library.
`segue.service.metrics.Metrics.export` reads the dataclass at scrape time.

    @dataclass
    class CacheCounts:
        hits: int = counter("Lookups that found an entry")
        entries: int = gauge("Entries in the cache")
        evictions: dict[str, int] = counter_by("reason", ("full", "expired"), "Entries evicted")
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import field


def counter(help_text: str) -> int:
    """Declare a field that starts at 0 and only increases."""
    return field(default=0, metadata={"help": help_text, "kind": "counter"})


def gauge(help_text: str) -> int:
    """Declare a field that starts at 0 and may rise or fall."""
    return field(default=0, metadata={"help": help_text, "kind": "gauge"})


def counter_by(label: str, values: Collection[str], help_text: str) -> dict[str, int]:
    """Declare a counter for each value of a label.

    All values are listed in advance, because Prometheus misses the first increase of a series that did not start at 0.
    """
    metadata = {"help": help_text, "kind": "counter", "label": label}
    return field(default_factory=lambda: dict.fromkeys(values, 0), metadata=metadata)


def gauge_by(label: str, values: Collection[str], help_text: str) -> dict[str, int]:
    """Declare a gauge for each value of a label."""
    metadata = {"help": help_text, "kind": "gauge", "label": label}
    return field(default_factory=lambda: dict.fromkeys(values, 0), metadata=metadata)
