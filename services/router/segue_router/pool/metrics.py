"""Export the state of the router's tunnel pool as the `segue_router_pool_*` Prometheus metrics.

A *writer* is one tunnel to a worker, its *contour* is its state (Warm, Active or Draining), and a *route* is one
request on it. A *cell* is one model in one zone, a *family* is IPv4 or IPv6, and an endpoint's *floor* is its target
number of writers. A *generation* is a set of tunnels that replaces the previous set in one step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from segue.pool.inventory import Contour
from segue.pool.pool import PoolStatus
from segue.pool.telemetry import PoolSnapshot

_PREFIX = "segue_router_pool_"

Samples = Iterable[tuple[tuple[str, ...], float]]


def _gauge(name: str, help_text: str, labels: tuple[str, ...], samples: Samples) -> Metric:
    return _with_samples(GaugeMetricFamily(_PREFIX + name, help_text, labels=labels), samples)


def _counter(name: str, help_text: str, labels: tuple[str, ...], samples: Samples) -> Metric:
    return _with_samples(CounterMetricFamily(_PREFIX + name, help_text, labels=labels), samples)


def _with_samples(family: GaugeMetricFamily | CounterMetricFamily, samples: Samples) -> Metric:
    for values, number in samples:
        family.add_metric(values, number)
    return family


def _by_label(counts: Mapping[str, int]) -> Samples:
    return [((name,), float(count)) for name, count in sorted(counts.items())]


def _unlabeled(number: float) -> Samples:
    return [((), float(number))]


class PoolCollector(Collector):
    """Takes one snapshot of the pool per scrape, so that all values are consistent."""

    def __init__(self, get_status: Callable[[], PoolStatus]) -> None:
        self._get_status = get_status

    def describe(self) -> Iterator[Metric]:
        return iter(())  # Otherwise registration would call `collect` just to learn the metric names.

    def collect(self) -> Iterator[Metric]:
        status = self._get_status()
        yield from _writers(status.pool)
        yield from _coverage(status.pool)
        yield from _generations(status.pool)
        yield from _event_counts(status.pool)
        yield _gauge("held", "Requests waiting for a tunnel", (), _unlabeled(status.held))
        yield _gauge("routes", "Open routes (requests on tunnels) in the registry", (), _unlabeled(status.routes))
        yield _counter(
            "dropped", "Tunnel messages that were dropped or refused, by reason", ("reason",), _by_label(status.dropped)
        )


def _writers(pool: PoolSnapshot) -> Iterator[Metric]:
    contours = {contour.value: pool.by_contour.get(contour, 0) for contour in Contour if contour is not Contour.GONE}
    yield _gauge("writers", "Tunnels to workers, by contour", ("contour",), _by_label(contours))
    endpoints = [
        (
            (endpoint.key.worker, endpoint.key.address),
            float(endpoint.active),
            float(endpoint.floor),
            endpoint.reason.value,
        )
        for endpoint in pool.endpoints
    ]
    labels = ("worker", "address")
    yield _gauge(
        "endpoint_writers", "Active tunnels of an endpoint", labels, [(key, active) for key, active, *_ in endpoints]
    )
    yield _gauge(
        "endpoint_floor",
        "Target number of tunnels to an endpoint, with the rule that set it",
        (*labels, "reason"),
        [((*key, reason), floor) for key, _, floor, reason in endpoints],
    )
    yield _gauge("bound", "Open routes as counted by the pool's state machine", (), _unlabeled(pool.bound))
    yield _gauge("idle", "Active tunnels without open routes", (), _unlabeled(pool.idle))
    yield _gauge("degraded", "Degraded tunnels, by reason", ("reason",), _by_label(pool.degraded))
    phases = {"preparing": pool.preparing, "retiring": pool.retiring}
    yield _gauge("replacements", "Tunnels that are being replaced, by phase", ("phase",), _by_label(phases))
    yield _gauge(
        "orphan_warm", "Warm tunnels outside the active and the pending generation", (), _unlabeled(pool.orphan_warm)
    )


def _coverage(pool: PoolSnapshot) -> Iterator[Metric]:
    yield _gauge(
        "ready",
        "1 if the pool is ready for traffic",
        ("state",),
        [((pool.readiness.state.value,), pool.readiness.ready)],
    )
    yield _gauge(
        "cell_writers", "Tunnels that accept requests, by cell (model and zone)", ("cell",), _by_label(pool.by_cell)
    )
    yield _gauge(
        "family_writers", "Tunnels that accept requests, by address family", ("family",), _by_label(pool.by_family)
    )
    yield _gauge(
        "missing_cells", "Required cells without their minimum of tunnels", (), _unlabeled(len(pool.readiness.missing))
    )
    yield _gauge(
        "missing_cell_families",
        "Pairs of cell and address family without a tunnel",
        (),
        _unlabeled(len(pool.missing_groups)),
    )
    yield _gauge(
        "missing_at_commit",
        "Cell-families that the last commit left without an active tunnel",
        (),
        _unlabeled(len(pool.missing_at_commit)),
    )
    states = {
        "listed": sum(endpoint.listed for endpoint in pool.endpoints),
        "vanished": sum(not endpoint.listed for endpoint in pool.endpoints),
        "drained": sum(endpoint.drained for endpoint in pool.endpoints),
        "quarantined": pool.quarantined,
        "dialing": sum(bool(endpoint.dialing) for endpoint in pool.endpoints),
    }
    yield _gauge("endpoints", "Worker endpoints by state; the states overlap", ("state",), _by_label(states))


def _generations(pool: PoolSnapshot) -> Iterator[Metric]:
    endpoint_map, pending = pool.map, pool.pending
    yield _gauge("generation", "Number of the active generation of tunnels", (), _unlabeled(pool.generation))
    yield _gauge(
        "pending_writers", "Tunnels of the pending generation", (), _unlabeled(pending.writers if pending else 0)
    )
    yield _gauge(
        "pending_deficit",
        "Tunnels that the pending generation still needs",
        (),
        _unlabeled(pending.deficit if pending else 0),
    )
    yield _gauge(
        "pending_seconds",
        "Time for which a requested generation has been waiting to be committed",
        (),
        _unlabeled(pending.waiting_s if pending else 0.0),
    )
    revisions = {
        "read": endpoint_map.revision_read,
        "accepted": endpoint_map.revision,
        "committed": endpoint_map.committed_revision,
    }
    yield _gauge("map_revision", "Revision of the endpoint map, by processing stage", ("stage",), _by_label(revisions))
    yield _gauge(
        "map_current",
        "1 if the accepted endpoint map is committed; the labels are map hashes",
        ("accepted", "committed"),
        [
            (
                (endpoint_map.hash[:16], endpoint_map.committed_hash[:16]),
                float(endpoint_map.hash == endpoint_map.committed_hash),
            )
        ],
    )
    yield _gauge("map_seconds", "Age of the accepted endpoint map", (), _unlabeled(endpoint_map.age_s))
    yield _gauge("map_read_seconds", "Time since a map was read", (), _unlabeled(endpoint_map.read_age_s or 0.0))
    yield _gauge(
        "map_empty_refused_seconds",
        "Time for which an empty map has been ignored because tunnels are alive",
        (),
        _unlabeled(endpoint_map.empty_refused_s or 0.0),
    )


def _event_counts(pool: PoolSnapshot) -> Iterator[Metric]:
    for name, help_text, number in (
        ("dials", "Dials that were started", pool.dials),
        ("dial_failures", "Dials that failed", pool.dial_failures),
        ("dials_stale", "Dials that connected after their generation or endpoint was removed", pool.dials_stale),
        ("flaps", "Tunnels that broke shortly after connecting", pool.flaps),
        ("quarantines", "Quarantines of endpoints", pool.quarantines),
        ("probes", "Probes of endpoints", pool.probes),
        ("connects", "Tunnels added to the pool", pool.connects),
        ("reconnects", "Tunnels added for an endpoint that had lost one", pool.reconnects),
        ("floor_switches", "Changes of a cell between idle and busy", pool.floor_switches),
        ("generations_expired", "Pending generations that expired", pool.pendings_expired),
        ("generations_superseded", "Pending generations that another map replaced", pool.pendings_superseded),
    ):
        yield _counter(name, help_text, (), _unlabeled(number))
    yield _counter(
        "removals",
        "Tunnels that ended, by reason",
        ("reason",),
        [((transition.value,), float(count)) for transition, count in pool.removals.items()],
    )
    yield _counter("commits", "Generations committed, by trigger", ("trigger",), _by_label(pool.commits))
    yield _counter(
        "commits_refused",
        "Commits that failed revalidation, by reason",
        ("reason",),
        [((obstacle.value,), float(count)) for obstacle, count in pool.commits_refused.items()],
    )
    yield _gauge(
        "churn_per_writer_hour",
        "Reconnects and removals per hour of tunnel lifetime",
        (),
        _unlabeled(pool.churn_per_writer_hour),
    )
