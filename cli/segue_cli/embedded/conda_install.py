"""Install one conda package atomically. `binaries.ensure` runs this file as a child process.

Usage: conda_install.py CHANNEL PACKAGE PROGRAM PREFIX

The package is unpacked beside PREFIX, synced and renamed into place, so an interrupted installation is never mistaken
for a complete one. A file lock, which the kernel releases when its holder dies, serializes installers of one prefix.
"""

from __future__ import annotations

import asyncio
import fcntl
import shutil
import sys
from pathlib import Path

import rattler

from segue.disk import sync_to_disk
from segue_cli.embedded.binaries import is_executable


def install(channel: str, package: str, program: str, prefix: Path) -> None:
    """Install `package` and its dependencies into `prefix`, unless `prefix/bin/program` already exists.

    Raises:
        OSError: If the folder cannot be written or the package lacks the program.
        Exception: Download and solver errors from py-rattler, which have no common base class.
    """
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with prefix.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if is_executable(prefix / "bin" / program):
            return

        staging = prefix.with_suffix(".partial")
        for leftover in (staging, prefix):
            shutil.rmtree(leftover, ignore_errors=True)
        try:
            asyncio.run(_download(channel, package, staging, prefix))
            if not (staging / "env" / "bin" / program).is_file():
                raise FileNotFoundError(f"the package has no bin/{program}")
            for path in (staging / "env").rglob("*"):
                sync_to_disk(path)
            (staging / "env").rename(prefix)
        finally:
            shutil.rmtree(staging, ignore_errors=True)


async def _download(channel: str, package: str, staging: Path, prefix: Path) -> None:
    """Install into `staging/env`, but write `prefix` into the files that record their own location."""
    records = await rattler.solve(
        [channel],
        [package],
        gateway=rattler.Gateway(cache_dir=prefix.parent / "repodata"),
        virtual_packages=rattler.VirtualPackage.detect(),
    )
    await rattler.install(
        records, staging / "env", cache_dir=staging / "packages", alternative_target_prefix=prefix, show_progress=False
    )


if __name__ == "__main__":
    try:
        install(channel=sys.argv[1], package=sys.argv[2], program=sys.argv[3], prefix=Path(sys.argv[4]))
    except Exception as error:
        # py-rattler reports a chain of causes, of which the last is the most specific.
        cause = str(error).rpartition("Caused by:")[2]
        sys.exit(" ".join(cause.split()))  # The parent process reads only the last line.
