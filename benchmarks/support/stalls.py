"""Measure how long a service's event loop stays blocked, as `python -m benchmarks.support.stalls PID HOST:PORT`.

The program calls `/healthz` on that address until its standard input closes. It is a process of its own, so that the
benchmark's delays do not count. It then prints the longest call, and the most CPU time that PID used during one, in ms.
"""

from __future__ import annotations

import select
import sys
import time
import urllib.request

from benchmarks.support.cpu import cpu_seconds

_INTERVAL_S = 0.01


def main(pid: int, address: str) -> None:
    wall_s = cpu_s = 0.0
    print("started", flush=True)
    while not select.select([sys.stdin], [], [], _INTERVAL_S)[0]:
        started = time.monotonic()
        used = cpu_seconds(pid)
        urllib.request.urlopen(f"http://{address}/healthz", timeout=120).close()
        wall_s = max(wall_s, time.monotonic() - started)
        cpu_s = max(cpu_s, cpu_seconds(pid) - used)
    print(1e3 * wall_s, 1e3 * cpu_s)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
