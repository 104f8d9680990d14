"""The `segue dashboard` command, which checks its options and runs the web server in `server` until Ctrl-C.

The page needs the router, and shows less without the HTTP API or the catalog.
"""

from __future__ import annotations

import asyncio
import signal
from typing import Annotated
from urllib.parse import urlsplit

import typer

from segue_cli.connection import Connection, fail, run_async
from segue_cli.embedded.ports import PortTakenError, port_is_free
from segue_cli.options import API, CATALOG, connected

Port = Annotated[
    int, typer.Option(min=0, max=65_535, metavar="N", help="Loopback port of the page.", show_default="a free one")
]


@connected("router", *API, *CATALOG)
def dashboard(cluster: Connection, port: Port = 0) -> None:
    """Serve a web page with workers, cache hits, TTFT, routing decisions and a chat. Press Ctrl-C to exit."""
    # Importing the HTTP server would slow every other command down.
    from segue_cli.dashboard.server import serve_dashboard

    router = cluster.router()
    catalog = cluster.optional_catalog()
    url = cluster.optional_api_url()
    api_key = cluster.api_key()
    if url is not None and not _is_http_url(url):
        fail(f"--url {url!r} is not a URL: use the form http://HOST:PORT/v1")
    if port and not port_is_free(port):  # With port 0, the server chooses a free one.
        fail(str(PortTakenError(port)))

    async def serve() -> None:
        stop = asyncio.Event()
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, stop.set)
        async with serve_dashboard(router, catalog, url, api_key=api_key, port=port) as link:
            print(f"The dashboard is at {link}\nCtrl-C stops it.", flush=True)
            await stop.wait()

    run_async(serve())


def _is_http_url(url: str) -> bool:
    """Return whether a client can connect to the URL. It may leave out the port, but cannot dial port 0."""
    try:
        parts = urlsplit(url)
        port = parts.port  # Reading the property validates the port.
    except ValueError:
        return False
    return parts.scheme in ("http", "https") and bool(parts.hostname) and port != 0
