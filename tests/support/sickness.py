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
from contextlib import suppress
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

    def infect(self, worker_id: str, sickness: Sickness, *, healthy_step_s: float = 0.0) -> None:
        """Make a worker sick until `cure`.

        Args:
            healthy_step_s: A slow step takes at least `SLOWDOWN` times this long, even if the machine has become
                faster since the worker measured it.
        """
        (self.folder / f"{worker_id}.{sickness.name}").write_text(str(healthy_step_s))

    def cure(self, worker_id: str) -> None:
        for sickness in Sickness:
            (self.folder / f"{worker_id}.{sickness.name}").unlink(missing_ok=True)


def stretched_step_s(elapsed_s: float) -> float:
    """Return how long a step of this worker must take, if its work has taken `elapsed_s`."""
    step_s = max(elapsed_s, float(os.environ[_STEP_VARIABLE]))
    if not _strikes(Sickness.SLOW):
        return step_s
    with suppress(FileNotFoundError, ValueError):  # The switch may be deleting or writing the file.
        healthy_step_s = float(_switch_file(Sickness.SLOW).read_text())
        step_s = max(step_s, healthy_step_s)
    return SLOWDOWN * step_s


def _switch_file(sickness: Sickness) -> Path:
    return Path(os.environ[_FOLDER_VARIABLE]) / f"{os.environ['SEGUE_WORKER_WORKER_ID']}.{sickness.name}"


def _strikes(sickness: Sickness) -> bool:
    """Return whether this worker has the sickness now, and print its symptom if so."""
    if not _switch_file(sickness).exists():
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
            time.sleep(stretched_step_s(elapsed_s) - elapsed_s)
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
