"""Dataclass fields that are exported as Prometheus metrics.

A component counts in a plain dataclass, so its hot path needs neither a lock nor a metrics library.
`segue.service.metrics.Metrics.export` reads the dataclass at scrape time.

    @dataclass
    class CacheCounts:
        hits: int = counter("Lookups that found an entry")
        entries: int = gauge("Entries in the cache")
"""

from __future__ import annotations

from dataclasses import field


def counter(help_text: str) -> int:
    """Declare a field that starts at 0 and only increases."""
    return field(default=0, metadata={"help": help_text, "kind": "counter"})


def gauge(help_text: str) -> int:
    """Declare a field that starts at 0 and may rise or fall."""
    return field(default=0, metadata={"help": help_text, "kind": "gauge"})
