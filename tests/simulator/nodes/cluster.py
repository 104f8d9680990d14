"""Assembles the simulated nodes that a schedule describes."""

from __future__ import annotations

from tests.simulator.core.schedule import Schedule
from tests.simulator.nodes.environment import Environment
from tests.simulator.nodes.ingress import Ingress
from tests.simulator.nodes.process import SimulatedProcess
from tests.simulator.nodes.router import RouterNode
from tests.simulator.nodes.worker import WorkerNode


class Cluster:
    """One ingress, the routers and the workers, all connected through a shared `Environment`."""

    def __init__(self, schedule: Schedule) -> None:
        self.env = Environment(schedule)
        self.workers = {spec.name: WorkerNode(self.env, spec) for spec in schedule.settings.workers}
        self.routers = {f"r{index}": RouterNode(self.env, f"r{index}") for index in range(schedule.settings.routers)}
        self.ingress = Ingress(self.env, list(self.routers.values()))
        self.env.network.workers.extend(self.workers.values())
        self.env.network.routers.extend(self.routers.values())
        self._processes: list[SimulatedProcess] = [*self.workers.values(), *self.routers.values()]

    def start(self) -> None:
        """Start every process, now or at its time, and schedule the arrival of every request."""
        for worker in self.workers.values():
            if worker.spec.start_ms:
                self.env.queue.at(worker.spec.start_ms, worker.start)
            else:
                worker.start()
        for router in self.routers.values():
            router.start()
        self.ingress.start()

    def check_idle(self) -> None:
        """Raise `ViolationError` if any process has leaked requests, timers or pages."""
        for process in self._processes:
            process.check_idle()
