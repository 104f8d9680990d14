"""Connect a command to a cluster, and report a failed call in one line.

A command asks its `Connection` for addresses and credentials, and need not know how the user chose the cluster. The
class in this module uses the addresses in the options, or else the cluster that `segue up` runs on this machine. For
`--namespace`, its subclass in `segue_cli.kubernetes.connection` is used instead. A typical call is:

    listing = run(cluster.catalog(), lambda stub: stub.ListModels(request))
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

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
from segue_cli.embedded.tls import operator_transport
from segue_cli.keys.editor import KeysInFile, KeyStore

# Messages and progress go to standard error, so that the result on standard output can be piped.
console = Console(stderr=True)

EXIT_INTERRUPTED = 130
"""The exit code after Ctrl-C. By the shells' convention, it is 128 plus the number of SIGINT."""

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
        address: The HOST:PORT to dial.
        transport: The TLS files, if the service requires mutual TLS.
        label: A name to show in place of the address, which means nothing to the user if it is a forwarded port.
        problem: Returns why the port forward behind the address is broken now, or "" if no reason is known.
    """

    address: str
    transport: Transport = field(default_factory=Transport)
    label: str = ""
    problem: Callable[[], str] = lambda: ""

    @property
    def display_name(self) -> str:
        """The label, or else the address."""
        return self.label or self.address

    def open_channel(self, service: Role) -> grpc.aio.Channel:
        """Open a channel, which the caller must close. With TLS, the service's certificate must name that role."""
        if service is Role.CATALOG:
            return open_catalog_channel(self.address, self.transport)
        return open_channel(self.address, self.transport, service)


@dataclass(frozen=True)
class ConnectionOptions:
    """The values of the options that choose a cluster. `segue_cli.options` declares an option for each field.

    Attributes:
        router, catalog: The gRPC addresses, as HOST:PORT.
        url: The base URL of the HTTP API.
        api_key: The key to send to the HTTP API.
        keys_file: The ingress's list of API keys, which `segue keys` edits. Its option is `--file`.
        ca_file, cert_file, key_file: The CA, the client certificate and its private key, for mutual TLS over gRPC.
    """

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

    A value is looked up only when a command asks for it. The methods block. If a value cannot be found, they print an
    error and raise `typer.Exit`.
    """

    def __init__(self, options: ConnectionOptions) -> None:
        self._options = options

    def router(self) -> Target:
        """Return how to reach a router's gRPC API."""
        address = self._options.router or _local_cluster(or_suggest="--router HOST:PORT").router
        return self._target_at(address)

    def catalog(self) -> Target:
        """Return how to reach the catalog's gRPC API."""
        address = self._options.catalog or _local_cluster(or_suggest="--catalog HOST:PORT").catalog
        return self._target_at(address)

    def api_url(self) -> str:
        """Return the base URL of the HTTP API, ending in `/v1`."""
        return self._options.url or _local_cluster(or_suggest="--url URL").api_url

    def optional_catalog(self) -> Target | None:
        """Like `catalog`, for a command that is still useful while the catalog is down or its address is unknown.

        It is unknown if `--router` is given without `--catalog`, since that router may belong to any cluster.
        """
        if self._options.router and not self._options.catalog:
            return None
        return self.catalog()

    def optional_api_url(self) -> str | None:
        """Like `optional_catalog`, for the HTTP API."""
        if self._options.router and not self._options.url:
            return None
        return self.api_url()

    def api_key(self) -> str:
        """Return the given key, or else the one that `segue up` created for the API at `api_url`, or `NO_API_KEY`."""
        if self._options.api_key:
            return self._options.api_key
        if not self._options.url and not self._options.router:
            return _local_cluster(or_suggest="--url URL").api_key or NO_API_KEY

        # The user has named an address. A local cluster's key is used only if `--url` is that cluster's own API.
        local = self.local_cluster_at(self._options.url or "")
        return local.api_key if local and local.api_key else NO_API_KEY

    def local_cluster_at(self, url: str) -> LocalCluster | None:
        """Return the running local cluster whose API has exactly this base URL, if there is one."""
        return next((cluster for cluster in running_clusters() if cluster.api_url == url), None)

    def keys(self) -> KeyStore:
        """Return the keys file that `segue keys` edits.

        It is `--file` if that was given. Otherwise it is the first that exists of `./keys.toml` and the file in the
        default state folder of `segue up`. If neither exists, it is `./keys.toml`.
        """
        if self._options.keys_file:
            return KeysInFile(self._options.keys_file)
        in_current_folder = Path(KEYS_FILE)
        in_state_folder = DEFAULT_STATE / KEYS_FILE
        if in_state_folder.exists() and not in_current_folder.exists():
            return KeysInFile(in_state_folder)
        return KeysInFile(in_current_folder)

    def tenant_secret(self) -> bytes:
        """Return the secret from which owner ids are derived."""
        secret = os.environ.get("SEGUE_TENANT_SECRET", "").strip()
        if not secret and not self._options.catalog:
            secret = load_tenant_secret(_local_cluster(or_suggest="the variable SEGUE_TENANT_SECRET").state)
        return parse_tenant_secret(secret, "set SEGUE_TENANT_SECRET to the 64 hex digits that the ingress uses")

    def s3_settings(self) -> dict[str, str]:
        """Return the catalog's `s3_*` settings for use on this machine. With `--catalog`, none are known."""
        return {} if self._options.catalog else _local_cluster(or_suggest="--catalog HOST:PORT").s3_settings

    def close(self) -> None:
        """Stop any port forwards. This base class starts none."""

    def _target_at(self, address: str) -> Target:
        """Use the given TLS files. Without any, a local cluster at this address provides its own."""
        options = self._options
        if options.ca_file or options.cert_file or options.key_file:
            return Target(address, self._transport())
        local = next((cluster for cluster in running_clusters() if cluster.has_service_at(address)), None)
        return Target(address, operator_transport(local.tls_dir if local else None))

    def _transport(self) -> Transport:
        options = self._options
        return Transport(ca_file=options.ca_file, cert_file=options.cert_file, key_file=options.key_file)


def run[T](target: Target, command: Callable[[Any], Awaitable[T]], service: Role = Role.CATALOG) -> T:
    """Open a channel, run `command` with a client on it, and return its result.

    Args:
        target: The service to connect to.
        command: Receives the generated client. Its type is `Any`, because the generated types describe a blocking one.
        service: The service's role, which its certificate must prove.

    Raises:
        typer.Exit: If a call fails, after printing one line to standard error.
    """

    async def run_on_channel() -> T:
        channel = target.open_channel(service)
        try:
            # The address may list several catalogs. One that has lost etcd answers with errors, so find a working one.
            if isinstance(channel, FailoverChannel):
                await channel.choose_server()
            return await command(_STUBS[service](channel))
        finally:
            await channel.close(None)

    try:
        return run_async(run_on_channel())
    except grpc.aio.AioRpcError as error:
        fail(describe_error(error, service, target))


def run_async[T](command: Coroutine[Any, Any, T]) -> T:
    """Run a command's coroutine. Unusable TLS files and Ctrl-C end the command without a traceback."""
    try:
        return asyncio.run(command)
    except StartError as error:
        fail(str(error))
    except KeyboardInterrupt:
        raise typer.Exit(EXIT_INTERRUPTED) from None


def describe_error(error: grpc.aio.AioRpcError, service: Role, target: Target) -> str:
    """Describe a failed call in one line, with the service's address and a remedy if one is known."""
    details = read_error(error)
    subject = f"{service} at {target.display_name}"

    # A service attaches a `reason` to its own errors. Without one, the error comes from gRPC.
    unreachable = details.code is grpc.StatusCode.UNAVAILABLE and not details.reason
    timed_out = details.code is grpc.StatusCode.DEADLINE_EXCEEDED and not details.reason
    if (unreachable or timed_out) and target.problem():
        return f"{subject}: {target.problem()}"
    if timed_out:
        return f"{subject}: no answer in time; check that it is running and not overloaded"
    if unreachable and not target.transport.cert_file:
        return f"{subject}: {details.message}; if it uses TLS, pass --ca-file, --cert-file and --key-file"
    if unreachable and "WRONG_VERSION_NUMBER" in details.message:
        return f"{subject}: it does not use TLS; leave out the TLS options, and unset SEGUE_TLS_*"
    if details.remedy and details.remedy not in details.message:
        return f"{subject}: {details.message}: {details.remedy}"
    return f"{subject}: {details.message}"


def parse_tenant_secret(text: str, error_message: str) -> bytes:
    """Decode the tenant secret from 64 hex digits, or end the command with `error_message`."""
    if not re.fullmatch(r"[0-9a-fA-F]{64}", text):
        fail(error_message)
    return bytes.fromhex(text)


def fail(message: str) -> NoReturn:
    """Print `message` to standard error, and exit with code 1."""
    sys.stderr.write(f"segue: {message}\n")
    raise typer.Exit(1)


def _local_cluster(*, or_suggest: str) -> LocalCluster:
    """Find the running local cluster, or end the command with a message that suggests passing `or_suggest`."""
    try:
        return find_cluster(or_suggest)
    except DiscoveryError as error:
        fail(str(error))
