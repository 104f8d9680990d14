"""The RPCs with which operators inspect and change the router's pool of tunnels to workers.

`RouterServicer` delegates them to `PoolAdmin`. A change applies only to this router process, until it restarts.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Mapping

import grpc
from pydantic import ValidationError

from segue.contracts.v1 import router_pb2
from segue.service.errors import ServiceError
from segue.service.logs import get_logger
from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.status import policy_to_strings, status_to_proto
from segue_router.workers.monitor import WorkerMonitor
from segue_router.workers.tunnels import WorkerTunnels

log = get_logger(__name__)


class UnknownEndpointError(ServiceError):
    """The pool has no endpoint with the given worker id and address."""

    code = grpc.StatusCode.NOT_FOUND


class NoMapError(ServiceError):
    """A swap was requested before the pool received an endpoint map with a worker."""

    code = grpc.StatusCode.FAILED_PRECONDITION


class InvalidPolicyError(ServiceError):
    """A pool setting is unknown or has an invalid value."""

    code = grpc.StatusCode.INVALID_ARGUMENT


class PoolAdmin:
    """Implements GetPool, DrainEndpoint, SwapGeneration and SetPoolPolicy.

    Args:
        replan_waiting: Plans the queued requests again, after a change in the workers that they may use.
    """

    def __init__(self, workers: WorkerTunnels, monitor: WorkerMonitor, replan_waiting: Callable[[], None]) -> None:
        self._pool = workers.pool
        self._monitor = monitor
        self._replan_waiting = replan_waiting

    def get(self) -> router_pb2.GetPoolResponse:
        """Return the pool's state, counters and settings."""
        return router_pb2.GetPoolResponse(pool=status_to_proto(self._pool.status(), self._pool.policy))

    def drain(self, request: router_pb2.DrainEndpointRequest) -> router_pb2.DrainEndpointResponse:
        """Stop or resume sending new requests to a worker, at one address or, if none is given, at all of them.

        Returns:
            The number of endpoints that matched, and the number of routes that are still open on them.

        Raises:
            UnknownEndpointError: If no endpoint matches.
        """
        worker = request.worker
        address = request.address
        keys = {
            view.key
            for view in self._pool.status().pool.endpoints
            if view.key.worker == worker and address in ("", view.key.address)  # An empty address matches all.
        }
        if not keys:
            raise UnknownEndpointError(
                f"worker {worker!r} has no endpoint in this router's pool" + (f" at {address}" if address else ""),
                remedy="GetPool lists the known endpoints",
                values={"worker": worker, "address": address},
            )

        log.info("endpoint drain changed by operator", worker=worker, address=address, drained=not request.resume)
        self._pool.drain(worker, address, drained=not request.resume)
        self._monitor.update_routable(self._pool)  # Routing skips a worker whose tunnels accept no new routes.
        self._replan_waiting()

        # A writer's `bound` is the number of its open routes.
        writers = self._pool.status().pool.writers
        routes = sum(view.open_routes for view in writers if view.worker == worker and address in ("", view.address))
        return router_pb2.DrainEndpointResponse(endpoints=len(keys), routes=routes)

    def swap(self) -> router_pb2.SwapGenerationResponse:
        """Start replacing all tunnels and return the new generation's number. Raises NoMapError."""
        if not self._pool.status().pool.generation:  # Generations are numbered from 1.
            raise NoMapError(
                "there is no endpoint map with a worker yet", remedy="start a worker, or the catalog", retry_after_s=1.0
            )
        self._pool.swap()
        snapshot = self._pool.status().pool
        # The new generation is pending until it has replaced the active one, which may have happened already.
        generation = snapshot.pending.generation if snapshot.pending is not None else snapshot.generation
        log.info("tunnel swap requested by operator", generation=generation)
        return router_pb2.SwapGenerationResponse(generation=generation)

    def set_policy(self, request: router_pb2.SetPoolPolicyRequest) -> router_pb2.SetPoolPolicyResponse:
        """Change all of the given settings, or raise InvalidPolicyError and change none."""
        policy = _updated_policy(self._pool.policy, request.config)
        if request.config:
            log.info("pool policy changed by operator", **dict(sorted(request.config.items())))
            self._pool.set_policy(policy)
            self._monitor.update_routable(self._pool)
            self._replan_waiting()
        return router_pb2.SetPoolPolicyResponse(policy=policy_to_strings(policy))


def _updated_policy(policy: PoolPolicy, config: Mapping[str, str]) -> PoolPolicy:
    """Return `policy` with the settings in `config` changed. Raises InvalidPolicyError."""
    for name in config:
        if name not in PoolPolicy.model_fields:
            similar = difflib.get_close_matches(name, PoolPolicy.model_fields, n=1)
            remedy = f"did you mean {similar[0]}?" if similar else "GetPool lists every setting"
            raise InvalidPolicyError(f"the pool has no setting {name!r}", remedy=remedy, values={"setting": name})

    try:
        return policy.updated(**{name: value.strip() for name, value in config.items()})
    except ValidationError as error:
        problem = error.errors()[0]
        name = str(problem["loc"][0])
        message = f"{name} = {problem['input']!r}: {problem['msg']}"
        remedy = "correct the value; nothing was changed"
        raise InvalidPolicyError(message, remedy=remedy, values={"setting": name}) from None
