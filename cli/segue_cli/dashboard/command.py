"""The `segue dashboard` command."""

from __future__ import annotations

import asyncio
import signal
from typing import Annotated
from urllib.parse import urlsplit

import typer

from segue_cli.connection import (
    ApiKey,
    ApiUrl,
    CaFile,
    Catalog,
    CertFile,
    KeyFile,
    Router,
    Target,
    cluster_addresses,
    fail,
    run_async,
)
from segue_cli.embedded.ports import PortTakenError, port_is_free

Port = Annotated[
    int, typer.Option(min=0, max=65_535, metavar="N", help="Loopback port of the page.", show_default="a free one")
]


def dashboard(
    router: Router = None,
    catalog: Catalog = None,
    url: ApiUrl = None,
    api_key: ApiKey = "none",
    port: Port = 0,
    ca_file: CaFile = None,
    cert_file: CertFile = None,
    key_file: KeyFile = None,
) -> None:
    """Serve a web page with workers, cache hits, TTFT, routing decisions and a chat. Press Ctrl-C to exit."""
    # Importing the HTTP server would slow every other command down.
    from segue_cli.dashboard.server import serve_dashboard

    router, catalog, url = cluster_addresses(router, catalog, url)
    if url is not None and not _is_http_url(url):
        fail(f"--url {url!r} is not a URL: use the form http://HOST:PORT/v1")
    if port and not port_is_free(port):
        fail(str(PortTakenError(port)))

    async def serve() -> None:
        stop = asyncio.Event()
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, stop.set)
        target = Target(router, ca_file, cert_file, key_file)
        async with serve_dashboard(target, catalog, url, api_key=api_key, port=port) as link:
            print(f"The dashboard is at {link}\nCtrl-C stops it.", flush=True)
            await stop.wait()

    run_async(serve())


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
