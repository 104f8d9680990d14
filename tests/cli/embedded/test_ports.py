"""`free_ports` never returns a port twice, within a process or across processes, even while it is still unbound."""

from __future__ import annotations

import socket
import sys

import pytest

from segue_cli.embedded import ports
from segue_cli.embedded.ports import free_ports
from tests.support.paths import REPO_ROOT
from tests.support.processes import CommandResult, run_command


def test_ports_are_distinct_across_calls() -> None:
    chosen = free_ports(20) + free_ports(500)
    assert len(set(chosen)) == 520
    assert all(2_000 <= port < 16_000 for port in chosen)


async def run_python(program: str) -> CommandResult:
    command = [sys.executable, "-c", f"import os; from segue_cli.embedded import ports\n{program}"]
    return await run_command(command, 60, cwd=REPO_ROOT)


async def test_another_process_gets_no_port_from_a_reserved_block() -> None:
    (port,) = free_ports(1)
    start = port - port % ports._BLOCK_SIZE
    result = await run_python(f"ports._PORT_RANGE = range({start}, {start + ports._BLOCK_SIZE}); ports.free_ports(1)")
    assert "NoFreePortError: cannot find 1 free loopback ports" in result.stderr


async def test_a_forked_child_gets_other_ports_than_its_parent() -> None:
    result = await run_python("ports.free_ports(1); os.fork(); os.write(1, b'%d ' % ports.free_ports(1)[0])")
    assert len(set(result.stdout.split())) == 2, result


def test_a_port_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    free, taken = free_ports(2)
    monkeypatch.setattr(ports, "_unused", [free, taken])
    with socket.create_server(("127.0.0.1", taken)):
        assert free_ports(1) == [free]


@pytest.mark.parametrize("refused", [pytest.param(13_333, id="minio"), pytest.param(6_000, id="fetch")])
def test_a_port_that_a_server_or_client_refuses_is_skipped(refused: int, monkeypatch: pytest.MonkeyPatch) -> None:
    (free,) = free_ports(1)
    monkeypatch.setattr(ports, "_unused", [free, refused])
    assert free_ports(1) == [free]
