"""The host's entry point. It runs as a script, and `multiprocessing` imports it again in each rank's process."""

import importlib.machinery
import importlib.util
import sys
from pathlib import Path


def _import_segue_packages() -> None:
    """Import `libs` and `services` without exposing their directory, which may be the worker's site-packages."""
    root = str(Path(__file__).parents[5])
    for name in ("libs", "services"):
        spec = importlib.machinery.PathFinder.find_spec(name, [root])
        if spec is None:
            raise ModuleNotFoundError(f"no package {name!r} in {root}")
        sys.modules.setdefault(name, importlib.util.module_from_spec(spec))


_import_segue_packages()

if __name__ == "__main__":
    from services.worker.engines.vllm.host.process import main

    main(socket_fd=int(sys.argv[1]), staging_fd=int(sys.argv[2]))
