"""Patch a service before it starts, by running it as `python -m WRAPPER -m MODULE`. Wrappers can be nested."""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tests.support.paths import REPO_ROOT

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec


def wrap_spec(spec: ChildSpec, wrapper: str, **env: str) -> ChildSpec:
    """Return a spec that runs the module `wrapper`, with these further variables, before its own `-m MODULE`."""
    python, *arguments = spec.argv
    path = os.pathsep.join(filter(None, (str(REPO_ROOT), os.environ.get("PYTHONPATH"))))
    return replace(spec, argv=(python, "-m", wrapper, *arguments), env={**spec.env, "PYTHONPATH": path, **env})


def run_wrapped_module() -> None:
    """Run the module that follows the wrapper on the command line."""
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def log_calls(owner: type, name: str, line: str, counts: Callable[[tuple[Any, ...], Any], bool]) -> None:
    """Print `line` after each call of a method for whose arguments and result `counts` is true."""
    method = getattr(owner, name)

    def call_and_log(*args: Any) -> Any:
        result = method(*args)
        if counts(args, result):
            print(line, file=sys.stderr, flush=True)
        return result

    replace_attribute(owner, name, call_and_log)


def replace_attribute(owner: object, name: str, value: object) -> None:
    """Set an attribute that exists, or raise AttributeError."""
    getattr(owner, name)  # After a renaming, setting the old name would silently do nothing.
    setattr(owner, name, value)
