"""Size the request limits of `segue up` from its workers and the machine's memory.

The services' own defaults suit one pod among many. On one machine, they would cap eight GPUs at 128 requests each.
This module only ever raises a default, and leaves alone any setting that the user has given.

The router's `max_queue_size` keeps its default. It does not count running requests, and a longer queue would slow down
a router that is already behind.

With eight GPUs and one ingress, in GiB:

    host   processes   RAM tiers   spare   request_memory_bytes      max_requests
    512    49          51.2        411.8   8, for the GPUs' lanes    16,384
    64     49          6.4         8.6     2.15, a quarter of 8.6    4,403
    48     49          4.8         none    0.5, the default          1,024
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace

from pydantic import ByteSize, TypeAdapter

from segue.service.settings import ServiceSettings
from segue.service.settings_loader import given_values
from segue_cli.embedded import cluster
from segue_cli.embedded.cluster import ClusterSpec
from segue_cli.embedded.placement import HOST_BYTES_PER_GPU
from segue_ingress.settings import IngressSettings
from segue_worker.settings import WorkerSettings

_LANES_PER_DEVICE = 1_024
"""vLLM's default on the largest GPUs. A worker knows its real lanes only once it has loaded its model. Assuming too
many does no harm, because the router refuses requests that would wait too long."""
_REQUESTS_PER_LANE = 2  # One runs and one waits.
_BYTES_PER_REQUEST = 512 << 10
"""The ratio of the ingress's defaults for `request_memory_bytes` and `max_requests`."""
_SPARE_MEMORY_SHARE = 0.25
"""Fraction of the spare memory for requests. The rest is for their sockets, the routers' copies and the stores."""
_PROCESS_BYTES = 1 << 30
"""Estimated memory of an ingress without its requests, or of a worker that runs no model."""


def fit_to_machine(spec: ClusterSpec) -> ClusterSpec:
    """Return `spec` with limits that let requests fill all workers, as far as the memory allows."""
    try:
        per_ingress = _max_requests(spec) // spec.ingresses
        ingress_limits = {"max_requests": per_ingress, "request_memory_bytes": per_ingress * _BYTES_PER_REQUEST}
        return replace(
            spec,
            ingress_settings={**_raise_defaults(IngressSettings, ingress_limits), **spec.ingress_settings},
            worker_settings={**_raise_defaults(WorkerSettings, _worker_limits(spec)), **spec.worker_settings},
        )
    except ValueError:  # One of the user's settings is invalid. Its service reports that, with the remedy.
        return spec


def _max_requests(spec: ClusterSpec) -> int:
    """Return the number of requests that all ingresses together should admit."""
    workers = spec.total_workers
    devices = workers * spec.gpus_per_worker
    bytes_per_device = HOST_BYTES_PER_GPU if spec.workers_run_model else _PROCESS_BYTES
    process_bytes = devices * bytes_per_device + spec.ingresses * _PROCESS_BYTES
    ram_tier_bytes = workers * TypeAdapter(ByteSize).validate_python(cluster.ram_tier_size(workers))
    spare_bytes = cluster.host_memory_bytes() - process_bytes - ram_tier_bytes

    wanted = devices * _LANES_PER_DEVICE * _REQUESTS_PER_LANE
    affordable = int(_SPARE_MEMORY_SHARE * spare_bytes) // _BYTES_PER_REQUEST
    return min(wanted, affordable)


def _worker_limits(spec: ClusterSpec) -> dict[str, int]:
    """Return a `max_requests` that fills the lanes that the user has set. A worker on vLLM chooses its own."""
    lanes = given_values(WorkerSettings, os.environ).get("lanes")
    if lanes is None or spec.engine in ("vllm", "remote"):
        return {}
    return {"max_requests": _REQUESTS_PER_LANE * TypeAdapter(int).validate_python(lanes)}


def _raise_defaults(settings_type: type[ServiceSettings], limits: Mapping[str, int]) -> dict[str, str]:
    """Return the limits that exceed the service's defaults, and that the user has not set."""
    given = given_values(settings_type, os.environ)
    return {
        name: str(limit)
        for name, limit in limits.items()
        if name not in given and limit > settings_type.model_fields[name].default
    }
