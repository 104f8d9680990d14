"""Download a model in a separate process, so that the `segue` command need not import PyTorch.

The output is JSON lines: `{"stage", "fraction"}` for progress, and finally either `{"folder"}` or `{"error"}`.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from segue.models.errors import ModelError
from segue_worker.engines.native.model.families import require_family
from segue_worker.models.source import resolve


def _print_event(**fields: object) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def main() -> int:
    """Prepare the model named on the command line, and return the exit status."""
    parser = argparse.ArgumentParser(description="Make a model ready to load.")
    parser.add_argument("--model", required=True, help="a built-in name, a folder or a hub id")
    parser.add_argument(
        "--cache-dir", required=True, type=Path, help="where the test model and links to downloads are kept"
    )
    parser.add_argument("--engine", default="native", help="the engine that will load the model")
    parser.add_argument("--tokenizer", type=Path, help="a tokenizer.json that replaces the model's own")
    args = parser.parse_args()
    try:
        folder = resolve(
            args.model,
            args.cache_dir,
            lambda stage, fraction: _print_event(stage=stage, fraction=fraction),
            require_family if args.engine == "native" else lambda _: None,
            args.tokenizer,
            needs_weights=args.engine != "remote",
        )
    except ModelError as error:
        _print_event(error=str(error))
        return 1
    _print_event(folder=str(folder))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
