"""Let all in-process ingresses use one grammar compiler process and one image decoder process.

Starting one takes longer than most tests. The processes keep no state between requests, and each ingress still has its
own cache of grammars and its own queue.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from segue_ingress.child_process import ChildProcess
from segue_ingress.grammars.compiler import GrammarCompiler
from segue_ingress.images.decoding import ImageDecoder

_processes: dict[str, ChildProcess] = {}
_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)


class _SharedProcess(ChildProcess):
    """Passes each request to the shared process of its module."""

    async def ask(self, request: object) -> str | None:
        async with _locks[self._module]:
            if self._module not in _processes:
                _processes[self._module] = ChildProcess(self._module)
            return await _processes[self._module].ask(request)


class SharedGrammarCompiler(GrammarCompiler, _SharedProcess):
    """A `GrammarCompiler` without a process of its own."""


class SharedImageDecoder(ImageDecoder, _SharedProcess):
    """An `ImageDecoder` without a process of its own."""


async def stop_shared_processes() -> None:
    for process in _processes.values():
        await process.aclose()
