"""The `segue top` command, which polls a router's GetPool RPC and redraws the terminal."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Any

import grpc
import typer
from google.protobuf.json_format import MessageToDict
from rich.console import Console
from rich.live import Live
from rich.text import Text

from cli.connection import LOCAL_DEFAULT, CaFile, CertFile, Json, KeyFile, Target, local_cluster, run
from cli.output import print_json
from cli.top.view import Sample, render
from libs.contracts.segue.v1 import router_pb2, router_pb2_grpc

_RPC_TIMEOUT_S = 5.0

Router = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", envvar="SEGUE_ROUTER", help="Address of the router.", show_default=LOCAL_DEFAULT),
]
Once = Annotated[bool, typer.Option("--once", help="Print the view once and exit.")]
Every = Annotated[float, typer.Option(min=0.1, max=3_600, metavar="SECONDS", help="Refresh interval.")]


def top(
    router: Router = None,
    once: Once = False,
    as_json: Json = False,
    every: Every = 1.0,
    ca_file: CaFile = None,
    cert_file: CertFile = None,
    key_file: KeyFile = None,
) -> None:
    """Show a live view of a router's tunnels to its workers. Press Ctrl-C to exit."""
    address = router or local_cluster("--router HOST:PORT").router
    target = Target(address, ca_file, cert_file, key_file)

    async def show(stub: Any) -> None:
        if as_json:
            print_json(MessageToDict((await _fetch(stub)).pool, preserving_proto_field_name=True))
        elif once:
            Console().print(render(await _fetch(stub), None, address))
        else:
            await _watch(stub, address, every)

    run(target, show, stub=router_pb2_grpc.RouterStub, service="router")


async def _fetch(stub: Any) -> Sample:
    response = await stub.GetPool(router_pb2.GetPoolRequest(), timeout=_RPC_TIMEOUT_S)
    return Sample(response.pool, time.monotonic())


async def _watch(stub: Any, router: str, every_s: float) -> None:
    """Refresh the view until interrupted. While the router is unreachable, show the error and keep polling."""
    current: Sample | None = None
    with Live(console=Console(), screen=True, auto_refresh=False) as live:
        while True:
            previous = current
            try:
                current = await _fetch(stub)
                live.update(render(current, previous, router), refresh=True)
            except grpc.aio.AioRpcError as error:
                current = None
                live.update(Text(f"router unavailable at {router}: {error.details()}", style="bold red"), refresh=True)
            await asyncio.sleep(every_s)
