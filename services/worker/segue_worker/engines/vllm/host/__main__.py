"""The host's entry point. The worker starts it with `protocol.host_command`.

Segue is not installed in vLLM's environment, so this file runs as a script and makes Segue's packages importable.
`multiprocessing` imports it again in each rank's process, which thus gets the packages too.

The arguments are the descriptors of the socket and the shared memory, the folder of the worker's llguidance, and
the folders of Segue's packages.
"""

import importlib.util
import sys
from pathlib import Path


def _import_package(folder: Path) -> None:
    """Import a package without exposing its parent folder, which may be the worker's site-packages."""
    spec = importlib.util.spec_from_file_location(folder.name, folder / "__init__.py")
    assert spec is not None
    sys.modules.setdefault(spec.name, importlib.util.module_from_spec(spec))


for package_folder in sys.argv[4:]:
    _import_package(Path(package_folder))

if __name__ == "__main__":
    from segue_worker.engines.vllm.host.process import main

    main(socket_fd=int(sys.argv[1]), memory_fd=int(sys.argv[2]), llguidance_folder=Path(sys.argv[3]))
