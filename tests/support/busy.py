"""Run a service whose event loop can be made busy from outside: `python -m tests.support.busy -m segue_router`.

After `START`, every iteration of the loop blocks for `ITERATION_S`, until `STOP`. The process prints `PROGRESS`
after every `ITERATIONS_PER_PROGRESS` such iterations.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from typing import TYPE_CHECKING

from tests.support.wrapping import run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

START = signal.SIGUSR1
STOP = signal.SIGUSR2
ITERATION_S = 0.05
ITERATIONS_PER_PROGRESS = 10
PROGRESS = f"the event loop was busy for {ITERATIONS_PER_PROGRESS} iterations"


def with_busy_switch(spec: ChildSpec) -> ChildSpec:
    """Wrap a process that is started with `python -m MODULE`."""
    return wrap_spec(spec, __name__)


class _Switch:
    busy = False

    def on_signal(self, signum: int, _frame: object) -> None:
        self.busy = signum == START
        asyncio.get_running_loop().call_soon_threadsafe(self._block, 1)

    def _block(self, iteration: int) -> None:
        if self.busy:
            time.sleep(ITERATION_S)
            if not iteration % ITERATIONS_PER_PROGRESS:
                print(PROGRESS, file=sys.stderr, flush=True)
            asyncio.get_running_loop().call_soon(self._block, iteration + 1)


if __name__ == "__main__":
    switch = _Switch()
    for number in (START, STOP):
        signal.signal(number, switch.on_signal)
    run_wrapped_module()
