"""Checks that make a name which vLLM has dropped an error at start-up.

Python would accept an assignment to such a name or an override of it, and vLLM would then run without Segue's change.
So every module that patches or subclasses vLLM does it through these helpers, in whichever of vLLM's processes it runs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from segue_worker.engines.vllm.host.protocol import VLLM_VERSION, HostStartError

_Class = TypeVar("_Class", bound=type)


def require(owner: Any, *names: str) -> None:
    """Raise `HostStartError` unless an object, class or module of vLLM has these attributes.

    Call this at start-up for the names that are first read while serving.
    """
    for name in names:
        if not hasattr(owner, name):
            raise _missing(getattr(owner, "__name__", type(owner).__name__), name)


def patch(owner: Any, name: str, value: Any) -> None:
    """Replace an attribute of an object, class or module of vLLM. Raise `HostStartError` if it has none."""
    require(owner, name)
    setattr(owner, name, value)


def overrides(*, adds: tuple[str, ...] = ()) -> Callable[[_Class], _Class]:
    """Decorate a subclass of vLLM's class, whose attributes must all be inherited, except those that it `adds`.

    Raises:
        HostStartError: If no base class has one of them.
    """

    def check(cls: _Class) -> _Class:
        for name in vars(cls):
            if name.startswith("__") or name in adds:
                continue
            if not any(hasattr(base, name) for base in cls.__bases__):
                raise _missing(cls.__bases__[0].__name__, name)
        return cls

    return check


def _missing(owner: str, name: str) -> HostStartError:
    return HostStartError(
        f"this build of vLLM has no {owner}.{name}, which Segue depends on: install an unmodified vllm=={VLLM_VERSION}"
    )
