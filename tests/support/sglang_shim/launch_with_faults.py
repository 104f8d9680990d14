"""Start SGLang with a scheduler that fails on certain prompts. Its processes are forked, so they inherit the patch.

SHIM_FAULTS names a JSON file with two prompts, which a test may change at any time. The prefill of `crash` raises an
exception, and that of `hold` lasts for as long as the file has it. Each fault is printed as it begins.
"""

import json
import os
import runpy
import time
from pathlib import Path

from sglang.srt.managers.scheduler import Scheduler

_run_batch = Scheduler.run_batch


def _has_fault(batch, fault):
    prompt = json.loads(Path(os.environ["SHIM_FAULTS"]).read_text()).get(fault)
    return any(list(request.origin_input_ids) == prompt for request in batch.reqs)


def _run_batch_with_faults(scheduler, batch, *arguments, **options):
    if _has_fault(batch, "crash"):
        print("injected fault: crash", flush=True)
        raise RuntimeError("a poisonous prompt has broken the scheduler")
    if _has_fault(batch, "hold"):
        print("injected fault: hold", flush=True)
    while _has_fault(batch, "hold"):
        time.sleep(0.05)
    return _run_batch(scheduler, batch, *arguments, **options)


Scheduler.run_batch = _run_batch_with_faults
runpy.run_module("sglang.launch_server", run_name="__main__")
