"""Keep a loopback port connected to one of a service's pods, while those pods come and go.

`kubectl port-forward` alone is not enough. It is tied to one pod, may choose a terminating one, and often notices the
loss of its pod only by failing the next connection. A `Forward` therefore listens itself, and relays each connection:

    command -> Forward.address -> kubectl port-forward -> pod

The `Forward` chooses the pod and watches it. As soon as that pod is terminating or unready, new connections go through
a new kubectl process to another pod. The previous process is retired, but stays until its connections have ended, so a
running stream can finish.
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
class _ForwardProcess:
    """One running `kubectl port-forward`.

    Attributes:
        pod: The name of the pod that it leads to.
        local_port: The loopback port on which kubectl listens.
        error: Why kubectl could not start.
        started: Set when kubectl listens, or has failed to start.
        connections: The tasks that relay through it.
        exited: Set when kubectl has ended.
        retired: Set when new connections no longer use this kubectl process.
    """

    pod: str
    local_port: int = 0
    error: KubernetesError | None = None
    started: asyncio.Event = field(default_factory=asyncio.Event)
    connections: set[asyncio.Task[None]] = field(default_factory=set)
    exited: asyncio.Event = field(default_factory=asyncio.Event)
    retired: asyncio.Event = field(default_factory=asyncio.Event)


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
        self._pod_port = port
        self._current: _ForwardProcess | None = None  # The process that new connections use.
        self._available = asyncio.Event()  # Set while there is a current process.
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
                    if self._current is not None:
                        await first_of(self._current.exited.wait(), self._wait_until_unready(self._current.pod))
                    await asyncio.sleep(max(0.0, earliest_attempt - time.monotonic()))
                    await self._choose_pod()

    async def _choose_pod(self) -> None:
        """Keep the current pod if it is still usable, or else move to another. A failure sets `problem`."""
        try:
            listing = await self._kubectl.get_in_background(
                "pods", f"--selector=app.kubernetes.io/name={self._service}"
            )
            pods = _usable_pods(listing["items"])
            if self._current is not None and self._current.pod not in pods:
                self._retire(self._current)
            if not pods:
                command = f"kubectl -n {self._kubectl.namespace} get pods"
                raise KubernetesError(f"no pod of {self._service} is running; see `{command}`")
            if self._current is None:
                await self._start_as_current(_ForwardProcess(pods[0]))
            self.problem = ""
        except KubernetesError as error:
            self.problem = str(error)

    async def _start_as_current(self, process: _ForwardProcess) -> None:
        """Start `_run_kubectl`, and wait until it has made the process current, or raise `KubernetesError`."""
        self._tasks.create_task(self._run_kubectl(process))
        await process.started.wait()
        if process.error:
            raise process.error

    async def _run_kubectl(self, process: _ForwardProcess) -> None:
        """Run `kubectl port-forward`, and make it current as soon as it listens."""
        arguments = ("port-forward", "--address=127.0.0.1", f"pod/{process.pod}", f":{self._pod_port}")
        try:
            async with self._kubectl.start(*arguments) as output:
                process.local_port = await _read_port(output)
                self._current = process
                self._available.set()
                process.started.set()

                # Wait until kubectl exits by itself, or has been retired and has no connections left.
                await first_of(_read_to_end(output), _wait_until_unused(process))
                self._retire(process)
        except KubernetesError as error:
            process.error = error
        finally:
            process.started.set()
            process.exited.set()

    def _retire(self, process: _ForwardProcess) -> None:
        """Send no further connection through this kubectl process."""
        process.retired.set()
        if self._current is process:
            self._current = None
            self._available.clear()

    async def _wait_until_unready(self, pod: str) -> None:
        """Return when the pod is no longer ready, or the watch fails. Either way, the caller lists the pods again."""
        with suppress(KubernetesError):
            async with self._kubectl.start("get", "pod", pod, "--watch", f"--output=jsonpath={_POD_STATE}") as output:
                while await output.readline() == b"True\n":
                    pass

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.create_task(self._relay(reader, writer))

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy one connection's bytes in both directions between the command and the current kubectl process."""
        # The client learns of any failure by the end of its connection.
        with closing(writer), suppress(OSError):
            async with asyncio.timeout(_WAIT_FOR_POD_S):
                while self._current is None:
                    await self._available.wait()

            # Register the connection, so that this kubectl process is not stopped while the connection lasts.
            process = self._current
            task = asyncio.current_task()
            assert task is not None
            process.connections.add(task)
            task.add_done_callback(process.connections.discard)

            pod_reader, pod_writer = await asyncio.open_connection("127.0.0.1", process.local_port)
            with closing(pod_writer):
                await first_of(_copy(reader, pod_writer), _copy(pod_reader, writer))


def _usable_pods(pods: list[Manifest]) -> list[str]:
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
    raise failure(last_line)  # kubectl has exited, and its last line is the error message.


async def _wait_until_unused(process: _ForwardProcess) -> None:
    await process.retired.wait()
    if process.connections:
        await asyncio.wait(process.connections)


async def _read_to_end(output: asyncio.StreamReader) -> None:
    """Discard the output. kubectl prints a line for each connection, and would block on a full pipe."""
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
        # Wait for their cleanup, such as stopping kubectl, even if the caller is cancelled meanwhile.
        await run_to_completion(asyncio.wait(tasks))
