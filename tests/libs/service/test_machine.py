"""The limits of a container are read from either version of control groups."""

from pathlib import Path

import pytest

from segue.service import machine

MIB = 1 << 20
V2 = {
    "proc/self/cgroup": "0::/pod/worker",
    "sys/fs/cgroup/pod/cpu.max": "250000 100000",
    "sys/fs/cgroup/pod/memory.max": str(100 * MIB),
    "sys/fs/cgroup/pod/memory.stat": f"anon {30 * MIB}\nfile {60 * MIB}\nshmem {10 * MIB}",
    "sys/fs/cgroup/pod/worker/cpu.max": "max 100000",
    "sys/fs/cgroup/pod/worker/memory.max": "max",
}
# The container sees its own group as the root, although /proc names the host's path.
V1 = {
    "proc/self/cgroup": "4:memory:/pod/worker\n3:cpu,cpuacct:/pod/worker",
    "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us": "250000",
    "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us": "100000",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": str(100 * MIB),
    "sys/fs/cgroup/memory/memory.stat": f"total_cache {60 * MIB}\ntotal_rss {30 * MIB}\ntotal_shmem {10 * MIB}",
}
V1_UNLIMITED = V1 | {
    "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us": "-1",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712",
}


@pytest.mark.parametrize(
    ("files", "cores", "memory"),
    # A quota of 2.5 cores rounds up. Of 100 MiB, 30 are anonymous and 10 shared, and the page cache is free.
    [(V2, 3, 60 * MIB), (V1, 3, 60 * MIB), (V1_UNLIMITED, 64, None), ({}, 64, None)],
    ids=["v2", "v1", "unlimited", "none"],
)
def test_limits(files: dict[str, str], cores: int, memory: int | None, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(64), raising=False)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert (machine.usable_cores(tmp_path), machine.memory_below_limit(tmp_path)) == (cores, memory)


def test_containers_with_different_host_names_share_their_nodes_id(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "pod")
    assert machine.node_id(tmp_path) == "pod"

    folder = tmp_path / "proc/sys/kernel/random"
    folder.mkdir(parents=True)
    (folder / "boot_id").write_text("1f0c\n")
    assert machine.node_id(tmp_path) == "1f0c"
