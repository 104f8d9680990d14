"""Start services by forking a process that has already imported their code.

Imports take most of the CPU time that a service needs to start, even a worker with a small model. A forked service is
an ordinary process in its own session, so signals and exit codes work as usual.

    test process -> fork server -> monitor, which reports the exit code -> service

Each of these processes is killed when its parent dies.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any

from segue.portability import die_with_parent
from segue.supervision import shield
from tests.support.paths import REPO_ROOT

_SERVICES = ("segue_catalog", "segue_ingress", "segue_router", "segue_worker")
_TRACING_MODULES = ("opentelemetry.exporter.otlp.proto.grpc.trace_exporter", "opentelemetry.instrumentation.grpc")
_SERVICE_MODULES = (*(f"{service}.server" for service in _SERVICES), *_TRACING_MODULES)
_NATIVE_WORKER_MODULES = (
    "segue_worker.server",
    "segue_worker.kv_transfer.storage",
    "transformers.models.auto.modeling_auto",
    "transformers.models.gemma3.modeling_gemma3",
    *_TRACING_MODULES,
)
_ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
_READ_AT_IMPORT = ("HF_", *_ONE_THREAD)
"""Prefixes of the variables that the preloaded libraries read only once."""
_MAX_REQUEST_BYTES = 1 << 20


class ForkedProcess:
    """The part of `asyncio.subprocess.Process` that a supervisor uses. `stdout` includes the standard error."""

    def __init__(self, pid: int, stdout: asyncio.StreamReader, reports: asyncio.StreamReader) -> None:
        self.pid = pid
        self.stdout = stdout
        self._exit_report = asyncio.create_task(reports.readline())

    async def wait(self) -> int:
        return int(await shield(self._exit_report))


class ForkServers:
    """One server for native workers, and one for the processes that never import torch."""

    def __init__(self) -> None:
        self._with_torch = ForkServer(_NATIVE_WORKER_MODULES)
        self._without_torch = ForkServer(_SERVICE_MODULES)

    def choose(self, argv: Sequence[str], env: Mapping[str, str]) -> ForkServer | None:
        """Return the server for a command, or None if the command needs an ordinary start."""
        if argv[-1] not in _SERVICES:
            return None
        engine = env.get("SEGUE_WORKER_ENGINE")
        if argv[-1] != "segue_worker" or engine == "echo":
            server = self._without_torch
        elif engine == "native" and env.get("SEGUE_WORKER_DEVICE") == "cpu":  # CUDA does not survive a fork.
            server = self._with_torch
        else:
            return None
        return server if server.can_run(env) else None

    def close(self) -> None:
        self._with_torch.close()
        self._without_torch.close()


class ForkServer:
    """A client of a server process that imports `modules`. That process starts with the first service."""

    def __init__(self, modules: Sequence[str]) -> None:
        self._modules = modules
        self._env = os.environ | _ONE_THREAD
        self._requests, self._server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._process: subprocess.Popen[bytes] | None = None

    def can_run(self, env: Mapping[str, str]) -> bool:
        """Return whether a service with these variables will not notice the earlier imports."""
        names = {name for name in (*env, *self._env) if name.startswith(_READ_AT_IMPORT)}
        return all(env.get(name) == self._env.get(name) for name in names)

    async def run(self, argv: Sequence[str], env: Mapping[str, str]) -> ForkedProcess:
        """Start a command of the form `python -m MODULE ...`."""
        if self._process is None:
            self._process = self._start_server()
        output_fds = os.pipe()
        report_fds = os.pipe()
        request = {"arguments": argv[2:], "env": dict(env), "cwd": str(Path.cwd())}
        socket.send_fds(self._requests, [json.dumps(request).encode()], [output_fds[1], report_fds[1]])
        os.close(output_fds[1])
        os.close(report_fds[1])
        output = await _open_reader(output_fds[0])
        reports = await _open_reader(report_fds[0])
        pid = await reports.readline()
        assert pid, f"the fork server started no process; its exit code is {self._process.poll()}"
        return ForkedProcess(int(pid), output, reports)

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._requests.close()
        self._server_end.close()

    def _start_server(self) -> subprocess.Popen[bytes]:
        with self._server_end:
            return subprocess.Popen(
                [sys.executable, "-m", __name__, str(self._server_end.fileno()), *self._modules],
                env=self._env,
                cwd=REPO_ROOT,
                stdin=subprocess.DEVNULL,
                pass_fds=[self._server_end.fileno()],
                start_new_session=True,
                preexec_fn=partial(die_with_parent, os.getpid()),
            )


async def _open_reader(fd: int) -> asyncio.StreamReader:
    """Read from a pipe, which is closed when its writers have exited."""
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, os.fdopen(fd, "rb", buffering=0))
    return reader


def _serve(requests: socket.socket, modules: Sequence[str]) -> None:
    gc.disable()
    for module in modules:
        import_module(module)
    gc.freeze()  # A collection in a service would copy the pages that it shares with this process.
    gc.enable()

    signal.signal(signal.SIGCHLD, _reap_monitors)
    while True:
        request, fds, _flags, _address = socket.recv_fds(requests, _MAX_REQUEST_BYTES, maxfds=2)
        if not request:
            return
        if _fork() == 0:
            requests.close()
            _monitor(json.loads(request), *fds)
            return
        for fd in fds:
            os.close(fd)


def _reap_monitors(_signum: int, _frame: object) -> None:
    """Ignoring SIGCHLD would reap them too, but `time` would then miss the services' CPU time."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _fork() -> int:
    parent = os.getpid()
    pid = os.fork()
    if pid == 0:
        die_with_parent(parent)
    return pid


def _monitor(request: dict[str, Any], output_fd: int, report_fd: int) -> None:
    """Fork the service and report its exit code. This function returns only in the service."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid = _fork()
    if pid == 0:
        _run_service(request, output_fd, report_fd)
        return
    os.close(output_fd)
    _, status = os.waitpid(pid, 0)
    os.write(report_fd, b"%d\n" % os.waitstatus_to_exitcode(status))
    os._exit(0)


def _run_service(request: dict[str, Any], output_fd: int, report_fd: int) -> None:
    os.setsid()
    # The supervisor signals the process group, so it must not learn the pid before that group exists.
    os.write(report_fd, b"%d\n" % os.getpid())
    os.close(report_fd)
    os.dup2(output_fd, sys.stdout.fileno())
    os.dup2(output_fd, sys.stderr.fileno())
    os.close(output_fd)

    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = request["arguments"]
    sys.orig_argv = [sys.executable, "-m", *sys.argv]
    _run_sitecustomize()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _run_sitecustomize() -> None:
    """Run the first `sitecustomize.py` in PYTHONPATH, as a new Python would. Tests inject faults with it."""
    spec = PathFinder.find_spec("sitecustomize", os.environ.get("PYTHONPATH", "").split(os.pathsep))
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])), modules=sys.argv[2:])
