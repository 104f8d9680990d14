"""Formats a simulation's event log. The same schedule produces the same text in every process."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import MISSING, fields, is_dataclass
from enum import Enum
from typing import NamedTuple

_MAX_TOKENS_SHOWN = 6


class LogEntry(NamedTuple):
    """An event that a node handled, with the effects that its state machine returned."""

    at_ms: float
    node: str
    event: object
    effects: Sequence[object] = ()


def format_log(entries: Iterable[LogEntry]) -> Iterator[str]:
    """Yield one line per event, followed by one indented line per effect."""
    for now, node, event, effects in entries:
        yield f"{now:11.3f} {node:<5} {_format(event)}"
        for effect in effects:
            yield f"{'':11} {node:<5}   → {_format(effect)}"


def _format(value: object) -> str:
    """Format a value compactly, omitting default fields and abbreviating token lists and hashes."""
    if isinstance(value, Enum):
        return value.name if isinstance(value, int) else str(value.value)
    if is_dataclass(value) and not isinstance(value, type):
        parts = []
        for field in fields(value):
            part = getattr(value, field.name)
            if field.repr and (field.default is MISSING or part != field.default):
                parts.append(f"{field.name}={_format(part)}")
        return f"{type(value).__name__}({', '.join(parts)})"
    if isinstance(value, tuple):
        if len(value) > _MAX_TOKENS_SHOWN and all(isinstance(part, int) for part in value):
            return f"[{len(value)}: {value[0]}, {value[1]}, … {value[-1]}]"
        return f"[{', '.join(map(_format, value))}]"
    if isinstance(value, str):
        return value if len(value) <= 16 else f"{value[:12]}…"
    return f"{value:.3f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)
