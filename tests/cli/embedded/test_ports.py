"""A port is handed out once, even before its server has bound it."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

from cli.embedded import ports
from cli.embedded.ports import free_ports
from tests.support.paths import REPO_ROOT


def test_ports_are_distinct_across_calls() -> None:
    chosen = free_ports(20) + free_ports(500)
    assert len(set(chosen)) == 520
    assert all(2_000 <= port < 16_000 for port in chosen)


def run_python(program: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", f"import os; from cli.embedded import ports\n{program}"]
    return subprocess.run(command, cwd=REPO_ROOT, capture_output=True, text=True, timeout=60, check=False)


def test_another_process_gets_no_port_from_a_reserved_block() -> None:
    (port,) = free_ports(1)
    start = port - port % ports._BLOCK_SIZE
    result = run_python(f"ports._PORT_RANGE = range({start}, {start + ports._BLOCK_SIZE}); ports.free_ports(1)")
    assert "NoFreePortError: cannot find 1 free loopback ports" in result.stderr


def test_a_forked_child_gets_other_ports_than_its_parent() -> None:
    result = run_python("ports.free_ports(1); os.fork(); os.write(1, b'%d ' % ports.free_ports(1)[0])")
    assert len(set(result.stdout.split())) == 2, result


def test_a_port_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    free, taken = free_ports(2)
    monkeypatch.setattr(ports, "_unused", [free, taken])
    with socket.create_server(("127.0.0.1", taken)):
        assert free_ports(1) == [free]
