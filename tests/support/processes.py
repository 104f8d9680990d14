"""Run commands with a deadline and without leaving processes behind, and inspect processes through Linux's /proc."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from segue_cli.embedded.children import Child


@dataclass(frozen=True)
class CommandResult:
    """The exit code and output of a finished command."""

    code: int
    stdout: str
    stderr: str

    @property
    def output(self) -> str:
        return self.stdout + self.stderr


async def run_command(
    argv: Sequence[str],
    timeout_s: float,
    *,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    show_stderr: bool = False,
) -> CommandResult:
    """Run a command to completion. `start_process` explains the options.

    Raises:
        TimeoutError: If the command ran longer than `timeout_s` and was killed.
    """
    async with start_process(argv, env=env, cwd=cwd, show_stderr=show_stderr) as process:
        try:
            stdout, stderr = await asyncio.wait_for(process.communicate(), timeout_s)
        except TimeoutError:
            raise TimeoutError(f"`{' '.join(argv)[:200]}` did not finish within {timeout_s:g} s") from None
    assert process.returncode is not None
    return CommandResult(process.returncode, stdout.decode(errors="replace"), (stderr or b"").decode(errors="replace"))


@asynccontextmanager
async def start_process(
    argv: Sequence[str],
    *,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    pipe_stdin: bool = False,
    show_stderr: bool = False,
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a command in its own process group, and kill the group if it is still running when the context ends.

    Args:
        argv: The command. Its standard output is a pipe.
        env: Replaces the whole environment.
        cwd: The working directory.
        pipe_stdin: Connect a pipe to standard input instead of /dev/null.
        show_stderr: Pass standard error through instead of connecting a pipe.
    """
    process = await asyncio.create_subprocess_exec(
        *argv,
        stdin=asyncio.subprocess.PIPE if pipe_stdin else asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=None if show_stderr else asyncio.subprocess.PIPE,
        env=env,
        cwd=cwd,
        start_new_session=True,
        limit=1 << 20,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()


@contextmanager
def frozen(child: Child) -> Iterator[None]:
    """Stop a process with SIGSTOP until the block ends."""
    child.kill(signal.SIGSTOP)
    try:
        yield
    finally:
        child.kill(signal.SIGCONT)


def descendants(pid: int) -> dict[int, str]:
    """Return the command lines of all running descendants of a process, by process id."""
    parents: dict[int, int] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):
                state, parent = (entry / "stat").read_text().rpartition(")")[2].split()[:2]
                if state != "Z":
                    parents[int(entry.name)] = int(parent)
    tree = {pid}
    while children := {child for child, parent in parents.items() if parent in tree} - tree:
        tree |= children
    commands = {}
    for child in tree - {pid}:
        with suppress(OSError):
            commands[child] = Path(f"/proc/{child}/cmdline").read_text().replace("\0", " ").strip()
    return commands


def resident_bytes(pid: int | None) -> int:
    """Return the resident set size of a running process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"
