"""Run a router that replaces a writer every second: `python -m tests.chaos.writer_rotation -m segue_router`.

A router replaces single writers only with `shadow_writers`, only those of a cell's only endpoint, and normally every 15
minutes. Its gauge is above 0 too briefly for a scrape, so this one also prints `REPLACED` each time.
"""

from __future__ import annotations

from tests.support.wrapping import log_calls, replace_attribute, run_wrapped_module

REPLACED = "chaos: a writer has been replaced"
_ROTATION_S = 1.0

if __name__ == "__main__":
    from segue_router.tunnel_pool.core import replacement
    from segue_router.tunnel_pool.core.machine import PoolCore

    replace_attribute(replacement, "SHADOW_ROTATION_S", _ROTATION_S)
    log_calls(PoolCore, "_retire_victim_of", REPLACED, lambda _, retired: retired)
    run_wrapped_module()
