"""Keep a loopback port connected to one of a service's pods, while those pods come and go.

`kubectl port-forward` alone is not enough. It is tied to one pod, may choose a terminating one, and often notices the
loss of its pod only by failing the next connection. A `Forward` therefore listens itself, and relays each connection:

    command -> Forward.address -> kubectl port-forward -> pod

`connection` starts one `Forward` for each service that a command needs. The `Forward` chooses the pod and watches it.
As soon as that pod is terminating or unready, new connections go through a new kubectl to another pod. The previous
kubectl stays until its connections have ended, so a running stream can finish.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from segue.secrets.definitions import Manifest
from segue.supervision import run_to_completion
from segue_cli.kubernetes.kubectl import TIMEOUT_S, Kubectl, KubernetesError, failure, timed_out

_RETRY_S = 2.0  # The shortest interval between two listings of the pods.
_WAIT_FOR_POD_S = 30.0  # How long a new connection waits while there is no pod.
_BUFFER_BYTES = 64 << 10
# A JSONPath template that prints a pod's deletion time, if it has one, and then its readiness. The line is therefore
# exactly `True` only for a pod that is ready and not terminating.
_POD_STATE = '{.metadata.deletionTimestamp}{.status.conditions[?(@.type=="Ready")].status}{"\\n"}'


@dataclass
class _PodForward:
    """One running `kubectl port-forward`.

    Attributes:
        pod: The name of the pod that it leads to.
        port: The loopback port on which kubectl listens.
        error: Why kubectl could not start.
        started: Set when kubectl listens, or has failed to start.
        connections: The tasks that relay through this kubectl.
        exited: Set when kubectl has ended.
        replaced: Set when new connections no longer use this kubectl.
    """

    pod: str
    port: int = 0
    error: KubernetesError | None = None
    started: asyncio.Event = field(default_factory=asyncio.Event)
    connections: set[asyncio.Task[None]] = field(default_factory=set)
    exited: asyncio.Event = field(default_factory=asyncio.Event)
    replaced: asyncio.Event = field(default_factory=asyncio.Event)


class Forward:
    """A loopback port that leads to `port` of a pod whose label `app.kubernetes.io/name` is `service`.

    Attributes:
        address: The HOST:PORT to connect to. It is set before `run` calls `on_started`, and never changes.
        problem: Why no pod can be reached now, with the remedy, or an empty string.
    """

    def __init__(self, kubectl: Kubectl, service: str, port: int) -> None:
        self.address = ""
        self.problem = ""
        self._kubectl = kubectl
        self._service = service
        self._port = port
        self._current: _PodForward | None = None  # The kubectl that new connections use.
        self._available = asyncio.Event()  # Set while there is a current kubectl.
        self._tasks = asyncio.TaskGroup()

    async def run(self, on_started: Callable[[], None]) -> None:
        """Follow the pods until cancelled. `on_started` is called after the first attempt, even a failed one."""
        async with self._tasks:
            await self._choose_pod()
            with closing(await asyncio.start_server(self._accept, "127.0.0.1", 0)) as server:
                self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
                on_started()

                while True:
                    earliest_attempt = time.monotonic() + _RETRY_S
                    await self._wait_for_change()
                    await asyncio.sleep(earliest_attempt - time.monotonic())
                    await self._choose_pod()

    async def _choose_pod(self) -> None:
        """Keep the current pod if it is still among `best_pods`, or else move to another. A failure sets `problem`."""
        try:
            listing = await self._kubectl.get_in_background(
                "pods", f"--selector=app.kubernetes.io/name={self._service}"
            )
            pods = best_pods(listing["items"])
            if self._current is not None and self._current.pod not in pods:
                self._retire(self._current)
            if not pods:
                command = f"kubectl -n {self._kubectl.namespace} get pods"
                raise KubernetesError(f"no pod of {self._service} is running; see `{command}`")
            if self._current is None:
                await self._start(_PodForward(pods[0]))
            self.problem = ""
        except KubernetesError as error:
            self.problem = str(error)

    async def _start(self, forward: _PodForward) -> None:
        """Start kubectl, and wait until it listens and has become `_current`, or raise `KubernetesError`."""
        self._tasks.create_task(self._run_kubectl(forward))
        await forward.started.wait()
        if forward.error:
            raise forward.error

    async def _run_kubectl(self, forward: _PodForward) -> None:
        """Run `kubectl port-forward`, and make it current as soon as it listens."""
        arguments = ("port-forward", "--address=127.0.0.1", f"pod/{forward.pod}", f":{self._port}")
        try:
            async with self._kubectl.start(*arguments) as output:
                forward.port = await _read_port(output)
                self._current = forward
                self._available.set()
                forward.started.set()

                # Wait until kubectl exits by itself, or has been replaced and has no connections left.
                await first_of(_discard(output), _wait_until_unused(forward))
                self._retire(forward)
        except KubernetesError as error:
            forward.error = error
        finally:
            forward.started.set()
            forward.exited.set()

    def _retire(self, forward: _PodForward) -> None:
        """Send no further connection to this pod."""
        forward.replaced.set()
        if self._current is forward:
            self._current = None
            self._available.clear()

    async def _wait_for_change(self) -> None:
        """Return when the current kubectl has exited, or its pod is no longer known to be ready."""
        if self._current is not None:
            await first_of(self._current.exited.wait(), self._watch(self._current.pod))

    async def _watch(self, pod: str) -> None:
        """Return when the pod is no longer ready, or the watch fails. Either way, the caller lists the pods again."""
        with suppress(KubernetesError):
            async with self._kubectl.start("get", "pod", pod, "--watch", f"--output=jsonpath={_POD_STATE}") as output:
                while await output.readline() == b"True\n":
                    pass

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.create_task(self._relay(reader, writer))

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy one connection's bytes in both directions between the command and the current kubectl."""
        # The client learns of any failure by the end of its connection.
        with closing(writer), suppress(OSError):
            async with asyncio.timeout(_WAIT_FOR_POD_S):
                while self._current is None:
                    await self._available.wait()

            # Register the connection, so that this kubectl is not stopped while the connection lasts.
            forward = self._current
            task = asyncio.current_task()
            assert task is not None
            forward.connections.add(task)
            task.add_done_callback(forward.connections.discard)

            pod_reader, pod_writer = await asyncio.open_connection("127.0.0.1", forward.port)
            with closing(pod_writer):
                await first_of(_copy(reader, pod_writer), _copy(pod_reader, writer))


def best_pods(pods: list[Manifest]) -> list[str]:
    """Return the names of the ready pods or, if none is ready, of the running pods. Terminating pods never count.

    An unready router or catalog still answers, and its answers show why it is not ready.
    """
    running = [
        pod for pod in pods if pod["status"].get("phase") == "Running" and "deletionTimestamp" not in pod["metadata"]
    ]
    ready = [pod for pod in running if _is_ready(pod)]
    return [pod["metadata"]["name"] for pod in ready or running]


def _is_ready(pod: Manifest) -> bool:
    return any(item["type"] == "Ready" and item["status"] == "True" for item in pod["status"].get("conditions", []))


async def _read_port(output: asyncio.StreamReader) -> int:
    """Return the port on which `kubectl port-forward` reports that it listens, or raise `KubernetesError`."""
    last_line = ""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            async for line in output:
                last_line = line.decode(errors="replace")
                match = re.match(r"Forwarding from 127\.0\.0\.1:(\d+)", last_line)
                if match:
                    return int(match[1])
    except TimeoutError:
        raise timed_out() from None
    raise failure(last_line)


async def _wait_until_unused(forward: _PodForward) -> None:
    await forward.replaced.wait()
    if forward.connections:
        await asyncio.wait(forward.connections)


async def _discard(output: asyncio.StreamReader) -> None:
    """Read to the end. kubectl prints a line for each connection, and would block on a full pipe."""
    while await output.read(_BUFFER_BYTES):
        pass


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(_BUFFER_BYTES):
            writer.write(data)
            await writer.drain()


async def first_of(*awaitables: Awaitable[object]) -> None:
    """Wait until one of the awaitables ends, and cancel the others. If it ends with an error, raise that error."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await run_to_completion(asyncio.wait(tasks))
