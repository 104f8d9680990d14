"""Run a service whose periodic jobs come round sooner: `python -m tests.support.short_intervals -m MODULE`.

Tests wait for the results of these jobs, which would otherwise take several seconds each time.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from tests.support.wrapping import run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

_INTERVAL_S = 0.5
_CONSTANTS = {
    "segue_ingress": ("segue_ingress.upstream.model_directory", "_REFRESH_INTERVAL_S"),
    "segue_router": ("segue_router.decisions.writer", "_MAX_DELAY_S"),
    "segue_worker": ("segue_worker.kv_transfer.catalog.usage", "_INTERVAL_S"),
}


def with_short_intervals(spec: ChildSpec) -> ChildSpec:
    """Wrap a service that has such a job. Any other program is returned as it is."""
    return wrap_spec(spec, __name__) if spec.argv[-1] in _CONSTANTS else spec


if __name__ == "__main__":
    module_name, constant = _CONSTANTS[sys.argv[-1]]
    module = import_module(module_name)
    assert getattr(module, constant) > _INTERVAL_S
    setattr(module, constant, _INTERVAL_S)
    run_wrapped_module()
