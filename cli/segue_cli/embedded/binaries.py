"""Find third-party programs on PATH, or install them from conda-forge into the user's cache.

The local cluster gets etcd and MinIO in this way, and `--namespace` gets kubectl.

Installing needs neither root nor conda. A program that is already in the cache is found without network access.
`python -m segue_cli.embedded.binaries grpcurl` prints a program's path, installing it first if necessary.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from segue_cli.embedded.state import user_cache

_INSTALLER = Path(__file__).with_name("conda_install.py")
_INSTALL_TIMEOUT_S = 900.0


@dataclass(frozen=True)
class Program:
    """An executable and the conda package that provides it.

    Attributes:
        name: File name of the executable.
        package: Conda match spec, such as `etcd>=3.4`.
        usable: Whether a copy found on PATH can be used, for example because it is new enough.
        channel: Name or URL of the conda channel.
    """

    name: str
    package: str
    usable: Callable[[Path], bool] = lambda _path: True
    channel: str = "conda-forge"


GRPCURL = Program("grpcurl", "grpcurl")
HELM = Program("helm", "kubernetes-helm")
KUBECTL = Program("kubectl", "kubernetes-client")


class BinaryNotFoundError(RuntimeError):
    """A program is not available. The message is one line and includes the remedy."""


def cache_dir() -> Path:
    """Return the folder of installed programs, `$XDG_CACHE_HOME/segue/programs`."""
    return user_cache() / "programs"


async def ensure(program: Program, progress: Callable[[str, float], None] | None = None) -> Path:
    """Return the program's path, installing it if it is neither on PATH nor in the cache.

    Cancelling the call stops the installation. Several processes may install the same program at once.

    Args:
        progress: Called with a message and the fraction done, only if the program has to be installed.

    Raises:
        BinaryNotFoundError: If the installation fails or times out.
    """
    for path in _on_path(program.name):
        if await asyncio.to_thread(program.usable, path):
            return path

    prefix = cache_dir() / program.name
    path = prefix / "bin" / program.name
    if is_executable(path):
        return path

    if find_spec("rattler") is None:  # py-rattler is the conda client that `conda_install` uses.
        raise BinaryNotFoundError(
            f"`{program.name}` is not on PATH: install it, or Segue's extra `embedded`, which downloads it"
        )
    if progress:
        progress(f"installing {program.name} from {program.channel} (first start only)", 0.0)
    reason = await _run_installer(program, prefix)
    if not is_executable(path):
        raise BinaryNotFoundError(
            f"cannot install {program.package} from {program.channel} into {prefix} ({reason}); "
            "check the network connection and that the folder is writable and has space, "
            f"or put `{program.name}` on PATH"
        )
    return path


def find(program: Program) -> Path:
    """Blocking form of `ensure`."""
    # The calling thread may already be running an event loop.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(lambda: asyncio.run(ensure(program))).result()


async def _run_installer(program: Program, prefix: Path) -> str:
    """Run the installer and return one line on how it ended."""
    # A child process, because py-rattler's native threads cannot be cancelled.
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", _INSTALLER, program.channel, program.package, program.name, prefix),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), _INSTALL_TIMEOUT_S)
    except TimeoutError:
        return f"timed out after {_INSTALL_TIMEOUT_S:g} s"
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
    return last_line or f"exit code {process.returncode}"


def _on_path(name: str) -> Iterator[Path]:
    """Yield each executable of this name on PATH, except in this process's virtual environment."""
    # A script in an activated virtual environment is a wheel's wrapper, and would hide the system's program.
    is_in_venv = sys.prefix != sys.base_prefix
    venv = Path(sys.prefix, "bin").resolve() if is_in_venv else None
    for folder in map(Path, os.get_exec_path()):
        if is_executable(folder / name) and folder.resolve() != venv:
            yield folder.absolute() / name


def is_executable(path: Path) -> bool:
    """Return whether `path` is an executable file. An empty file, which a power loss can leave, does not count."""
    return os.access(path, os.X_OK) and path.is_file() and path.stat().st_size > 0


def main() -> None:
    """Print the path of grpcurl, helm or kubectl, installing it first if necessary."""
    programs = {program.name: program for program in (GRPCURL, HELM, KUBECTL)}
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("program", choices=programs)
    program = programs[parser.parse_args().program]
    try:
        print(asyncio.run(ensure(program, lambda message, _fraction: print(message, file=sys.stderr))))
    except BinaryNotFoundError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
