"""Tell the user which optional dependencies a command lacks.

The commands that inspect and manage a cluster work without any extra. The others call `require_extra` before they
import an optional package.
"""

from __future__ import annotations

import shlex
import sys
from importlib.util import find_spec

from segue_cli.connection import fail

MODULES = {
    "catalog": ("minio", "botocore", "aetcd"),
    "embedded": ("rattler", "openai", "matplotlib", "tokenizers", "jinja2", "huggingface_hub", "minio"),
    "native": ("torch", "transformers"),
}
"""Modules by which each extra in pyproject.toml is recognized."""


def require_extra(*extras: str, needed_by: str) -> None:
    """End the command unless the extras are installed. The error begins with `needed_by`, such as "`segue up`"."""
    missing = [extra for extra in extras if not all(map(find_spec, MODULES[extra]))]
    if missing:
        # pip takes the extras' requirements from the installed Segue, so this needs no checkout.
        command = shlex.join([sys.executable, "-m", "pip", "install", f"segue[{','.join(missing)}]"])
        fail(f"{needed_by} needs packages that are not installed: run {command}")
