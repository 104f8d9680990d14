"""The log of a run, which is also the evidence for what the services did."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TextIO

from segue_router.controller.effects import Outcome
from tests.chaos.batching import BATCHED
from tests.support.standby_log import OBJECT_COPIED

_QUEUE_FULL = "vllm.exceptions.QueueOverflowError"  # Ends the traceback that vLLM logs when it refuses a stream.


class Log:
    """One file with the faults and the output of all processes, in order of time."""

    def __init__(self, file: TextIO, seed: int) -> None:
        self.tracebacks = Counter[str]()
        self.handovers = 0  # Counted here, because a router's metrics end with its process.
        self.batched_attempts = 0
        self.standby_objects = 0
        self._file = file
        self._seed = seed
        self._start = time.monotonic()
        self._watches: list[tuple[Sequence[str], Counter[str]]] = []

    def write(self, process: str, line: str) -> None:
        if "Traceback (most recent call last)" in line:
            self.tracebacks[process] += 1
        if _QUEUE_FULL in line:
            self.tracebacks -= Counter([process])
        if f":{Outcome.HANDED_OVER.value}" in line:
            self.handovers += 1
        if BATCHED in line:
            self.batched_attempts += 1
        if OBJECT_COPIED in line:
            self.standby_objects += 1
        for texts, counts in self._watches:
            if all(text in line for text in texts):
                counts[process] += 1
        print(f"{time.monotonic() - self._start:7.2f} {process:<9} | {line}", file=self._file, flush=True)

    def announce(self, line: str) -> None:
        self.write("chaos", line)
        print(f"seed {self._seed} {time.monotonic() - self._start:5.0f} s  {line}", flush=True)

    @contextmanager
    def watch(self, *texts: str) -> Iterator[Counter[str]]:
        """Count, by process, the lines that are written during the block and contain all of these texts."""
        watch = (texts, Counter[str]())
        self._watches.append(watch)
        try:
            yield watch[1]
        finally:
            self._watches = [other for other in self._watches if other is not watch]
