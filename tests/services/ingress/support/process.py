"""Run the ingress as a child process and read its log."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.services.ingress.support.harness import SECRET
from tests.support.paths import REPO_ROOT


class IngressProcess:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.log: list[str] = []

    async def wait_for_log(self, pattern: str) -> re.Match[str]:
        """Read the log up to the next line that matches `pattern`."""
        assert self.process.stderr is not None
        async with asyncio.timeout(60):
            while line := (await self.process.stderr.readline()).decode():
                self.log.append(line)
                found = re.search(pattern, line)
                if found:
                    return found
        raise AssertionError(f"no {pattern!r} in:\n{''.join(self.log)}")

    async def wait_for_exit(self) -> int:
        async with asyncio.timeout(60):
            assert self.process.stderr is not None
            self.log.append((await self.process.stderr.read()).decode())
            return await self.process.wait()


@asynccontextmanager
async def start_ingress(*flags: str, max_descriptors: int | None = None) -> AsyncIterator[IngressProcess]:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("SEGUE_")}
    limited = ["sh", "-c", f'ulimit -n {max_descriptors} && exec "$@"', "-"] if max_descriptors else []
    process = await asyncio.create_subprocess_exec(
        *limited,
        sys.executable, "-m", "segue_ingress", "--listen", "127.0.0.1:0", "--stream-keep-alive-s", "86400", *flags,
        cwd=REPO_ROOT, env=environ | {"SEGUE_TENANT_SECRET": SECRET}, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        yield IngressProcess(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
