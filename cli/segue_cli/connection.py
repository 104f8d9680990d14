"""Connect a command to a gRPC service: the shared address and TLS options, and one-line error messages."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, NoReturn, TypeVar

import grpc
import typer
from rich.console import Console

from segue.contracts.v1 import catalog_pb2_grpc
from segue.service.access import Role
from segue.service.channel import open_catalog_channel, open_channel
from segue.service.errors import StartError, read_error
from segue.service.failover import FailoverChannel
from segue.service.transport import Transport
from segue_cli.discovery import DiscoveryError, LocalCluster, find_cluster
from segue_cli.embedded.state import load_tenant_secret

T = TypeVar("T")

# Messages and progress go to standard error, so that the result on standard output can be piped.
console = Console(stderr=True)

LOCAL_DEFAULT = "the running local cluster"

_COMMAND_NAME = ContextVar("command_name", default="segue")


@dataclass(frozen=True)
class Target:
    """A service's HOST:PORT and the TLS files to reach it. No address stands for the local cluster's catalog."""

    address: str | None
    ca_file: Path | None = None
    cert_file: Path | None = None
    key_file: Path | None = None

    def open_channel(self, server: Role) -> grpc.aio.Channel:
        """Open a channel to a service that must prove the role `server`. The caller must close it."""
        assert self.address is not None
        transport = Transport(ca_file=self.ca_file, cert_file=self.cert_file, key_file=self.key_file)
        if server is Role.CATALOG:
            return open_catalog_channel(self.address, transport)
        return open_channel(self.address, transport, server)


def _check_address(address: str | None) -> str | None:
    if address and ("@" in address or "?" in address):  # Errors quote addresses.
        raise typer.BadParameter("give it without a user, password or query")
    return address


def _check_api_key(key: str) -> str:
    key = key.strip()
    if not (key.isascii() and key.isprintable()):  # The HTTP client would quote the invalid header.
        raise typer.BadParameter("give it in ASCII, without line breaks or control characters")
    return key


Router = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        envvar="SEGUE_ROUTER",
        callback=_check_address,
        help="Address of the router.",
        show_default=LOCAL_DEFAULT,
    ),
]
Catalog = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        envvar="SEGUE_CATALOG",
        callback=_check_address,
        help="Address of the catalog, or several with commas.",
        show_default=LOCAL_DEFAULT,
    ),
]
CaFile = Annotated[
    Path | None,
    typer.Option(metavar="FILE", envvar="SEGUE_TLS_CA_FILE", help="CA certificate that verifies the service."),
]
CertFile = Annotated[
    Path | None, typer.Option(metavar="FILE", envvar="SEGUE_TLS_CERT_FILE", help="Client certificate for mutual TLS.")
]
KeyFile = Annotated[
    Path | None,
    typer.Option(metavar="FILE", envvar="SEGUE_TLS_KEY_FILE", help="Private key of the client certificate."),
]
ApiUrl = Annotated[
    str | None,
    typer.Option(
        "--url",
        metavar="URL",
        callback=_check_address,
        help="Base URL of the API, ending in /v1.",
        show_default=LOCAL_DEFAULT,
    ),
]
ApiKey = Annotated[
    str,
    typer.Option(
        metavar="KEY", envvar="SEGUE_API_KEY", callback=_check_api_key, help="The API key, if the ingress requires one."
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON document instead of tables.")]


def connect(
    context: typer.Context,
    catalog: Catalog = None,
    ca_file: CaFile = None,
    cert_file: CertFile = None,
    key_file: KeyFile = None,
) -> None:
    """Store the connection options in `context.obj`. Command groups that call the catalog use this as callback."""
    _COMMAND_NAME.set(f"segue {context.info_name}")
    context.obj = Target(catalog, ca_file, cert_file, key_file)


def run(
    target: Target,
    command: Callable[[Any], Awaitable[T]],
    *,
    stub: Callable[[grpc.aio.Channel], Any] = catalog_pb2_grpc.CatalogStub,
    service: str = "catalog",
) -> T:
    """Open a channel, run `command` with a client on it, and return its result.

    Args:
        target: The service to connect to.
        command: Receives the client.
        stub: The generated client class.
        service: The service's role, which its certificate must prove.

    Raises:
        typer.Exit: If a call fails, after printing one line to standard error.
    """
    # The address is resolved here and not in `connect`, so that a subcommand's --help works without a cluster.
    target = replace(target, address=target.address or local_cluster("--catalog HOST:PORT").catalog)

    async def run_on_channel() -> T:
        channel = target.open_channel(Role(service))
        try:
            if isinstance(channel, FailoverChannel):
                await channel.choose_server()
            return await command(stub(channel))
        finally:
            await channel.close(None)

    try:
        return run_async(run_on_channel())
    except grpc.aio.AioRpcError as error:
        fail(describe_error(error, Role(service), target))


def run_async(command: Coroutine[Any, Any, T]) -> T:
    """Run a command's coroutine. Unusable TLS files and Ctrl-C end the command without a traceback."""
    try:
        return asyncio.run(command)
    except StartError as error:
        fail(str(error))
    except KeyboardInterrupt:
        raise typer.Exit(130) from None


def describe_error(error: grpc.aio.AioRpcError, service: Role, target: Target) -> str:
    """Describe a failed call in one line, with the service's address and a remedy if one is known."""
    details = read_error(error)
    remedy = f": {details.remedy}" if details.remedy and details.remedy not in details.message else ""
    if details.code is grpc.StatusCode.UNAVAILABLE and not (details.reason or target.cert_file):
        remedy = "; if it uses TLS, pass --ca-file, --cert-file and --key-file"
    elif details.code is grpc.StatusCode.DEADLINE_EXCEEDED and not details.reason:
        return f"{service} at {target.address}: no answer in time; check that it is running and not overloaded"
    return f"{service} at {target.address}: {details.message}{remedy}"


def local_cluster(option: str) -> LocalCluster:
    """Find the running local cluster, or end the command with a message that suggests `option`."""
    try:
        return find_cluster(option)
    except DiscoveryError as error:
        fail(str(error))


def tenant_secret(*, may_be_local: bool = True) -> bytes:
    """Return the secret from which owner ids are derived: that of the environment, or else the local cluster's."""
    secret = os.environ.get("SEGUE_TENANT_SECRET", "").strip()
    if not secret and may_be_local:
        secret = load_tenant_secret(local_cluster("the variable SEGUE_TENANT_SECRET").state)
    if not re.fullmatch(r"[0-9a-fA-F]{64}", secret):
        fail("set SEGUE_TENANT_SECRET to the 64 hex digits that the ingress uses")
    return bytes.fromhex(secret)


def cluster_addresses(
    router: str | None, catalog: str | None, api_url: str | None = None
) -> tuple[str, str | None, str | None]:
    """Return the addresses that a command was given. Without a router, the local cluster supplies the missing ones."""
    if router is not None:
        return router, catalog, api_url
    local = local_cluster("--router HOST:PORT")
    return local.router, catalog or local.catalog, api_url or local.api_url


def fail(message: str) -> NoReturn:
    """Print `message` to standard error, prefixed with the command's name, and exit with code 1."""
    sys.stderr.write(f"{_COMMAND_NAME.get()}: {message}\n")
    raise typer.Exit(1)
