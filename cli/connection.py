"""Connect a command to a gRPC service: the shared address and TLS options, and one-line error messages."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, NoReturn, TypeVar

import grpc
import typer
from rich.console import Console

from cli.discovery import DiscoveryError, LocalCluster, find_cluster
from libs.contracts.segue.v1 import catalog_pb2_grpc
from libs.service.access import Role
from libs.service.channel import open_channel
from libs.service.errors import StartError, read_error
from libs.service.transport import Transport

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


Catalog = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT", envvar="SEGUE_CATALOG", help="Address of the catalog.", show_default=LOCAL_DEFAULT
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
    address = target.address or local_cluster("--catalog HOST:PORT").catalog

    async def run_on_channel() -> T:
        transport = Transport(ca_file=target.ca_file, cert_file=target.cert_file, key_file=target.key_file)
        channel = open_channel(address, transport, Role(service))
        try:
            return await command(stub(channel))
        finally:
            await channel.close(None)

    try:
        return asyncio.run(run_on_channel())
    except grpc.aio.AioRpcError as error:
        details = read_error(error)
        remedy = f": {details.remedy}" if details.remedy and details.remedy not in details.message else ""
        if details.code is grpc.StatusCode.UNAVAILABLE and not (details.reason or target.cert_file):
            remedy = "; if it uses TLS, pass --ca-file, --cert-file and --key-file"
        fail(f"{service} at {address}: {details.message}{remedy}")
    except StartError as error:
        fail(str(error))
    except KeyboardInterrupt:
        raise typer.Exit(130) from None


def local_cluster(option: str) -> LocalCluster:
    """Find the running local cluster, or end the command with a message that suggests `option`."""
    try:
        return find_cluster(option)
    except DiscoveryError as error:
        fail(str(error))


def fail(message: str) -> NoReturn:
    """Print `message` to standard error, prefixed with the command's name, and exit with code 1."""
    sys.stderr.write(f"{_COMMAND_NAME.get()}: {message}\n")
    raise typer.Exit(1)
