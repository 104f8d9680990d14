"""Connect a command to a cluster, and report a failed call in one line.

A command asks its `Connection` for what it needs, and does not know how the cluster was named. The class here uses the
given addresses or the local cluster, and `segue_cli.kubernetes.connection` has the one for a namespace.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import grpc
import typer
from rich.console import Console

from segue.contracts.v1 import catalog_pb2_grpc, router_pb2_grpc
from segue.secrets.definitions import KEYS_FILE
from segue.service.access import Role
from segue.service.channel import open_catalog_channel, open_channel
from segue.service.errors import StartError, read_error
from segue.service.failover import FailoverChannel
from segue.service.transport import Transport
from segue_cli.discovery import DEFAULT_STATE, DiscoveryError, LocalCluster, find_cluster, running_clusters
from segue_cli.embedded.state import load_tenant_secret
from segue_cli.keys.editor import KeysInFile, KeyStore

T = TypeVar("T")

# Messages and progress go to standard error, so that the result on standard output can be piped.
console = Console(stderr=True)

NO_API_KEY = "none"
"""Sent in place of a key. An ingress without a keys file accepts any."""

_STUBS: dict[Role, Callable[[grpc.aio.Channel], Any]] = {
    Role.CATALOG: catalog_pb2_grpc.CatalogStub,
    Role.ROUTER: router_pb2_grpc.RouterStub,
}


@dataclass(frozen=True)
class Target:
    """How to reach a gRPC service.

    Attributes:
        address: Its HOST:PORT.
        transport: The TLS files, if it needs any.
        label: What messages call its place, if the address would mean nothing to the user.
        problem: Returns why the address leads nowhere now, or an empty string if no reason is known.
    """

    address: str
    transport: Transport = field(default_factory=Transport)
    label: str = ""
    problem: Callable[[], str] = lambda: ""

    @property
    def place(self) -> str:
        return self.label or self.address

    def open_channel(self, server: Role) -> grpc.aio.Channel:
        """Open a channel to a service that must prove the role `server`. The caller must close it."""
        if server is Role.CATALOG:
            return open_catalog_channel(self.address, self.transport)
        return open_channel(self.address, self.transport, server)


@dataclass(frozen=True)
class ConnectionOptions:
    """What the user has given. `segue_cli.options` declares an option for each field."""

    router: str | None = None
    catalog: str | None = None
    url: str | None = None
    api_key: str | None = None
    keys_file: Path | None = None
    ca_file: Path | None = None
    cert_file: Path | None = None
    key_file: Path | None = None


class Connection:
    """A cluster's addresses and credentials, from the options or else from the running local cluster.

    Each is looked up only when a command asks for it. The methods block, and end the command if they cannot answer.
    """

    def __init__(self, options: ConnectionOptions) -> None:
        self._options = options

    def router(self) -> Target:
        return Target(self._options.router or _local_cluster("--router HOST:PORT").router, self._transport())

    def catalog(self) -> Target:
        return Target(self._options.catalog or _local_cluster("--catalog HOST:PORT").catalog, self._transport())

    def api_url(self) -> str:
        """Return the base URL of the HTTP API, ending in `/v1`."""
        return self._options.url or _local_cluster("--url URL").api_url

    def optional_catalog(self) -> Target | None:
        """Like `catalog`, for a command that is still useful while the catalog is down or its address is unknown."""
        # With `--router`, the local cluster's catalog might belong to another cluster.
        return self.catalog() if self._options.catalog or not self._options.router else None

    def optional_api_url(self) -> str | None:
        """Like `optional_catalog`, for the HTTP API."""
        return self.api_url() if self._options.url or not self._options.router else None

    def api_key(self) -> str:
        """Return the given key, or else the one that `segue up` has created for the API at `api_url`."""
        if self._options.api_key:
            return self._options.api_key
        if not self._options.url and not self._options.router:
            return _local_cluster("--url URL").api_key or NO_API_KEY
        keys = {cluster.api_url: cluster.api_key for cluster in running_clusters()}
        return keys.get(self._options.url or "") or NO_API_KEY

    def keys(self) -> KeyStore:
        """Return the given file, or else the one in the current folder or, failing that, in its local cluster."""
        if self._options.keys_file:
            return KeysInFile(self._options.keys_file)
        in_folder = Path(KEYS_FILE)
        in_cluster = DEFAULT_STATE / KEYS_FILE
        return KeysInFile(in_cluster if in_cluster.exists() and not in_folder.exists() else in_folder)

    def tenant_secret(self) -> bytes:
        """Return the secret from which owner ids are derived."""
        secret = os.environ.get("SEGUE_TENANT_SECRET", "").strip()
        if not secret and not self._options.catalog:
            secret = load_tenant_secret(_local_cluster("the variable SEGUE_TENANT_SECRET").state)
        return parse_tenant_secret(secret, "set SEGUE_TENANT_SECRET to the 64 hex digits that the ingress uses")

    def s3_settings(self) -> dict[str, str]:
        """Return those of the catalog's `s3_*` settings that are known, as they apply on this machine."""
        return {} if self._options.catalog else _local_cluster("--catalog HOST:PORT").s3_settings

    def close(self) -> None:
        """End whatever was started to reach the cluster."""

    def _transport(self) -> Transport:
        options = self._options
        return Transport(ca_file=options.ca_file, cert_file=options.cert_file, key_file=options.key_file)


def run(target: Target, command: Callable[[Any], Awaitable[T]], service: Role = Role.CATALOG) -> T:
    """Open a channel, run `command` with a client on it, and return its result.

    Args:
        target: The service to connect to.
        command: Receives the generated client.
        service: The service's role, which its certificate must prove.

    Raises:
        typer.Exit: If a call fails, after printing one line to standard error.
    """

    async def run_on_channel() -> T:
        channel = target.open_channel(service)
        try:
            if isinstance(channel, FailoverChannel):
                await channel.choose_server()
            return await command(_STUBS[service](channel))
        finally:
            await channel.close(None)

    try:
        return run_async(run_on_channel())
    except grpc.aio.AioRpcError as error:
        fail(describe_error(error, service, target))


def run_async(command: Coroutine[Any, Any, T]) -> T:
    """Run a command's coroutine. Unusable TLS files and Ctrl-C end the command without a traceback."""
    try:
        return asyncio.run(command)
    except StartError as error:
        fail(str(error))
    except KeyboardInterrupt:
        raise typer.Exit(130) from None


def describe_error(error: grpc.aio.AioRpcError, service: Role, target: Target) -> str:
    """Describe a failed call in one line, with the service's place and a remedy if one is known."""
    details = read_error(error)
    subject = f"{service} at {target.place}"
    unreachable = details.code is grpc.StatusCode.UNAVAILABLE and not details.reason
    timed_out = details.code is grpc.StatusCode.DEADLINE_EXCEEDED and not details.reason
    if (unreachable or timed_out) and target.problem():
        return f"{subject}: {target.problem()}"
    if timed_out:
        return f"{subject}: no answer in time; check that it is running and not overloaded"
    if unreachable and not target.transport.cert_file:
        return f"{subject}: {details.message}; if it uses TLS, pass --ca-file, --cert-file and --key-file"
    remedy = f": {details.remedy}" if details.remedy and details.remedy not in details.message else ""
    return f"{subject}: {details.message}{remedy}"


def parse_tenant_secret(text: str, complaint: str) -> bytes:
    """Decode the tenant secret, or end the command with `complaint`."""
    if not re.fullmatch(r"[0-9a-fA-F]{64}", text):
        fail(complaint)
    return bytes.fromhex(text)


def fail(message: str) -> NoReturn:
    """Print `message` to standard error, and exit with code 1."""
    sys.stderr.write(f"segue: {message}\n")
    raise typer.Exit(1)


def _local_cluster(option: str) -> LocalCluster:
    """Find the running local cluster, or end the command with a message that suggests `option`."""
    try:
        return find_cluster(option)
    except DiscoveryError as error:
        fail(str(error))
