"""Import vLLM once, and run each script in a fork of that process. The import takes longer than most models' start.

`paper_forks.py serve PATH` listens at PATH, prints a line when it is ready, and exits at the end of its input. With
PATH in PAPER_GPU_FORKS, `paper_forks.py run [-P] SCRIPT ARGUMENTS...` stands for an interpreter: the fork gets its
environment and open files, and it exits when the fork has.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import traceback
from typing import NoReturn

_PRELOADED = (
    "vllm.compilation.backends",
    "vllm.engine.arg_utils",
    "vllm.v1.attention.backends.flashinfer",
    "vllm.v1.attention.backends.flash_attn",
    "vllm.model_executor.layers.quantization.compressed_tensors.compressed_tensors",
    "vllm.v1.engine.core",
    "vllm.v1.core.sched.async_scheduler",
    "vllm.v1.worker.gpu_worker",
    "vllm.v1.worker.gpu.model_runner",
    "vllm.model_executor.models.llama",
    "vllm.model_executor.layers.fused_moe",
    "paper_worker",
)
_MAX_FD = 256
_MAX_MESSAGE_BYTES = 1 << 20


def run(path: str, arguments: list[str]) -> None:
    fds = [fd for fd in map(int, os.listdir("/proc/self/fd")) if os.path.exists(f"/proc/self/fd/{fd}")]  # noqa: PTH110, PTH208
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(path)
        request = [arguments[1:] if arguments[0] == "-P" else arguments, dict(os.environ), fds]
        socket.send_fds(server, [json.dumps(request).encode()], fds)
        for fd in fds:
            os.close(fd)
        server.recv(1)


def serve(path: str) -> None:
    gc.disable()
    for name in _PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel reaps the forks.
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen()
        print("ready", flush=True)
        while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
            with listener.accept()[0] as client:
                if not os.fork():
                    listener.close()
                    _become(client)
    os._exit(0)


def _become(client: socket.socket) -> NoReturn:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    message, received, _, _ = socket.recv_fds(client, _MAX_MESSAGE_BYTES, _MAX_FD)
    sys.argv, environment, numbers = json.loads(message)
    os.environ.update(environment | {name: os.environ[name] for name in ("PYTHONPATH", "LD_LIBRARY_PATH")})
    # The script expects its files under their old numbers, which may be taken here.
    originals = [*received, client.detach()]
    moved = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, max(numbers) + 1) for fd in originals]
    for fd in originals:
        os.close(fd)
    for number, fd in zip(numbers, moved, strict=False):  # The client's socket stays open until this process exits.
        os.dup2(fd, number)
        os.close(fd)
    try:
        with contextlib.suppress(SystemExit):
            runpy.run_path(sys.argv[0], run_name="__main__")
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2])
    else:
        run(os.environ["PAPER_GPU_FORKS"], sys.argv[2:])
