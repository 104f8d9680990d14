"""Drives a host through its protocol, without the worker's side."""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from segue import portability
from segue.protocol.common import NO_PROMPT_LOGPROBS, PromptLogprobs, TokenLogprobs
from segue_worker.engines.vllm.host import protocol

T = TypeVar("T")


class Output(NamedTuple):
    """One job's part of `protocol.Sampled`, which `Host` lists as an event of its own."""

    job: int
    tokens: tuple[int, ...]
    logprobs: tuple[TokenLogprobs, ...]
    prompt_logprobs: PromptLogprobs


class Host:
    """A host process and everything that it has reported."""

    def __init__(self, pid: int, connection: socket.socket, memory_fd: int) -> None:
        self.pid = pid
        self.memory_fd = memory_fd
        self.channel = protocol.Channel(connection)
        self.send = self.channel.send
        self.updates: list[protocol.Update] = []
        self.resident: set[tuple[str, bytes]] = set()

    def start(self, model: Path, arguments: str = "") -> Any:
        self.send(protocol.Start(str(model), tuple(arguments.split())))
        self.ready = self.channel.receive()
        return self.ready

    def share_memory(self, size: int) -> None:
        os.ftruncate(self.memory_fd, size)
        self.memory = mmap.mmap(self.memory_fd, size)
        self.send(protocol.MapMemory())
        assert self.channel.receive() == protocol.MemoryMapped()

    def events(self, kind: type[T], **fields: object) -> list[T]:
        events: list[Any] = [event for update in self.updates for event in update.events]
        events += [
            Output(job, tuple(tokens), *step.scores.get(job, ((), NO_PROMPT_LOGPROBS)))
            for step in events
            if isinstance(step, protocol.Sampled)
            for job, tokens in step.tokens.items()
        ]
        of_kind = (event for event in events if isinstance(event, kind))
        return [event for event in of_kind if all(getattr(event, name) == value for name, value in fields.items())]

    def wait(self, kind: type[T], count: int = 1, **fields: object) -> T:
        """Read until `count` such events have arrived in all, and return the last of them."""
        while len(found := self.events(kind, **fields)) < count:
            update = self.channel.receive()
            self.updates.append(update)
            self.resident |= {(group, key) for group, keys in update.cached.items() for key in keys}
            self.resident -= {(group, key) for group, keys in update.evicted.items() for key in keys}
        return found[count - 1]

    def ask(self, command: protocol.Command, answer: type[T]) -> T:
        self.send(command)
        return self.wait(answer, len(self.events(answer)) + 1)

    def children(self) -> list[int]:
        """Return the cleanup process, followed by the ranks."""
        return [int(pid) for pid in Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()]


@contextlib.contextmanager
def running_host(python: str, environment: Mapping[str, str]) -> Iterator[Host]:
    ours, theirs = socket.socketpair()
    ours.settimeout(300)
    with portability.shared_memory_file("memory") as memory_file:
        fds = (theirs.detach(), os.dup(memory_file.fileno()))
    command = protocol.host_command(python, *fds)
    with ours, subprocess.Popen(command, pass_fds=fds, env=environment, start_new_session=True) as process:
        os.close(fds[0])
        try:
            yield Host(process.pid, ours, fds[1])
        finally:
            os.close(fds[1])
            process.kill()


def is_running(pid: int) -> bool:
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)
