"""A port is handed out once, even before its server has bound it."""

from __future__ import annotations

import json
import socket
import subprocess
import sys

import pytest

from cli.embedded import ports
from cli.embedded.ports import NoFreePortError, free_ports
from tests.support.paths import REPO_ROOT


def test_ports_are_distinct_across_calls() -> None:
    chosen = free_ports(20) + free_ports(500)
    assert len(set(chosen)) == 520
    assert all(2_000 <= port < 16_000 for port in chosen)


def test_ports_are_distinct_across_processes() -> None:
    ours = free_ports(500)
    program = "from cli.embedded.ports import free_ports; print(free_ports(500))"
    theirs = json.loads(subprocess.check_output([sys.executable, "-c", program], cwd=REPO_ROOT, timeout=60))
    assert len(theirs) == 500 and set(ours).isdisjoint(theirs)


def test_a_port_in_use_is_skipped_and_running_out_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    free, taken = free_ports(2)
    monkeypatch.setattr(ports, "_unused", [free, taken])
    monkeypatch.setattr(ports, "_reserve_block", list)
    with socket.create_server(("127.0.0.1", taken)):
        assert free_ports(1) == [free]
        with pytest.raises(NoFreePortError):
            free_ports(1)
