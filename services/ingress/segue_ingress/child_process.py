"""Work on untrusted input in a child process, so that the input can neither stall nor crash the ingress.

The grammar compiler and the image decoder use this. A thread is not enough, because it cannot be interrupted or limited
in memory, and its stack overflow ends the whole process.

The child reads pickled requests on stdin, and answers each with one line of text. It ends with stdin, or when a request
exceeds its limits.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import resource
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from segue import portability
from segue_ingress.errors import unavailable

_MAX_REPLY_BYTES = 1 << 20


class ChildProcess:
    """Runs a module, on first use and again after the process has died. The caller sends one request at a time."""

    def __init__(self, module: str) -> None:
        self._module = module
        self._process: Process | None = None

    async def ask(self, request: object) -> str | None:
        """Return the reply, or None if the request has ended the process. The caller sets the deadline.

        Raises:
            ApiError: 503 if the process cannot start, or was killed from outside and not by the request's limits.
        """
        data = pickle.dumps(request)
        line = b""
        try:
            process = await self._running_process()
            assert process.stdin is not None and process.stdout is not None
            process.stdin.write(data)
            line = await process.stdout.readline()
        finally:
            # After a cancellation, the next request would otherwise receive this one's reply.
            if not line.endswith(b"\n"):
                await self.aclose()
        if line.endswith(b"\n"):
            return line[:-1].decode()
        if process.returncode == -signal.SIGKILL:  # The process's own limits end it in other ways.
            raise unavailable(f"The process {self._module} was killed, perhaps for lack of memory: retry.")
        return None

    async def aclose(self) -> None:
        """Stop the process."""
        process = self._process
        self._process = None
        if process is not None:
            assert process.stdout is not None
            if not process.stdout.at_eof():  # Killing a dead process would reap it behind asyncio's back.
                with suppress(ProcessLookupError):
                    process.kill()
            await process.communicate()

    async def _running_process(self) -> Process:
        if self._process is None or self._process.returncode is not None:
            self._process = await start_module(self._module, stdin=PIPE, stdout=PIPE, limit=_MAX_REPLY_BYTES)
            assert self._process.stdout is not None
            if not await self._process.stdout.readline():  # The child writes an empty line once it has started.
                raise unavailable(f"A child process of the ingress did not start: try `python -m {self._module}`.")
        return self._process


async def start_module(module: str, *arguments: str, **streams: Any) -> Process:
    """Start a Python module without the ingress's secrets in its environment."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("SEGUE_", "AWS_"))}
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", module, *arguments),
        stderr=DEVNULL,  # A panic's message may quote a prompt.
        env=environment | {"RUST_BACKTRACE": "0", "TOKENIZERS_PARALLELISM": "false"},  # A tokenizer's process forks.
        start_new_session=True,  # Ctrl-C must not end it while the ingress drains.
        **streams,
    )


def serve(answer: Callable[[Any], str], max_memory_bytes: int) -> None:
    """Answer requests in the child until stdin ends. `answer` calls `limit_cpu`, and an exception ends the process."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    portability.maximize_oom_score()  # The kernel must end this process before the ingress.
    portability.limit_memory(max_memory_bytes)
    reply = ""  # The first line tells the ingress that the process has started.
    with suppress(EOFError):
        while True:
            sys.stdout.buffer.write(reply.encode(errors="replace") + b"\n")
            sys.stdout.buffer.flush()
            reply = answer(pickle.load(sys.stdin.buffer))  # noqa: S301  (written by the ingress)
            limit_cpu(0)


def limit_cpu(seconds: float) -> None:
    """End this process after so much further CPU time, even inside native code. 0 lifts the limit.

    The limit is not on elapsed time, so an input that passes on an idle machine also passes under load.
    """
    signal.setitimer(signal.ITIMER_PROF, seconds)
