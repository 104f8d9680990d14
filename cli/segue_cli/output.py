"""Output helpers for the commands.

Results go to standard output. Progress goes to `console`, the `rich` console on standard error that all commands share.
"""

from __future__ import annotations

import json
import sys
from typing import Any

from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from segue_cli.connection import console


def print_json(value: Any) -> None:
    """Write one JSON document to standard output."""
    sys.stdout.write(json.dumps(value, indent=2) + "\n")


def tier_label(tier: str) -> str:
    """Return a tier's display name. The API calls the engine's own memory `gpu`, even on a CPU."""
    return "device" if tier == "gpu" else tier


def bar(silent: bool) -> Progress:
    """Return a progress bar, which is hidden if `silent` is set or standard error is not a terminal.

    Each task needs the field `note`, a text that is shown after its count: `add_task("chunks", note="")`.
    """
    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[note]}"),
        TimeElapsedColumn(),
    )
    return Progress(*columns, console=console, transient=True, disable=silent or not console.is_terminal)
