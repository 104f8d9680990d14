"""Close an asyncio server while clients may still be connecting."""

from __future__ import annotations

import asyncio


async def close_server(server: asyncio.Server) -> None:
    """Stop listening. Each connection that was already accepted still reaches the server's handler.

    asyncio creates a connection's transport one loop iteration after it has accepted the socket. If `Server.close` runs
    in between, the socket stays open and the half-built transport's finalizer raises `TypeError`. pytest reports that
    as an error of whichever test is running at the next garbage collection.
    """
    loop = asyncio.get_running_loop()
    for listener in server.sockets:
        loop.remove_reader(listener.fileno())
    try:
        await asyncio.sleep(0)
    finally:
        server.close()
