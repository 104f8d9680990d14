"""Count the requests and bytes between a remote engine and its server."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from urllib.parse import urlsplit

_COMPLETION = b"POST /v1/completions "
_READ_BYTES = 1 << 20


@asynccontextmanager
async def counting_proxy(server_url: str) -> AsyncIterator[tuple[str, Counter[str]]]:
    """Yield a TCP proxy's URL, and its running totals of `requests`, `sent_bytes` and `received_bytes`.

    Only completions count. The engine opens a connection for each request, so the first line identifies them.
    """
    server = urlsplit(server_url)
    totals: Counter[str] = Counter()

    async def forward(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        first_line = await client_reader.readline()
        counts = totals if first_line.startswith(_COMPLETION) else Counter()
        counts.update(requests=1, sent_bytes=len(first_line))
        server_reader, server_writer = await asyncio.open_connection(server.hostname, server.port)
        server_writer.write(first_line)
        await asyncio.gather(
            _copy(client_reader, server_writer, counts, "sent_bytes"),
            _copy(server_reader, client_writer, counts, "received_bytes"),
        )

    listener = await asyncio.start_server(forward, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}", totals
    finally:
        listener.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, counts: Counter[str], name: str) -> None:
    """Forward one direction, and then close the other side, which is how the server learns of an aborted request."""
    with suppress(ConnectionError):
        while data := await reader.read(_READ_BYTES):
            if writer.is_closing():
                break
            counts[name] += len(data)
            writer.write(data)
            await writer.drain()
    writer.close()
