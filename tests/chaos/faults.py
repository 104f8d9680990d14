"""Inject the scheduled faults. Faults of one component run in order, and faults of different components overlap.

A partition counts as a fault of two components. The `EXCLUSIVE_KINDS` overlap with no other fault.
"""

from __future__ import annotations

import asyncio
import math
import signal
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from itertools import groupby

import grpc
import httpx2

from segue.contracts.v1.common_pb2 import GenerationRequest
from segue.contracts.v1.worker_pb2 import WorkerGenerateRequest
from segue.contracts.v1.worker_pb2_grpc import WorkerStub
from segue.service.access import Role
from segue_cli.embedded.children import State
from tests.chaos.background import Answer, BackgroundLoad
from tests.chaos.catalog_restarts import Conversation, restart_catalogs
from tests.chaos.cluster import ChaosCluster, Replica
from tests.chaos.disks import Disk
from tests.chaos.load import Load, Outcome, Stream
from tests.chaos.log import Log
from tests.chaos.network import NetworkFaults
from tests.chaos.schedule import (
    CATALOG_RESTARTS,
    EXCLUSIVE_KINDS,
    GREEDY,
    KILL_ALL,
    NETWORK_KINDS,
    SICK_KINDS,
    WORKER_FROM_ROUTER,
    Fault,
)
from tests.chaos.sick_workers import SickWorkers
from tests.support import busy, hang
from tests.support.vllm_server import VllmServer

_AIM_TIMEOUT_S = 8.0
_BACKGROUND_AIM_TIMEOUT_S = 60.0
_HANG_TIMEOUT_S = 300.0
_BUSY_GAUGES = {"router": "pool_routes"}
# Clients should not notice these faults, so the evidence for one comes from counters of the workers.
_SYMPTOMS = {
    "catalog": ('checkpoint_errors_total{target="catalog"}',),
    "etcd": ('checkpoint_errors_total{target="catalog"}',),
    "minio": ('tier_errors_total{tier="object"}',),
    "disk": ('tier_errors_total{tier="ssd"}', 'tier_evicted_objects_total{tier="ssd"}'),
    "tenant": ('results_total{status="preempted"}',),
}


@dataclass
class Injection:
    """A fault that was injected.

    Attributes:
        started: Monotonic time of the injection.
        streams: The requests that were open at that moment, on any replica.
        healed: Monotonic time at which a replica's fault ended.
        recovery_s: Time from the end of the fault until the replica was in service. Disks and tenants have None.
        symptoms: Storage operations that failed meanwhile, files evicted from a full disk, or attempts that a worker
            preempted beside a greedy tenant.
        longest_gap_s: The longest time for which a stream got no token, from the injection on.
        answers: The background answers that were running. For an ingress, only those that it had accepted.
        conversations: The stored conversations that were held during a restart of the catalogs.
    """

    fault: Fault
    started: float
    streams: list[Stream]
    recovery_s: float | None = None
    symptoms: int = 0
    longest_gap_s: float | None = None
    healed: float | None = None
    answers: list[Answer] = field(default_factory=list)
    conversations: list[Conversation] = field(default_factory=list)

    @property
    def moved(self) -> int:
        """The number of streams that lost the target and continued by a resume, a failover or a retry."""
        match self.fault.kind.component:
            case "worker":
                left = ({a["worker"].partition(".")[0] for a in stream.attempts[:-1]} for stream in self.streams)
                return sum(not workers.isdisjoint(self.fault.targets) for workers in left)
            case "router":
                return sum(stream.served.get("routers", 1) > 1 for stream in self.streams)
            case "ingress" | "cluster":
                return sum(stream.outcome is Outcome.RETRIED for stream in self.streams)
        return 0

    @property
    def duration_s(self) -> float:
        """How long the fault lasted. A hang ends when the worker exits, which is when its recovery begins."""
        return self.fault.duration_s if self.healed is None else self.healed - self.started

    def measure_gap(self, injections: Sequence[Injection]) -> None:
        """Set `longest_gap_s` to the longest wait for a token among the streams that no other fault may have frozen."""
        others = [other for other in injections if other is not self]
        streams = [stream for stream in self.streams if not any(other.may_freeze(stream) for other in others)]
        self.longest_gap_s = max((stream.longest_gap_s(self.started) for stream in streams), default=None)

    def may_freeze(self, stream: Stream) -> bool:
        component, action = self.fault.kind
        overlaps = self.started < stream.times[-1] and stream.times[0] < self.started + self.duration_s
        silences = action in ("SIGSTOP", "hang", "drop") or self.fault.kind == WORKER_FROM_ROUTER
        return overlaps and silences and component in ("worker", "router", "ingress")


class Injector:
    """Run a schedule.

    Args:
        servers: With the remote engine, the server of each worker.

    Attributes:
        problems: Crashes that were not injected, unclean exits after SIGTERM, and missing or wrong reactions.
    """

    def __init__(
        self,
        cluster: ChaosCluster,
        load: Load,
        background: BackgroundLoad,
        log: Log,
        servers: Sequence[VllmServer] = (),
    ) -> None:
        self.injections: list[Injection] = []
        self.problems: list[str] = []
        self._cluster = cluster
        self._load = load
        self._background = background
        self._announce = log.announce
        self._network = NetworkFaults(cluster, log, self.problems)
        self._sick_workers = SickWorkers(cluster, load, log, servers, self.problems)
        self._component_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)

    async def run(self, schedule: Sequence[Fault], deadline: float = math.inf) -> None:
        """Return when the last fault is healed, or raise an ExceptionGroup if a replica does not recover.

        Faults that have not begun by the monotonic time `deadline` are left out.
        """
        for _, group in groupby(schedule, lambda fault: fault.kind if fault.kind in EXCLUSIVE_KINDS else None):
            faults = list(group)
            start = time.monotonic() - faults[0].at_s
            async with asyncio.TaskGroup() as tasks:
                for component in {fault.kind.component for fault in faults}:
                    own = [fault for fault in faults if fault.kind.component == component]
                    tasks.create_task(self._run_in_order(own, start, deadline))
            for component in {replica.component for replica in self._cluster.replicas.values()}:
                await self._restart_crashed(component)

    async def _run_in_order(self, faults: Sequence[Fault], start: float, deadline: float) -> None:
        for fault in faults:
            if max(start + fault.at_s, time.monotonic()) > deadline:
                return
            await asyncio.sleep(start + fault.at_s - time.monotonic())
            async with AsyncExitStack() as stack:
                for component in sorted(fault.components):  # A common order rules out a deadlock.
                    await stack.enter_async_context(self._component_locks[component])
                    await self._restart_crashed(component)
                if time.monotonic() <= deadline:
                    await self._run_fault(fault)

    async def _run_fault(self, fault: Fault) -> None:
        before = await self._count_symptoms(fault)
        await self._aim(fault)
        injection = Injection(fault, time.monotonic(), self._load.running, answers=self._answers_at(fault))
        self.injections.append(injection)
        duration = f" for {fault.duration_s:.0f} s" if fault.duration_s else ""
        self._announce(f"{fault.target}: {fault.kind.action}{duration}")
        await self._inject(injection)
        self._announce(f"{fault.target}: recovered")
        after = await self._count_symptoms(fault)
        injection.symptoms = int(sum(after[pid] - before[pid] for pid in before.keys() & after.keys()))

    async def _inject(self, injection: Injection) -> None:
        fault = injection.fault
        if fault.kind.component == "disk":
            await _break_disk(self._cluster.disks[fault.target], fault)
        elif fault.kind == GREEDY:
            await self._load.flood(fault.duration_s)
        elif fault.kind == KILL_ALL:
            injection.recovery_s = await self._kill_all()
        elif fault.kind in CATALOG_RESTARTS:
            signal_number = CATALOG_RESTARTS[fault.kind]
            injection.conversations = await restart_catalogs(self._cluster, signal_number, self.problems)
        elif fault.kind in NETWORK_KINDS:
            injection.recovery_s = await self._break_network(fault)
            injection.healed = time.monotonic() - injection.recovery_s
        elif fault.kind in SICK_KINDS:
            injection.healed = await self._sick_workers.inject(fault, injection.streams)
            injection.recovery_s = time.monotonic() - injection.healed
        else:
            # An outage of etcd takes all of its members.
            outages = [self._break_replica(replica, fault) for replica in self._cluster.named(fault.target)]
            injection.recovery_s = max(await asyncio.gather(*outages))
            injection.healed = time.monotonic() - injection.recovery_s

    async def _aim(self, fault: Fault) -> None:
        """Wait until the target is in the middle of a stream. Routing may keep it idle, so the wait is limited."""
        self._background.wake()
        if fault.kind.component in ("ingress", "cluster"):
            await self._aim_at_background(fault)
        self._load.wake()
        with suppress(TimeoutError, httpx2.TransportError, grpc.aio.AioRpcError):
            async with asyncio.timeout(_AIM_TIMEOUT_S):
                while not await self._is_streaming(fault):
                    if not self._load.running:
                        self._load.wake()
                    await asyncio.sleep(0.05)

    async def _aim_at_background(self, fault: Fault) -> None:
        """Wait until a client is streaming the first part of a background answer from the ingress that holds it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_BACKGROUND_AIM_TIMEOUT_S):
                while not any(
                    8 < len(answer.events) < answer.max_tokens / 4 and not answer.reconnects
                    for answer in self._answers_at(fault)
                ):
                    self._background.wake()
                    await asyncio.sleep(0.05)

    def _answers_at(self, fault: Fault) -> list[Answer]:
        everywhere = fault.kind.component != "ingress"
        return [answer for answer in self._background.running if everywhere or answer.ingress == fault.target]

    async def _is_streaming(self, fault: Fault) -> bool:
        # Such a stream has begun, and will not end before the fault arrives.
        streams = [stream for stream in self._load.running if 4 < len(stream.output) < stream.max_tokens - 16]
        if fault.kind.component == "ingress":
            return any(stream.ingress == fault.target for stream in streams)
        if streams and fault.kind.component == "worker":
            status = await self._cluster.describe(self._cluster.replicas[fault.targets[0]])
            return status.observation.load.decoding > 0
        gauge = _BUSY_GAUGES.get(fault.kind.component)
        if streams and gauge:
            return (await self._cluster.metrics(self._cluster.replicas[fault.target]))[gauge] > 0
        return bool(streams)

    async def _break_replica(self, replica: Replica, fault: Fault) -> float:
        """Inject and heal a fault, and return the recovery time in seconds."""
        action = fault.kind.action
        process = replica.child
        if action == "busy":  # The replica stays in service, so it keeps getting new connections.
            process.kill(busy.START)
            await asyncio.sleep(fault.duration_s)
            process.kill(busy.STOP)
            return 0.0
        replica.healthy = False
        if action == "reset":
            self._cluster.proxies[replica.name].reset()
        elif action == "hang":
            self.problems += await _hang_until_exit(self._cluster, replica)
        else:
            process.kill(signal.Signals[action])
        await asyncio.sleep(fault.duration_s)
        healed = time.monotonic()
        if action == "SIGSTOP":
            process.kill(signal.SIGCONT)
        elif action != "reset":
            await process.wait_crashed()
            if action == "SIGTERM" and process.exit_code != 0:
                self.problems.append(f"{fault.target} exited with status {process.exit_code} after SIGTERM")
            await self._cluster.restart(replica)
        await self._cluster.wait_in_service(replica)
        replica.healthy = True
        return time.monotonic() - healed

    async def _break_network(self, fault: Fault) -> float:
        """Inject and heal one of `NETWORK_KINDS`, and return the recovery time in seconds."""
        replica = await self._network.choose_replica(fault)
        replica.healthy = False
        await self._network.inject(fault, replica)
        healed = time.monotonic()
        await self._cluster.wait_in_service(replica)
        replica.healthy = True
        return time.monotonic() - healed

    async def _kill_all(self) -> float:
        """Kill every service and store, restart them, and return the recovery time in seconds."""
        killed = time.monotonic()
        # The ingresses die first, so that none has the time to report the others' death to its clients.
        replicas = sorted(self._cluster.replicas.values(), key=lambda replica: replica.component != "ingress")
        for replica in replicas:
            replica.child.kill(signal.SIGKILL)
            replica.healthy = False
        for replica in replicas:
            await replica.child.wait_crashed()
        await self._cluster.restart_all()
        return time.monotonic() - killed

    async def _restart_crashed(self, component: str) -> None:
        for replica in self._cluster.healthy(component):
            if replica.child.state is State.ENDED:
                self.problems.append(f"{replica.name} exited by itself with status {replica.child.exit_code}")
                await self._cluster.restart(replica)
                await self._cluster.wait_in_service(replica)

    async def _count_symptoms(self, fault: Fault) -> dict[int, float]:
        """Return the counts by process id, because a restart resets them."""
        counts = {}
        names = _SYMPTOMS.get(fault.kind.component)
        if names:
            for worker in self._cluster.healthy("worker"):
                with suppress(httpx2.TransportError):  # Another fault may hit the worker just now.
                    metrics = await self._cluster.metrics(worker)
                    counts[worker.child.pid] = sum(metrics.get(name, 0) for name in names)
        return counts


async def _hang_until_exit(cluster: ChaosCluster, worker: Replica) -> list[str]:
    """Hang a worker's engine, wait until the worker has exited by itself, and return any problem with that exit."""
    process = worker.child
    process.kill(hang.SIGNAL)
    # The hang shows only while the engine has a job, and its streams may have ended just now.
    request = GenerationRequest(request_id="hang", tokens=[2], max_new_tokens=64)
    async with cluster.open_channel(worker.address.target, Role.WORKER) as channel:
        call = WorkerStub(channel).Generate(WorkerGenerateRequest(request=request))
        await process.wait_crashed(_HANG_TIMEOUT_S)
        call.cancel()
    if process.exit_code == 1 and any("the engine did not" in line for line in process.last_lines):
        return []
    return [f"{worker.name} exited with status {process.exit_code} without reporting its hung engine"]


async def _break_disk(disk: Disk, fault: Fault) -> None:
    end = time.monotonic() + fault.duration_s
    if fault.kind.action == "vanished":
        await asyncio.to_thread(disk.vanish)
    while time.monotonic() < end:
        if fault.kind.action == "full":  # The worker evicts files to free space, so that space is taken too.
            await asyncio.to_thread(disk.fill)
        await asyncio.sleep(0.1)
    disk.heal()
