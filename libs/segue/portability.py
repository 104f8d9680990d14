"""The calls that some operating systems, C libraries or builds of Python lack.

A build of Python has only the names that its own headers had. conda-forge builds against old ones, so it lacks
`os.memfd_create` even on a new kernel. This module therefore asks the C library or uses Linux's own numbers where it
can. Where a call is still missing, a mere optimization is skipped, and anything essential has a fallback.

vLLM's interpreter imports this module too, so it uses only the standard library.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import resource
import select
import signal
import socket
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

_LINUX = sys.platform == "linux"
# Loaded up front, because dlopen between fork and exec could deadlock on a lock held by another thread.
_LIBC = ctypes.CDLL(None)
# These numbers are part of Linux's stable interface.
_MADV_DONTDUMP = 16
_MADV_POPULATE_WRITE = 23
_MAX_NUMA_NODES = 1024
_MFD_CLOEXEC = 1
_PR_SET_PDEATHSIG = 1
_TCP_NOTSENT_LOWAT = 25
_POLLRDHUP = 0x2000

O_DIRECT: int = getattr(os, "O_DIRECT", 0)
"""The flag with which a file bypasses the page cache, or 0 if there is none."""
POLL_PEER_CLOSED = _POLLRDHUP if _LINUX else select.POLLHUP
"""The poll(2) event for a socket whose peer has stopped writing."""


def schedulable_cores() -> int:
    """Return the number of cores that this process may run on, whatever its container's CPU limit."""
    return len(cpu_affinity())


def cpu_affinity() -> set[int]:
    """Return the ids of the cores that the calling thread may run on."""
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set(range(os.cpu_count() or 1))


def set_cpu_affinity(cores: set[int]) -> None:
    """Move every thread of this process to these cores, on Linux."""
    if hasattr(os, "sched_setaffinity"):
        for thread in Path("/proc/self/task").iterdir():
            with suppress(ProcessLookupError):  # The thread has ended meanwhile.
                os.sched_setaffinity(int(thread.name), cores)


def set_thread_niceness(niceness: int) -> None:
    """Set the calling thread's priority, on Linux. Elsewhere the call would affect the whole process."""
    if _LINUX:
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), niceness)


def die_with_parent(parent_pid: int) -> None:
    """Ask Linux for SIGKILL when the parent dies. Call this in a child, between fork and exec."""
    _call_libc("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:  # The parent died before prctl, so no signal will come.
        os._exit(1)


def shared_memory_file(name: str) -> BinaryIO:
    """Open an empty file that other processes can map through its descriptor, and that ends with its last user.

    It is a memfd(2), or else an unlinked temporary file, which the kernel may write to disk.
    """
    fd = _call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)
    return os.fdopen(fd, "r+b") if fd >= 0 else tempfile.TemporaryFile(prefix=name)


def prefer_huge_pages(memory: mmap.mmap) -> None:
    """Ask for huge pages, which save page faults and TLB misses."""
    with suppress(AttributeError, OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)


def exclude_from_core_dumps(memory: mmap.mmap) -> None:
    """Leave a mapping out of this process's core dump, on Linux."""
    if _LINUX:
        with suppress(OSError):
            memory.madvise(_MADV_DONTDUMP)


def populate(address: int, size: int) -> None:
    """Take the page faults that writing to this page-aligned range would cause, on Linux 5.14 or newer.

    Unlike `mmap.madvise`, this releases the GIL.
    """
    if _LINUX:
        _LIBC.madvise(ctypes.c_void_p(address), ctypes.c_size_t(size), _MADV_POPULATE_WRITE)


class MemoryPolicy(NamedTuple):
    """A thread's NUMA memory policy, as the mode and the bit mask of nodes of get_mempolicy(2)."""

    mode: int
    nodes: bytes


def memory_policy() -> MemoryPolicy | None:
    """Return the calling thread's policy, or None without libnuma or the permission to use it."""
    try:
        libnuma = ctypes.CDLL("libnuma.so.1")
    except OSError:
        return None
    mode = ctypes.c_int()
    nodes = ctypes.create_string_buffer(_MAX_NUMA_NODES // 8)
    failed = libnuma.get_mempolicy(ctypes.byref(mode), nodes, ctypes.c_ulong(_MAX_NUMA_NODES), None, 0)
    return None if failed else MemoryPolicy(mode.value, nodes.raw)


def set_memory_policy(policy: MemoryPolicy) -> None:
    """Give the calling thread a policy that `memory_policy` has returned on this machine."""
    ctypes.CDLL("libnuma.so.1").set_mempolicy(policy.mode, policy.nodes, ctypes.c_ulong(_MAX_NUMA_NODES))


def drop_from_page_cache(fd: int) -> None:
    """Ask the kernel to drop a file's clean pages."""
    with suppress(AttributeError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def limit_unsent_bytes(tcp_socket: socket.socket, limit: int) -> None:
    """Limit the bytes that the kernel buffers beyond those on their way. A listener's connections inherit this."""
    with suppress(AttributeError, OSError):  # Some sandboxed kernels lack the option.
        tcp_socket.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT if _LINUX else socket.TCP_NOTSENT_LOWAT, limit)


def process_memory() -> tuple[int, int]:
    """Return the resident bytes, and the bytes that `limit_memory` counts. Outside Linux, both are the peak."""
    if not _LINUX:
        peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak_bytes, peak_bytes
    _size, resident_pages, _shared, _text, _library, data_pages, *_ = Path("/proc/self/statm").read_text().split()
    return int(resident_pages) * mmap.PAGESIZE, int(data_pages) * mmap.PAGESIZE


def limit_memory(max_bytes: int) -> None:
    """Make this process's allocations fail beyond a total. Only Linux enforces such a limit."""
    if _LINUX:
        hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
        soft = max_bytes if hard == resource.RLIM_INFINITY else min(max_bytes, hard)
        resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))


def maximize_oom_score() -> None:
    """Make this process the first that Linux kills when memory runs out."""
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def mallopt(parameter: int, value: int) -> bool:
    """Set a parameter of glibc's allocator (see mallopt(3)), and return whether that worked."""
    return _call_libc("mallopt", parameter, value) == 1


def release_freed_memory() -> None:
    """Have glibc's allocator return its free pages to the kernel."""
    _call_libc("malloc_trim", 0)


def _call_libc(name: str, *arguments: int | bytes) -> int:
    """Return the result of a function of the C library, or -1 if there is no such function."""
    return int(getattr(_LIBC, name)(*arguments)) if hasattr(_LIBC, name) else -1
