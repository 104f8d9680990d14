"""The machine's identity, and the cores and memory that this process may use, from its control groups (v1 or v2)."""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from segue import portability

_ROOT = Path("/")


def node_id(root: Path = _ROOT) -> str:
    """Return the kernel's boot id, which all containers of a machine share (random(4)), or else the host name."""
    return "".join(_read(root / "proc/sys/kernel/random/boot_id")) or socket.gethostname()


def physical_memory() -> int:
    """Return the machine's memory in bytes."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def usable_cores(root: Path = _ROOT) -> int:
    """Return the cores that the process may run on, or its CPU limit rounded up if that is lower."""
    cores = [portability.schedulable_cores()]
    for folder in _control_groups("cpu", root):
        # Version 2 has the quota and its period in one file, and version 1 in two.
        words = _read(folder / "cpu.max") or (_read(folder / "cpu.cfs_quota_us") + _read(folder / "cpu.cfs_period_us"))
        match words:
            case [quota_us, period_us] if quota_us.isdecimal():  # Without a limit, the quota is "max" or -1.
                cores.append(math.ceil(int(quota_us) / int(period_us)))
    return min(cores)


def memory_below_limit(root: Path = _ROOT) -> int | None:
    """Return the bytes left below the container's memory limit, or None if it has none.

    The page cache counts as free, because the kernel gives it up. Loading a model fills it with the weights.
    """
    left = []
    for folder in _control_groups("memory", root):
        limit = "".join(_read(folder / "memory.max") or _read(folder / "memory.limit_in_bytes"))
        if limit.isdecimal() and int(limit) < physical_memory():
            words = _read(folder / "memory.stat")  # Names and values alternate: "anon", "4096", "file", "0", ...
            stat = dict(zip(words[::2], map(int, words[1::2]), strict=True))
            is_version_2 = "anon" in stat
            names = ("anon", "shmem") if is_version_2 else ("total_rss", "total_shmem")
            used = sum(stat.get(name, 0) for name in names)
            left.append(max(0, int(limit) - used))
    return min(left, default=None)


def _control_groups(controller: str, root: Path) -> Iterator[Path]:
    """Yield the folders of the process's control group and of its ancestors, any of which may set a limit.

    In a container, only the topmost folder may exist. Tests replace `root`, the root of the file system.
    """
    for line in _read(root / "proc/self/cgroup"):
        # A line is "ID:CONTROLLERS:PATH". Version 2 has one group for all controllers, and names none.
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or controller in controllers.split(","):
            group = Path(path.lstrip("/"))
            yield from (root / "sys/fs/cgroup" / controllers / folder for folder in (group, *group.parents))


def _read(path: Path) -> list[str]:
    """Return a file's words, or none if it cannot be read."""
    with suppress(OSError):
        return path.read_text().split()
    return []
