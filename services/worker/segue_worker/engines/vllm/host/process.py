"""The life of the host: what precedes the import of vLLM, and how everything ends.

vLLM's ranks outlive a killed parent and ignore signals while they start, and a process that is stuck in a driver cannot
watch anything itself. So the host first forks a cleanup process:

    worker
    └── host              leads a process group, and exits on any failure, including the death of a child
        ├── cleanup       kills the host's process group when the worker's socket closes or the host exits
        └── ranks         are in the host's process group

The cleanup process also removes their files. There is no graceful shutdown, because the host holds nothing durable.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import importlib.util
import os
import select
import shutil
import signal
import socket
import sys
import tempfile
import threading
import traceback
import warnings
from dataclasses import replace
from multiprocessing import resource_tracker
from pathlib import Path
from typing import NoReturn

from segue import portability
from segue_worker.engines.vllm.host.protocol import (
    VLLM_VERSION,
    VLLM_VERSIONS,
    Channel,
    ChannelClosedError,
    Check,
    HostStartError,
    StartFailed,
)
from segue_worker.models.links import without_files

_ALTERNATIVE = "Alternatively, run `vllm serve` yourself and use --engine remote, which stores no KV cache"
_REQUIRED_ENVIRONMENT = {
    # All ranks are on this machine, and the ports that they open have no authentication.
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_LOOPBACK_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # The engine core runs in this process.
    "VLLM_WORKER_MULTIPROC_METHOD": "spawn",  # A forked rank would inherit the pipe of the cleanup process.
}


def main(socket_fd: int, memory_fd: int, llguidance_folder: Path) -> NoReturn:
    """Run the host until it fails or is killed."""
    os.set_inheritable(socket_fd, False)
    os.set_inheritable(memory_fd, False)
    directory = start_cleanup_process(socket_fd)
    worker = Channel(socket.socket(fileno=socket_fd))
    try:
        start = worker.receive()  # Either `Start`, or a `Check` that precedes it.
        check_version()
        _prepare_environment(directory)
        import_llguidance(llguidance_folder)
        # vLLM reads the environment when it is imported. It must precede PyTorch, whose libraries it prepares.
        importlib.import_module("vllm")
        from segue_worker.engines.vllm.host.internals.versions import check_device

        check_device()
        from segue_worker.engines.vllm.host.server import Server
        from segue_worker.engines.vllm.host.startup import check_start

        if isinstance(start, Check):
            check_start(worker, start.start, directory)
            start = worker.receive()
        folder = without_files(Path(start.model), start.hidden_files, directory)
        server = Server(worker, replace(start, model=str(folder)), memory_fd, directory)
    except HostStartError as error:
        worker.send(StartFailed(f"{error}. {_ALTERNATIVE}"))
    except ChannelClosedError:
        # If it was the worker that closed its connection, this send fails too, and the host exits silently.
        worker.send(
            StartFailed("one of its ranks has closed its connection: see the output above, and check the free memory")
        )
    except Exception as error:
        traceback.print_exc()
        worker.send(StartFailed(f"{type(error).__name__}: {error}"))
    else:
        server.run()
    finally:
        os._exit(1)


def check_version() -> None:
    """Raise `HostStartError` unless this interpreter has a supported version of vLLM."""
    remedy = f"set --vllm-python to the interpreter of an environment with vllm=={VLLM_VERSION}"
    try:
        version = importlib.metadata.version("vllm")
    except importlib.metadata.PackageNotFoundError:
        raise HostStartError(f"vLLM is not installed for {sys.executable}: {remedy}") from None
    if version.partition("+")[0] not in VLLM_VERSIONS:
        raise HostStartError(
            f"{sys.executable} has vLLM {version}, but Segue supports only {' and '.join(VLLM_VERSIONS)}: {remedy}"
        )


def import_llguidance(folder: Path) -> None:
    """Import the worker's llguidance in place of vLLM's, which is older and masks some valid numbers.

    It has no dependencies, and its extension is built for the stable ABI of Python 3.11. Only its build for Python 3.15
    and later needs a newer interpreter than vLLM can have. vLLM's own llguidance then stays in use.
    """
    spec = importlib.util.spec_from_file_location("llguidance", folder / "__init__.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["llguidance"] = module
    try:
        spec.loader.exec_module(module)
    except ImportError as error:
        for name in [name for name in sys.modules if name.partition(".")[0] == "llguidance"]:
            del sys.modules[name]
        warnings.warn(
            f"{sys.executable} cannot import the worker's llguidance from {folder} ({error}). Grammars will use "
            "vLLM's, which masks some valid numbers. To avoid that, install the worker under Python 3.14.",
            stacklevel=1,
        )


def _prepare_environment(directory: Path) -> None:
    os.environ.update(_REQUIRED_ENVIRONMENT, VLLM_RPC_BASE_PATH=str(directory))
    os.environ.setdefault("VLLM_NO_USAGE_STATS", "1")
    # Every request has a seed, which rules out FlashInfer's sampler. Warm-up would still compile it, and that can fail.
    os.environ.setdefault("VLLM_USE_FLASHINFER_SAMPLER", "0")
    # On a CPU, vLLM would need a NUMA node for each rank, and bind all workers on a machine to the same cores.
    os.environ.setdefault("VLLM_CPU_OMP_THREADS_BIND", "nobind")
    # Temporary files go into the folder that is removed, except for compiled kernels, which speed up the next start.
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", str(directory.with_name(f"torchinductor_{os.getuid()}")))
    tempfile.tempdir = str(directory)
    cubin_folder = os.environ.get("FLASHINFER_CUBIN_DIR")
    if cubin_folder:
        link_packaged_cubins(Path(cubin_folder))


def link_packaged_cubins(folder: Path) -> None:
    """Link each file of the package `flashinfer_cubin`, if that is installed, into FlashInfer's cubin `folder`.

    FlashInfer writes next to its precompiled kernels, so under a read-only root it needs a folder outside that package.
    It then ignores the package, and without the links it would download every kernel again.
    """
    if importlib.util.find_spec("flashinfer_cubin") is None:
        return
    packaged = Path(importlib.import_module("flashinfer_cubin").get_cubin_dir())
    for parent, _, names in os.walk(packaged):
        links = folder / Path(parent).relative_to(packaged)
        links.mkdir(parents=True, exist_ok=True)
        for name in names:
            if not name.endswith(".lock"):  # FlashInfer opens these for writing.
                with contextlib.suppress(FileExistsError):
                    (links / name).symlink_to(Path(parent, name))


def start_cleanup_process(socket_fd: int) -> Path:
    """Fork the cleanup process, and return a private folder that it will remove. Call this before starting a thread."""
    host_pid = os.getpid()
    if os.getpgrp() != host_pid:
        os.setsid()  # The host must lead its own process group, which then has the host's pid as its id.
    directory = Path(tempfile.mkdtemp(prefix="segue-vllm-"))
    # Only the host keeps the first pipe open. The ranks inherit the second, and register their shared memory on it.
    host_alive, host_alive_writer = os.pipe()
    resources, resources_writer = os.pipe()

    cleanup_pid = os.fork()
    if cleanup_pid == 0:
        os.setsid()  # Leave the group that this process is going to kill.
        os.close(host_alive_writer)
        os.close(resources_writer)
        threading.Thread(target=_kill_on_hangup, args=(host_pid, socket_fd, host_alive)).start()
        _clean_up_after(host_pid, resources, directory)

    os.close(host_alive)
    os.close(resources)
    # Python's own tracker of shared memory would be killed with the group, so the cleanup process takes its place.
    resource_tracker._resource_tracker._fd = resources_writer  # type: ignore[attr-defined]
    threading.Thread(target=_die_with, args=(cleanup_pid, directory), name="cleanup-watch", daemon=True).start()
    return directory


def _kill_on_hangup(group: int, *fds: int) -> None:
    """In the cleanup process, kill a process group as soon as the other end of any of `fds` is closed."""
    poller = select.poll()
    for fd in fds:
        poller.register(fd, portability.POLL_PEER_CLOSED)
    poller.poll()
    _kill(group)


def _clean_up_after(group: int, resources: int, directory: Path) -> NoReturn:
    """In the cleanup process, wait until a process group has exited, and remove its shared memory and files."""
    warnings.simplefilter("ignore")  # The tracker calls everything that it removes a leak.
    try:
        resource_tracker.main(resources)  # This returns when the host and every rank have exited.
    finally:
        _kill(group)
        _remove_files(directory)
        os._exit(0)


def _die_with(cleanup_pid: int, directory: Path) -> None:
    """In the host, do the cleanup process's work if that process dies first."""
    os.waitpid(cleanup_pid, 0)
    _remove_files(directory)
    _kill(os.getpid())


def _kill(group: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def _remove_files(directory: Path) -> None:
    # CPU ranks exchange tensors through untracked shared memory that is named after their rendezvous file.
    for rendezvous in directory.glob("vllm_dist_*"):
        for segment in Path("/dev/shm").glob(f"*{rendezvous.name}*"):  # noqa: S108
            segment.unlink(missing_ok=True)
    shutil.rmtree(directory, ignore_errors=True)
