"""Run a service whose event loop can be made busy from outside: `python -m tests.support.busy -m segue_router`.

After `START`, every turn of the loop blocks for `TURN_S`, until `STOP`. The process prints `PROGRESS` after every
`TURNS_PER_PROGRESS` such turns.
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
TURN_S = 0.05
TURNS_PER_PROGRESS = 10
PROGRESS = f"the event loop was busy for {TURNS_PER_PROGRESS} turns"


def with_busy_switch(spec: ChildSpec) -> ChildSpec:
    """Wrap a process that is started with `python -m MODULE`."""
    return wrap_spec(spec, __name__)


class _Switch:
    busy = False

    def on_signal(self, signum: int, _frame: object) -> None:
        self.busy = signum == START
        asyncio.get_running_loop().call_soon_threadsafe(self._block, 1)

    def _block(self, turn: int) -> None:
        if self.busy:
            time.sleep(TURN_S)
            if not turn % TURNS_PER_PROGRESS:
                print(PROGRESS, file=sys.stderr, flush=True)
            asyncio.get_running_loop().call_soon(self._block, turn + 1)


if __name__ == "__main__":
    switch = _Switch()
    for number in (START, STOP):
        signal.signal(number, switch.on_signal)
    run_wrapped_module()
