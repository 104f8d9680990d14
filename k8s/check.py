"""Validate the Kubernetes base and every overlay without a cluster. Run it as `python -m k8s.check`.

Each folder is rendered with kustomize and checked with the cross-object rules in `rules.py`. Schemas and Pod Security
are left to a real API server, in tests/k8s/test_api_server.py.
"""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml

from k8s.rules import find_problems
from segue_cli.embedded.binaries import KUBECTL, BinaryNotFoundError, find

ROOT = Path(__file__).resolve().parent.parent
_RENDER_TIMEOUT_S = 60.0


class RenderError(RuntimeError):
    """kubectl is unavailable, or kustomize rejected a folder."""


def folders(k8s: Path = ROOT / "k8s") -> list[Path]:
    """Return the base folder, followed by all overlay folders."""
    return [k8s / "base", *sorted(path.parent for path in k8s.glob("overlays/*/kustomization.yaml"))]


def render(folder: Path) -> list[dict[str, Any]]:
    """Return the manifests that kustomize builds from a folder, or raise RenderError."""
    try:
        kubectl = find(KUBECTL)
    except BinaryNotFoundError as error:
        raise RenderError(str(error)) from None
    result = subprocess.run(
        [kubectl, "kustomize", str(folder)], capture_output=True, text=True, timeout=_RENDER_TIMEOUT_S, check=False
    )
    if result.returncode:
        raise RenderError(f"{folder.name} cannot be rendered: {result.stderr.strip()}")
    # The C loader is ten times as fast.
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    return [manifest for manifest in yaml.load_all(result.stdout, Loader=loader) if manifest]


def check(folder: Path) -> tuple[int, list[str]]:
    """Return the number of objects in a kustomize folder, and their problems."""
    try:
        objects = render(folder)
    except RenderError as error:
        return 0, [str(error)]
    return len(objects), find_problems(objects)


def main() -> int:
    """Print every folder's problems, and return the exit code."""
    total = 0
    with ThreadPoolExecutor() as pool:
        for folder, (count, messages) in zip(folders(), pool.map(check, folders()), strict=True):
            name = folder.relative_to(ROOT)
            print(f"{name}: {count} objects, {len(messages) or 'no'} problem{'s' if len(messages) != 1 else ''}")
            for problem in messages:
                print(f"  {problem}")
            total += len(messages)
    return 1 if total else 0


if __name__ == "__main__":
    sys.exit(main())
