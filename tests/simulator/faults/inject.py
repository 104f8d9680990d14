"""Applies scheduled faults to a simulated cluster. `FaultKind` describes each fault."""

from __future__ import annotations

from segue_router.controller.events import CapacityFreed, CoverageChanged, DeadlineReached, RequestCancelled
from tests.simulator.core.schedule import OBJECT_STORE, Fault, FaultKind
from tests.simulator.faults import bad_messages
from tests.simulator.nodes.cluster import Cluster
from tests.simulator.nodes.environment import Slowdown
from tests.simulator.nodes.planner import PlanDefect
from tests.simulator.nodes.router import RouterNode
from tests.simulator.nodes.worker import WorkerNode


def inject(cluster: Cluster, fault: Fault) -> bool:
    """Apply a fault. Return False if it had nothing to act on, for example because its target is down."""
    env = cluster.env
    storage = cluster.env.storage
    until_ms = env.queue.now + fault.duration_ms
    link = env.network.link(fault.target, fault.peer)
    match fault.kind:
        case FaultKind.PARTITION:
            link.partitioned_until = max(link.partitioned_until, until_ms)
        case FaultKind.JITTER:
            link.jitter_until = until_ms
            link.jitter_pattern = fault.pattern
        case FaultKind.DUPLICATE:
            link.duplicate_until = until_ms
            link.duplicate_every = max(1, fault.n)
        case FaultKind.DROP_HEARTBEATS:
            link.drop_heartbeats_until = until_ms
        case FaultKind.DELAY_HEARTBEATS:
            link.delay_heartbeats_until = until_ms
        case FaultKind.SLOW:
            env.slowdowns[fault.target, fault.peer] = Slowdown(until_ms, factor=max(1, fault.n))
        case FaultKind.FAULTY:
            env.faulty_until_ms[fault.target] = until_ms
        case FaultKind.CATALOG_OUTAGE:
            storage.catalog.unavailable_until = max(storage.catalog.unavailable_until, until_ms)
        case FaultKind.LOSE_CHUNK | FaultKind.CORRUPT | FaultKind.COLLECT:
            return _inject_chunk_fault(cluster, fault)
        case FaultKind.CANCEL:
            return cluster.ingress.cancel(fault.target)
        case FaultKind.RESUBMIT:
            return cluster.ingress.submit_duplicate(fault.target)
        case FaultKind.CANCEL_BY_ID:
            return _inject_router_fault(cluster, cluster.routers[fault.peer], fault)
        case _ if fault.target in cluster.routers:
            return _inject_router_fault(cluster, cluster.routers[fault.target], fault)
        case _:
            return _inject_worker_fault(cluster.workers[fault.target], fault)
    return True


def _inject_chunk_fault(cluster: Cluster, fault: Fault) -> bool:
    storage = cluster.env.storage
    hashes = sorted(storage.catalog.chunks if fault.kind is FaultKind.COLLECT else storage.durable[fault.target])
    if not hashes:
        return False
    chunk_hash = hashes[fault.n % len(hashes)]
    if fault.kind is FaultKind.CORRUPT:
        storage.durable[fault.target][chunk_hash] = False
    elif fault.kind is FaultKind.LOSE_CHUNK:
        storage.delete(fault.target, chunk_hash)
    else:
        storage.catalog.withdraw(chunk_hash)
        for location in (*cluster.workers, OBJECT_STORE):
            storage.delete(location, chunk_hash)
        for ram in storage.ram.values():
            ram.pop(chunk_hash, None)
    return True


def _inject_router_fault(cluster: Cluster, router: RouterNode, fault: Fault) -> bool:
    if not router.alive:
        return False
    env = cluster.env
    tunnels = [tunnel for tunnel in router.tunnels.values() if tunnel.worker.name == fault.peer]
    match fault.kind:
        case FaultKind.CRASH:
            router.crash(fault.duration_ms)
            env.queue.after(env.settings.latency_ms, cluster.ingress.connection_lost, router, router.incarnation)
        case FaultKind.LOSE_ATTACH:
            cluster.ingress.connection_lost(router, router.incarnation)
        case FaultKind.LOSE_TUNNEL if tunnels:
            env.network.disconnect(tunnels[fault.n % len(tunnels)], fault.duration_ms)
        case FaultKind.RETIRE if tunnels:
            for tunnel in tunnels:
                env.network.disconnect(tunnel, env.settings.latency_ms, orderly=True)
        case FaultKind.REPLACE_TUNNELS if tunnels:
            env.network.replace(tunnels)
        case FaultKind.CANCEL_BY_ID:
            router.feed(RequestCancelled(fault.target))
        case FaultKind.WAKE:
            router.feed(CapacityFreed(max(1, fault.n)))
            router.feed(CoverageChanged())
        case FaultKind.BAD_PLAN:
            router.planner.defects.append(PlanDefect(fault.n % len(PlanDefect)))
        case FaultKind.STRAY_TIMER if router.cancelled_timers:
            router.feed(router.cancelled_timers[fault.n % len(router.cancelled_timers)].event())
        case FaultKind.STRAY_PLAN if router.last_plan is not None:
            router.feed(router.last_plan)
        case FaultKind.STRAY_CANCEL if router.checker.requests:
            request_id = next(iter(router.checker.requests))
            router.feed(RequestCancelled(request_id, submission_id=bad_messages.UNUSED_ID))
            router.feed(DeadlineReached(request_id, submission_id=bad_messages.UNUSED_ID))
        case FaultKind.BAD_ROUTER_MESSAGE:
            return bad_messages.send_to_router(router, fault.n)
        case _:
            return False
    return True


def _inject_worker_fault(worker: WorkerNode, fault: Fault) -> bool:
    if not worker.alive or (worker.is_frozen and fault.kind is not FaultKind.CRASH):
        return False
    match fault.kind:
        case FaultKind.CRASH:
            worker.crash(fault.duration_ms)
        case FaultKind.ENGINE_CRASH:
            worker.crash_engine(fault.duration_ms, uninformed_router=fault.peer)
        case FaultKind.DRAIN:
            worker.drain(fault.duration_ms)
        case FaultKind.FREEZE:
            worker.freeze(fault.duration_ms)
        case FaultKind.DEVICE_ERROR:
            return worker.engine.inject_error(fault.n)
        case FaultKind.PRESSURE:
            return worker.cache.evict_all()
        case FaultKind.CHANGE_EPOCH:
            return worker.change_epoch()
        case FaultKind.BAD_WORKER_MESSAGE:
            return bad_messages.send_to_worker(worker, fault.n)
    return True
