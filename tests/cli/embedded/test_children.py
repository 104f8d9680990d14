"""The supervisor restarts, probes and stops real child processes, and leaves no orphans."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from segue_cli.embedded.children import ChildFailedError, ChildSpec, State, Supervisor
from tests.support.paths import REPO_ROOT
from tests.support.processes import alive

# Creates a marker file, which the readiness probe looks for.
SLEEPER = "import sys, time, pathlib; print('up', flush=True); pathlib.Path(sys.argv[1]).touch(); time.sleep(600)"
# Writes nothing, so that it cannot die of a broken pipe when its parent exits.
SILENT = "import signal, time; signal.signal(signal.SIGINT, signal.SIG_IGN); time.sleep(600)"
IGNORES_SIGTERM = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); " + SLEEPER


def spec(tmp_path: Path, name: str = "child", program: str = SLEEPER, **changes: object) -> ChildSpec:
    marker = tmp_path / f"{name}.up"

    async def probe() -> bool:
        return marker.exists()

    fields: dict[str, object] = {
        "probe": probe,
        "ready_timeout_s": 60.0,
        "probe_interval_s": 0.01,
        "restart_delay_s": 0.01,
        **changes,
    }
    return ChildSpec(name, (sys.executable, "-c", program, str(marker)), **fields)  # type: ignore[arg-type]


def exits_within(pid: int, seconds: float) -> bool:
    end = time.monotonic() + seconds
    while alive(pid) and time.monotonic() < end:
        time.sleep(0.01)
    return not alive(pid)


async def test_killed_child_is_restarted_with_growing_delays(tmp_path: Path) -> None:
    lines: list[str] = []
    async with Supervisor(lambda _name, line: lines.append(line)) as supervisor:
        child = await supervisor.start(spec(tmp_path))
        pids = [child.pid]
        for restart in (1, 2, 3):
            child.kill()
            await child.wait_restarted(restart)
            pids.append(child.pid)
        assert len(set(pids)) == 4
        assert child.exit_code == -signal.SIGKILL
    assert not any(pid is not None and alive(pid) for pid in pids)
    delays = [line.rpartition(" in ")[2] for line in lines if "starting it again" in line]
    assert delays == ["0.01 s", "0.02 s", "0.04 s"]
    assert "supervisor: was killed by SIGKILL; starting it again in 0.01 s" in lines
    assert lines.count("supervisor: is ready again") == 3


async def test_failed_start_reports_the_output_and_is_not_retried(tmp_path: Path) -> None:
    async with Supervisor() as supervisor:
        with pytest.raises(
            ChildFailedError, match=r"exited with code 3; its last output:\n  child . no disk"
        ) as failed:
            await supervisor.start(spec(tmp_path, program="print('no disk'); raise SystemExit(3)"))
        assert failed.value.last_lines[0] == "no disk"
        assert supervisor.children == ()


@pytest.mark.parametrize("was_ready", [False, True])
async def test_a_crash_ends_the_first_start_while_another_child_loads(tmp_path: Path, was_ready: bool) -> None:
    async def steps() -> None:
        if was_ready:
            (await supervisor.start(spec(tmp_path, "ingress"))).kill()
        else:
            supervisor.spawn(spec(tmp_path, "ingress", "raise SystemExit(3)"))
        await loading.wait_started()

    lines: list[str] = []
    async with Supervisor(lambda _name, line: lines.append(line)) as supervisor:
        loading = supervisor.spawn(spec(tmp_path, "worker", SILENT, ready_timeout_s=3_600))
        with pytest.raises(ChildFailedError, match=r"^ingress (was killed|exited with code 3)"):
            await supervisor.run_first_start(steps())
    assert loading.exit_code == -signal.SIGKILL
    assert not [line for line in lines if "starting it again" in line]


async def test_missing_program_fails_the_start() -> None:
    async with Supervisor() as supervisor:
        with pytest.raises(ChildFailedError, match="cannot be started"):
            await supervisor.start(ChildSpec("ghost", ("/no/such/program",), restart=False))


async def test_readiness_timeout_is_an_error_and_leaves_no_process(tmp_path: Path) -> None:
    async with Supervisor() as supervisor:
        starting = asyncio.create_task(supervisor.start(spec(tmp_path, program=SILENT, ready_timeout_s=0.3)))
        await asyncio.sleep(0)
        (child,) = supervisor.children
        with pytest.raises(ChildFailedError, match=r"was not ready within 0\.3 s"):
            await starting
        assert child.state is State.ENDED and child.pid is None


async def test_a_probe_that_raises_or_hangs_counts_as_not_yet(tmp_path: Path) -> None:
    tries = 0

    async def flaky() -> bool:
        nonlocal tries
        tries += 1
        if tries < 3:
            raise ConnectionRefusedError
        return True

    async def hanging() -> bool:
        await asyncio.Event().wait()
        return True

    async with Supervisor() as supervisor:
        await supervisor.start(spec(tmp_path, probe=flaky))
        assert tries == 3
        with pytest.raises(ChildFailedError, match="was not ready"):
            await supervisor.start(spec(tmp_path, name="other", probe=hanging, ready_timeout_s=0.3))


async def test_a_child_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    async with Supervisor() as supervisor:
        child = await supervisor.start(spec(tmp_path, program=IGNORES_SIGTERM, stop_timeout_s=0.2))
        pid = child.pid
        assert pid is not None
        await supervisor.stop(child)
        assert child.exit_code == -signal.SIGKILL
        assert not alive(pid)


async def test_children_stop_last_started_first(tmp_path: Path) -> None:
    ended: list[str] = []
    log_sigterm = "import signal, sys; signal.signal(signal.SIGTERM, lambda *_: sys.exit(print('bye', flush=True))); "
    async with Supervisor(lambda name, line: ended.append(name) if line == "bye" else None) as supervisor:
        for name in ("etcd", "router", "worker"):
            await supervisor.start(spec(tmp_path, name, log_sigterm + SLEEPER))
    assert ended == ["worker", "router", "etcd"]


async def test_stop_during_the_delay_before_a_restart(tmp_path: Path) -> None:
    async with Supervisor() as supervisor:
        child = await supervisor.start(spec(tmp_path, restart_delay_s=3_600, max_restart_delay_s=3_600))
        child.kill()
        await child.wait_crashed()
    assert child.state is State.ENDED


async def test_cancelled_start_leaves_no_process(tmp_path: Path) -> None:
    marker = tmp_path / "child.up"

    up = asyncio.Event()

    async def never() -> bool:
        if marker.exists():
            up.set()
        return False

    async with Supervisor() as supervisor:
        starting = asyncio.create_task(supervisor.start(spec(tmp_path, probe=never)))
        await asyncio.wait_for(up.wait(), 60)
        (child,) = supervisor.children
        pid = child.pid
        assert pid is not None and alive(pid)
        starting.cancel()
        await asyncio.wait({starting}, timeout=60)
        assert starting.cancelled()
        assert not alive(pid)


async def test_invalid_overlong_and_unterminated_lines_are_forwarded(tmp_path: Path) -> None:
    lines: list[str] = []
    program = "import sys; sys.stdout.buffer.write(b'a\\nb\\xff\\r\\n' + b'x' * 300_000 + b'\\nlast')"
    async with Supervisor(lambda _name, line: lines.append(line)) as supervisor:
        child = supervisor.spawn(spec(tmp_path, program=program, probe=None, restart=False))
        await child.wait_ended(60)
    assert lines[:2] == ["a", "b\N{REPLACEMENT CHARACTER}"]
    assert "".join(lines[2:-1]) == "x" * 300_000
    assert lines[-1] == "last"


async def test_environment_is_scrubbed_and_extended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCD_NAME", "not ours")
    monkeypatch.setenv("KEPT", "yes")
    lines: list[str] = []
    program = "import os; print(os.environ.get('ETCD_NAME'), os.environ['KEPT'], os.environ['ADDED'])"
    async with Supervisor(lambda _name, line: lines.append(line)) as supervisor:
        changes = {"probe": None, "restart": False, "env": {"ADDED": "1"}, "drop_env_prefixes": ("ETCD_",)}
        child = supervisor.spawn(spec(tmp_path, program=program, **changes))
        await child.wait_ended(60)
    assert lines == ["None yes 1"]


PARENT = """
import asyncio, signal, sys
from segue_cli.embedded.children import ChildSpec, Supervisor

async def main():
    async with Supervisor() as supervisor:
        for name in ("a", "b"):
            child = await supervisor.start(ChildSpec(name, (sys.executable, "-c", sys.argv[1])))
            print(child.pid, flush=True)
        print("ready", flush=True)
        await asyncio.Event().wait()

# A parent started in the background of a shell without job control inherits an ignored SIGINT.
signal.signal(signal.SIGINT, signal.default_int_handler)
asyncio.run(main())
"""


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGINT])
def test_no_orphan_when_the_parent_is_killed_or_interrupted(signum: signal.Signals) -> None:
    parent = subprocess.Popen(
        [sys.executable, "-c", PARENT, SILENT],
        cwd=REPO_ROOT,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert parent.stdout is not None
        lines = [parent.stdout.readline().strip() for _ in range(3)]
        assert lines[2] == "ready"
        pids = [int(pid) for pid in lines[:2]]
        assert all(alive(pid) for pid in pids)
        parent.send_signal(signum)
        parent.wait(60)
        assert all(exits_within(pid, 60) for pid in pids)
    finally:
        parent.kill()
        parent.wait(5)
        parent.stdout.close()  # type: ignore[union-attr]
