"""Run a router for which a silent worker stays unresponsive: `python -m tests.support.no_expiry -m segue_router`.

A test can then take any time to act in the few seconds after which the worker would be lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.support.wrapping import run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec


def without_expiry(spec: ChildSpec) -> ChildSpec:
    """Wrap a router that is started with `python -m MODULE`."""
    return wrap_spec(spec, __name__)


if __name__ == "__main__":
    from segue_router.routing.discovery import WorkerTracker

    WorkerTracker.tick = lambda _tracker, _now_ms: []
    run_wrapped_module()
