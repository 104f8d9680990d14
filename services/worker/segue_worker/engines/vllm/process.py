"""Start and stop the host, the child process that runs vLLM. Its logs go to the worker's standard error."""

from __future__ import annotations

import asyncio
import mmap
import os
import signal
import socket
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue_worker.engines.vllm.host import protocol

log = get_logger(__name__)

_STDERR = 2
_READ_BYTES = 1 << 16
_PROGRESS_INTERVAL_S = 30.0
_EXIT_TIMEOUT_S = 1.5


class HostProcess:
    """A host process, with the socket and the staging memory that it shares with the worker.

    Attributes:
        ready: vLLM's description of itself, set by `start`.
        staging: The staging memory, set by `start`. It has no name, so it cannot outlive the processes.

    Raises:
        StartError: If `python` cannot be executed.
    """

    ready: protocol.Ready
    staging: mmap.mmap

    def __init__(self, python: str, environment: Mapping[str, str]) -> None:
        self._socket, host_socket = socket.socketpair()
        self._socket.setblocking(False)
        self._staging_file = os.fdopen(os.memfd_create("segue-staging"), "r+b")
        self._received = bytearray()
        descriptors = host_socket.fileno(), self._staging_file.fileno()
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

    async def start(self, start: protocol.Start) -> None:
        """Wait until vLLM has loaded the model. There is no deadline, because a large model can take an hour.

        Raises:
            StartError: If vLLM refuses the configuration or exits.
        """
        try:
            with suppress(ConnectionError):  # The host may have answered and exited already.
                await self.write(protocol.encode(start))
            answer = await self._receive_with_progress()
        except (EOFError, ConnectionError):
            raise StartError(
                f"vLLM {await self.describe_exit()} during startup",
                remedy="see its output above, and check --vllm-python, --vllm-args and the free memory",
            ) from None
        if isinstance(answer, protocol.StartFailed):
            raise StartError("vLLM did not start", remedy=answer.message)
        self.ready = answer
        self.staging = mmap.mmap(self._staging_file.fileno(), 0)

    async def _receive_with_progress(self) -> Any:
        started = time.monotonic()
        answer = asyncio.create_task(self.receive())
        try:
            while not (await asyncio.wait([answer], timeout=_PROGRESS_INTERVAL_S))[0]:
                log.info("vLLM is still starting", elapsed_s=round(time.monotonic() - started))
            return answer.result()
        finally:
            answer.cancel()
            await asyncio.wait([answer])

    async def write(self, data: bytes) -> None:
        """Send encoded messages. Calls must not overlap."""
        await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def receive(self) -> Any:
        """Return the next message. Raises `EOFError` or `ConnectionError` if the host has gone."""
        await self._fill(protocol.HEADER.size)
        end = protocol.HEADER.size + protocol.HEADER.unpack_from(self._received)[0]
        await self._fill(end)
        body = bytes(self._received[protocol.HEADER.size : end])
        del self._received[:end]
        return protocol.decode(body)

    async def _fill(self, size: int) -> None:
        while len(self._received) < size:
            data = await asyncio.get_running_loop().sock_recv(self._socket, _READ_BYTES)
            if not data:
                raise EOFError
            self._received += data

    async def describe_exit(self) -> str:
        """Say what happened to a host whose socket has closed, such as "exited with status 1"."""
        status = await self._wait()
        if status is None:
            return "closed its connection"
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"

    async def stop(self) -> None:
        """End every vLLM process. Idempotent."""
        self._close_files()  # The host takes this as the order to clean up and exit.
        if await self._wait() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            await self._wait()

    async def _wait(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            return await asyncio.to_thread(self._child.wait, _EXIT_TIMEOUT_S)
        return None

    def _close_files(self) -> None:
        self._socket.close()
        self._staging_file.close()
