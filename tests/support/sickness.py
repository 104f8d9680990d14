"""Run a native worker that can be made sick from outside: `python -m tests.support.sickness -m segue_worker`.

A sick worker stays alive and passes its own device test. It prints `Sickness.symptom` whenever its sickness has changed
a step or a stored object, so that a test can prove the effect.
"""

from __future__ import annotations

import enum
import math
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.support.wrapping import replace_attribute, run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

SLOWDOWN = 10
_WRONG_FACTOR = -8
_FOLDER_VARIABLE = "SICKNESS_FOLDER"
_STEP_VARIABLE = "SICKNESS_MIN_STEP_S"


class Sickness(enum.StrEnum):
    """What is wrong with a worker. Stored values change before their checksum is made, and only in float32."""

    SLOW = "slow"  # Each step takes `SLOWDOWN` times as long.
    COMPUTES_NAN = "computes NaN"  # Each step fails its jobs.
    STORES_NAN = "stores NaN"  # The last value of each object. The worker's own device keeps the right value.
    STORES_WRONG_VALUES = "stores wrong values"  # All values of each object, but they stay finite.

    @property
    def symptom(self) -> str:
        return f"sick worker: {self}"


@dataclass(frozen=True)
class SicknessSwitch:
    """Sets each worker's sickness in a file of `folder`, so it outlasts a restart of that worker."""

    folder: Path
    min_step_s: float = 0.0  # Healthy steps are padded to this time.

    def wrap(self, spec: ChildSpec) -> ChildSpec:
        """Wrap a worker that is started with `python -m MODULE`."""
        return wrap_spec(spec, __name__, **{_FOLDER_VARIABLE: str(self.folder), _STEP_VARIABLE: str(self.min_step_s)})

    def infect(self, worker_id: str, sickness: Sickness) -> None:
        (self.folder / f"{worker_id}.{sickness.name}").touch()

    def cure(self, worker_id: str) -> None:
        for sickness in Sickness:
            (self.folder / f"{worker_id}.{sickness.name}").unlink(missing_ok=True)


def _strikes(sickness: Sickness) -> bool:
    """Return whether this worker has the sickness now, and print its symptom if so."""
    path = Path(os.environ[_FOLDER_VARIABLE]) / f"{os.environ['SEGUE_WORKER_WORKER_ID']}.{sickness.name}"
    if not path.exists():
        return False
    print(sickness.symptom, file=sys.stderr, flush=True)
    return True


def _patch_steps() -> None:
    from segue_worker.engines.native.runtime.loop import DeviceLoop

    forward = DeviceLoop._forward
    record_step = DeviceLoop._record_step

    def delay_and_record_step(loop: DeviceLoop, decodes: Any, prefills: Any, started_s: float) -> None:
        """Stretch the whole step, because the tiny model's forward pass is only a part of it."""
        if decodes or prefills:
            elapsed_s = time.perf_counter() - started_s
            step_s = max(elapsed_s, float(os.environ[_STEP_VARIABLE]))
            if _strikes(Sickness.SLOW):
                step_s *= SLOWDOWN
            time.sleep(step_s - elapsed_s)
        record_step(loop, decodes, prefills, started_s)

    def sick_forward(*arguments: Any) -> list[Any]:
        outputs = forward(*arguments)
        if _strikes(Sickness.COMPUTES_NAN):
            return [output._replace(has_nan=True) for output in outputs]
        return outputs

    replace_attribute(DeviceLoop, "_forward", sick_forward)
    replace_attribute(DeviceLoop, "_record_step", delay_and_record_step)


def _patch_captures() -> None:
    from segue_worker.engines.native.copies import PageCopier

    capture = PageCopier.capture

    def sick_capture(copier: PageCopier, source: Any, target: Any) -> None:
        capture(copier, source, target)
        if _strikes(Sickness.STORES_NAN):
            target.kv_bytes().view("float32").flat[-1] = math.nan
        if _strikes(Sickness.STORES_WRONG_VALUES):
            values = target.kv_bytes().view("float32")
            values *= _WRONG_FACTOR

    replace_attribute(PageCopier, "capture", sick_capture)


if __name__ == "__main__":
    _patch_steps()
    _patch_captures()
    run_wrapped_module()
