"""The `segue dashboard` command, which checks its options and runs the web server in `server` until Ctrl-C.

The page needs the router, and shows less without the HTTP API or the catalog. It follows a local cluster through
the restarts of its `segue up`.
"""

from __future__ import annotations

import asyncio
import signal
from typing import Annotated
from urllib.parse import urlsplit

import typer

from segue.supervision import wait_until_set
from segue_cli.connection import NO_API_KEY, Connection, Target, fail, run_async
from segue_cli.discovery import LocalCluster, running_clusters
from segue_cli.embedded.ports import PortTakenError, port_is_free
from segue_cli.embedded.tls import operator_transport
from segue_cli.options import API, CATALOG, connected

_RESTART_POLL_S = 1.0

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

    local = cluster.local_cluster_at(url or "")
    if local is not None and not local.has_service_at(router.address):
        local = None
    given_key = None if local is not None and api_key == (local.api_key or NO_API_KEY) else api_key

    async def serve() -> None:
        stop = asyncio.Event()
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, stop.set)

        async with serve_dashboard(router, catalog, url, api_key=api_key, port=port) as served:
            print(f"The dashboard is at {served.link}\nCtrl-C stops it.", flush=True)
            restarted = await _wait_for_restart(local, stop)

            # A restarted `segue up` has new ports and certificates. The page keeps its link.
            while restarted is not None:
                transport = operator_transport(restarted.tls_dir)
                targets = Target(restarted.router, transport), Target(restarted.catalog, transport)
                await served.connect(*targets, restarted.api_url, given_key or restarted.api_key or NO_API_KEY)
                restarted = await _wait_for_restart(restarted, stop)

    run_async(serve())


async def _wait_for_restart(local: LocalCluster | None, stop: asyncio.Event) -> LocalCluster | None:
    """Return the next cluster in the state folder of `local`, or None once `stop` is set."""
    while not stop.is_set():
        for other in running_clusters():
            if local is not None and other.state == local.state and other != local:
                return other
        await wait_until_set(stop, _RESTART_POLL_S)
    return None


def _is_http_url(url: str) -> bool:
    """Return whether a client can connect to the URL. It may leave out the port, but cannot dial port 0."""
    try:
        parts = urlsplit(url)
        port = parts.port  # Reading the property validates the port.
    except ValueError:
        return False
    return parts.scheme in ("http", "https") and bool(parts.hostname) and port != 0
