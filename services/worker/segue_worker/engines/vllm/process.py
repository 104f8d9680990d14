"""Start and stop the host. This runs in the worker, and `host.process` describes the other side.

The host's logs go to the worker's standard error. The host inherits the worker's RAM tier as a file, and
`share_memory` sets its final size once the model is loaded.
"""

from __future__ import annotations

import asyncio
import os
import select
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from segue import portability
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue_worker.engines.gpu_warnings import warn_of_unpinned_memory
from segue_worker.engines.vllm.host import protocol, ram_tier

log = get_logger(__name__)

_STDERR = 2
_READ_BYTES = 1 << 16
_PROGRESS_INTERVAL_S = 30.0
_EXIT_TIMEOUT_S = 1.5
_MEMORY_REMEDY = "lower --ram-bytes or raise the worker's memory limit"


class HostProcess:
    """A host process, with the socket and the memory that it shares with the worker.

    Attributes:
        ready: vLLM's description of itself, set by `start`.
        memory: The RAM tier, which is empty until `share_memory`. Its file has no name, and ends with the processes.

    Raises:
        StartError: If `python` cannot be executed.
    """

    ready: protocol.Ready
    memory = memoryview(b"")

    def __init__(self, python: str, environment: Mapping[str, str]) -> None:
        self._socket, host_socket = socket.socketpair()
        self._socket.setblocking(False)
        self._memory_file = portability.shared_memory_file("segue-ram-tier")
        self._received = bytearray()  # Bytes from the socket that do not make a whole message yet.
        descriptors = host_socket.fileno(), self._memory_file.fileno()
        try:
            self._child = subprocess.Popen(
                protocol.host_command(python, *descriptors),
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=_STDERR,
                pass_fds=descriptors,
                start_new_session=True,  # Ctrl-C must reach only the worker, which needs vLLM while it drains.
            )
        except OSError as error:
            self._close_files()
            raise StartError(
                f"cannot run {python} ({error.strerror})",
                remedy=f"set --vllm-python to the interpreter of an environment with vLLM {protocol.VLLM_VERSION}",
            ) from error
        finally:
            host_socket.close()

    @property
    def pid(self) -> int:
        return self._child.pid

    async def check(self, start: protocol.Start) -> protocol.Checked:
        """Have vLLM check the configuration without the weights. Call this at most once, before `start`.

        Raises:
            StartError: If vLLM refuses the configuration or exits.
        """
        checked: protocol.Checked = await self._ask_to_start(protocol.Check(start))
        return checked

    async def start(self, start: protocol.Start, min_memory_bytes: int = 0) -> None:
        """Wait until vLLM has loaded the model. There is no deadline, because a large model can take an hour.

        On a GPU, the host meanwhile allocates the first `min_memory_bytes` of the shared memory.

        Raises:
            StartError: If vLLM refuses the configuration or exits.
        """
        with _explaining_memory_errors(min_memory_bytes):
            self._memory_file.truncate(min_memory_bytes)
        self.ready = await self._ask_to_start(start)

    async def _ask_to_start(self, message: protocol.Check | protocol.Start) -> Any:
        answer = await self._ask(message, "startup", "check --vllm-python, --vllm-args and the free memory")
        if isinstance(answer, protocol.StartFailed):
            raise StartError("vLLM did not start", remedy=answer.message)
        return answer

    async def share_memory(self, size: int) -> memoryview:
        """Give the shared memory its size, and wait until every rank has mapped it. Call this once, after `start`.

        On a GPU the ranks also page-lock all of it, which can take minutes and has no deadline.

        Raises:
            StartError: If the memory cannot be mapped.
        """
        with _explaining_memory_errors(size):
            self._memory_file.truncate(size)
            memory = ram_tier.map_ram_tier(self._memory_file.fileno())
        self.memory = memory.data
        answer = await self._ask(protocol.MapMemory(), _describe_allocation(size), _MEMORY_REMEDY)
        if answer.page_lock_error:
            warn_of_unpinned_memory(size, answer.page_lock_error)
        elif self.ready.model.variant.device == "cuda":
            # The ranks have allocated every page, but this process would still fault on its first write to each.
            threading.Thread(target=ram_tier.populate, args=(memory,), name="populate", daemon=True).start()
        return self.memory

    async def _ask(self, message: object, task: str, remedy: str) -> Any:
        """Send a message during startup, and return its answer. `task` and `remedy` go into the error if none comes."""
        try:
            with suppress(ConnectionError):  # The host may have answered and exited already.
                await self.write(protocol.encode(message))
            return await self._receive_with_progress(task)
        except EOFError, ConnectionError:
            raise StartError(
                f"vLLM {await self.describe_exit()} during {task}", remedy=f"see its output above, and {remedy}"
            ) from None

    async def _receive_with_progress(self, task: str) -> Any:
        started = time.monotonic()
        answer = asyncio.create_task(self.receive())
        try:
            while True:
                done, _ = await asyncio.wait([answer], timeout=_PROGRESS_INTERVAL_S)
                if done:
                    return answer.result()
                log.info("vLLM is still starting", waiting_for=task, elapsed_s=round(time.monotonic() - started))
        finally:
            answer.cancel()
            await asyncio.wait([answer])

    async def write(self, data: bytes) -> None:
        """Send encoded messages. Calls must not overlap."""
        await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def receive(self) -> Any:
        """Return the next message. Raises `EOFError` or `ConnectionError` if the host has gone."""
        await self._fill(protocol.HEADER.size)
        (body_size,) = protocol.HEADER.unpack_from(self._received)
        end = protocol.HEADER.size + body_size
        await self._fill(end)
        body = bytes(self._received[protocol.HEADER.size : end])
        del self._received[:end]
        return protocol.decode(body)

    async def _fill(self, size: int) -> None:
        """Read from the socket until `_received` has at least `size` bytes."""
        while len(self._received) < size:
            data = await asyncio.get_running_loop().sock_recv(self._socket, _READ_BYTES)
            if not data:
                raise EOFError
            self._received += data

    async def describe_exit(self) -> str:
        """Describe what happened to a host whose socket has closed, such as "exited with status 1"."""
        status = await self._wait()
        if status is None:
            return "closed its connection"
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"

    async def stop(self) -> None:
        """End every vLLM process, so that none touches the shared memory any more. Idempotent."""
        if self._memory_file.closed:  # An earlier call has finished.
            return
        try:
            self._socket.shutdown(socket.SHUT_WR)  # This makes the host's cleanup process kill the host and the ranks.
            if await self._wait() is None:
                with suppress(ProcessLookupError):
                    os.killpg(self.pid, signal.SIGKILL)
                await self._wait()
            if not self._memory_file.closed:  # Another call may have finished meanwhile.
                # The cleanup process keeps the other end of the socket open until the last rank has exited.
                hangup = select.poll()
                hangup.register(self._socket, select.POLLHUP)
                await asyncio.to_thread(hangup.poll, _EXIT_TIMEOUT_S * 1e3)
        finally:
            self._close_files()

    async def _wait(self) -> int | None:
        """Wait briefly for the host to exit. Return its status, or None if it is still running."""
        with suppress(subprocess.TimeoutExpired):
            return await asyncio.to_thread(self._child.wait, _EXIT_TIMEOUT_S)
        return None

    def _close_files(self) -> None:
        self._socket.close()
        self._memory_file.close()


def _describe_allocation(size: int) -> str:
    return f"the allocation of a RAM tier of {size >> 20} MiB"


@contextmanager
def _explaining_memory_errors(size: int) -> Iterator[None]:
    try:
        yield
    except (OSError, OverflowError) as error:
        raise StartError(f"{_describe_allocation(size)} failed ({error})", remedy=_MEMORY_REMEDY) from error
