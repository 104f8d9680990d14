"""Run a single-member etcd on loopback, for the local cluster and the tests.

The first etcd 3.4 or newer on PATH is used; otherwise one is installed into the user's cache. The data folder can be
reused by a later run, even on different ports.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from segue.disk import sync_to_disk
from segue_cli.embedded.binaries import BinaryNotFoundError, Program, find
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.ports import free_ports
from segue_cli.embedded.tls import file_settings


class Version(NamedTuple):
    """A release of etcd."""

    major: int
    minor: int
    patch: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}.{self.patch}"


_MIN_VERSION = Version(3, 4, 0)
_PROBE_TIMEOUT_S = 1.0
_NEVER_READY = "never-ready"
"""A marker file that stays in the data folder until etcd has been ready for the first time."""


def parse_version(output: str) -> Version:
    """Extract the version from the output of `etcd --version`, or raise ValueError."""
    match = re.search(r"etcd Version:\s*(\d+)\.(\d+)\.(\d+)", output)
    if match is None:
        raise ValueError(f"not the output of `etcd --version`: {output[:200]!r}")
    return Version(*map(int, match.groups()))


def durability_flags(version: Version) -> tuple[str, ...]:
    """Return the flags with which a single member of this release keeps every acknowledged write over kill -9.

    Raises:
        BinaryNotFoundError: If no flag can do that.
    """
    if Version(3, 5, 0) <= version < Version(3, 5, 3):  # etcd issue 13766.
        raise BinaryNotFoundError(f"etcd {version} can lose data when it is killed: put a newer one on PATH")
    if version < Version(3, 4, 22) or Version(3, 5, 0) <= version < Version(3, 5, 6):
        # These releases answer before their log is written (etcd issue 14370), so the database must have the write.
        return ("--backend-batch-limit=1",)
    return ()


@dataclass(frozen=True)
class EtcdBinary:
    """An etcd executable."""

    path: Path
    version: Version


def _supported_version(path: Path) -> Version | None:
    """Return the program's version, or None if it does not run or is too old."""
    try:
        result = subprocess.run([path, "--version"], capture_output=True, text=True, timeout=20, check=True)
        version = parse_version(result.stdout)
    except OSError, ValueError, subprocess.SubprocessError:
        return None
    return version if version >= _MIN_VERSION else None


ETCD = Program("etcd", "etcd>=3.4", usable=lambda path: _supported_version(path) is not None)


@lru_cache(maxsize=1)
def find_etcd() -> EtcdBinary:
    """Find or install a supported etcd, or raise BinaryNotFoundError."""
    path = find(ETCD)
    version = _supported_version(path)
    if version is None:
        raise BinaryNotFoundError(f"`{path} --version` fails: delete that file, or put etcd 3.4 or newer on PATH")
    return EtcdBinary(path, version)


@dataclass(frozen=True)
class EtcdServer:
    """The configuration of one etcd server. Pass `spec()` to a `Supervisor` to run it.

    With `certificate`, which is a folder that `Issued.write` has filled, both ports require mutual TLS.
    """

    binary: EtcdBinary
    data_dir: Path
    client_port: int
    peer_port: int
    certificate: Path | None = None

    @classmethod
    def in_dir(cls, data_dir: Path, certificate: Path | None = None) -> EtcdServer:
        """Configure a server on free ports. `data_dir` is created with mode 0700, as etcd requires."""
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)

        # An etcd that was stopped during its first start has a log without members, and would never elect a leader.
        # Such a log holds no data yet, so it is deleted. `ready` removes the marker once a start has succeeded.
        marker = data_dir / _NEVER_READY
        is_first_start = marker.exists() or not (data_dir / "member").exists()
        if is_first_start:
            marker.touch()
            sync_to_disk(data_dir)
            shutil.rmtree(data_dir / "member", ignore_errors=True)

        client_port, peer_port = free_ports(2)
        return cls(find_etcd(), data_dir, client_port, peer_port, certificate)

    @property
    def endpoint(self) -> str:
        """HOST:PORT of the client API, which serves both gRPC and the JSON gateway."""
        return f"127.0.0.1:{self.client_port}"

    @property
    def version(self) -> Version:
        return self.binary.version

    @property
    def service_settings(self) -> dict[str, str]:
        """The settings with which a catalog reaches this server."""
        return {"etcd_endpoint": self.endpoint, **(file_settings(self.certificate, "etcd") if self.certificate else {})}

    @property
    def _scheme(self) -> str:
        return "https" if self.certificate else "http"

    async def ready(self) -> bool:
        """Return whether the server has elected itself leader and can accept writes. If so, remove `_NEVER_READY`."""
        has_leader = await asyncio.to_thread(self._status_has_leader)
        if has_leader:
            (self.data_dir / _NEVER_READY).unlink(missing_ok=True)
            # If a power loss brought the marker back, the next start would delete the data.
            await asyncio.to_thread(sync_to_disk, self.data_dir)
        return has_leader

    def _status_has_leader(self) -> bool:
        context = None
        if self.certificate:
            context = ssl.create_default_context(cafile=self.certificate / "ca.crt")
            context.load_cert_chain(self.certificate / "tls.crt", self.certificate / "tls.key")
        url = f"{self._scheme}://{self.endpoint}/v3/maintenance/status"
        with urllib.request.urlopen(url, b"{}", _PROBE_TIMEOUT_S, context=context) as reply:  # noqa: S310
            # An etcd without a leader leaves the field out.
            return bool(json.load(reply).get("leader"))

    def spec(self, *, restart: bool = True) -> ChildSpec:
        client = f"{self._scheme}://{self.endpoint}"
        peer = f"{self._scheme}://127.0.0.1:{self.peer_port}"
        return ChildSpec(
            name="etcd",
            argv=(
                str(self.binary.path),
                "--name=segue",
                f"--data-dir={self.data_dir}",
                f"--listen-client-urls={client}",
                f"--advertise-client-urls={client}",
                f"--listen-peer-urls={peer}",
                f"--initial-advertise-peer-urls={peer}",
                f"--initial-cluster=segue={peer}",
                "--initial-cluster-state=new",
                "--logger=zap",
                "--log-level=warn",
                # A single member sends no heartbeats, but wakes for each. This is the most that the election timeout
                # allows, and raising that would also raise the shortest lease.
                "--heartbeat-interval=200",
                *durability_flags(self.version),
                *(_tls_flags(self.certificate) if self.certificate else ()),
            ),
            # The user's own ETCD_* variables configure a different server.
            drop_env_prefixes=("ETCD_",),
            probe=self.ready,
            restart=restart,
        )


def _tls_flags(folder: Path) -> Iterator[str]:
    for prefix in ("", "peer-"):  # The peer port can replace the data too.
        yield f"--{prefix}cert-file={folder / 'tls.crt'}"
        yield f"--{prefix}key-file={folder / 'tls.key'}"
        yield f"--{prefix}trusted-ca-file={folder / 'ca.crt'}"
        yield f"--{prefix}client-cert-auth"
