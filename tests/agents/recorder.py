"""A TCP relay that records HTTP exchanges. It forwards every byte unchanged and at once, so it hides no silence."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import h11

from tests.support.listeners import close_server


@dataclass
class Exchange:
    """A request, and as much of its response as the client has been sent.

    Attributes:
        status: 0 until the response begins.
        headers: Those of the response.
        complete: Whether the response has ended.
        closed: Whether the connection has ended.
    """

    path: str
    request: bytearray = field(default_factory=bytearray, repr=False)
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict, repr=False)
    response: bytearray = field(default_factory=bytearray, repr=False)
    complete: bool = False
    closed: bool = False

    @property
    def body(self) -> dict[str, Any]:
        return json.loads(self.request)

    @property
    def served(self) -> dict[str, Any]:
        """The `segue` object at the end of a finished response."""
        _, found, rest = self.response.decode().rpartition('"segue":')
        assert found, f"the response did not finish: {self.response[-500:]!r}"
        return json.JSONDecoder().raw_decode(rest.lstrip())[0]

    @property
    def streamed_arguments(self) -> str:
        """The arguments of tool calls that have arrived as deltas, in any of the three APIs."""
        lines = bytes(self.response).split(b"\n")[:-1]
        return "".join(_arguments_delta(json.loads(line[5:])) for line in lines if line.startswith(b"data: {"))


def _arguments_delta(event: dict[str, Any]) -> str:
    match event:
        case {"type": "response.function_call_arguments.delta", "delta": text} | {"delta": {"partial_json": text}}:
            return text
        case {"choices": [{"delta": {"tool_calls": [{"function": {"arguments": text}}]}}]}:
            return text
    return ""


class _Connection:
    """Parses both directions of one connection. Each parser must also be told what the other one has read."""

    def __init__(self, exchanges: list[Exchange]) -> None:
        self.current = Exchange("")
        self._exchanges = exchanges
        self._requests = h11.Connection(h11.SERVER)
        self._responses = h11.Connection(h11.CLIENT)

    def on_request_bytes(self, data: bytes) -> None:
        if self._requests.their_state is h11.DONE:
            self._requests = h11.Connection(h11.SERVER)
            self._responses = h11.Connection(h11.CLIENT)
        self._requests.receive_data(data)
        while isinstance(event := self._requests.next_event(), h11.Event):
            self._responses.send(event)
            if isinstance(event, h11.Request):
                self.current = Exchange(event.target.decode().partition("?")[0])
                self._exchanges.append(self.current)
            elif isinstance(event, h11.Data):
                self.current.request += event.data

    def on_response_bytes(self, data: bytes) -> None:
        self._responses.receive_data(data)
        while isinstance(event := self._responses.next_event(), h11.Event):
            if isinstance(event, h11.Response):
                self.current.status = event.status_code
                self.current.headers = {name.decode(): value.decode() for name, value in event.headers}
            elif isinstance(event, h11.Data):
                self.current.response += event.data
            elif isinstance(event, h11.EndOfMessage):
                self.current.complete = True


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tap: Callable[[bytes], None]) -> None:
    with suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            tap(data)
            await writer.drain()
    writer.close()


@asynccontextmanager
async def record(target: str) -> AsyncIterator[tuple[str, list[Exchange]]]:
    """Relay to HOST:PORT. Yield the relay's URL and the growing list of its exchanges."""
    exchanges: list[Exchange] = []
    relays: list[asyncio.Task[None]] = []

    async def relay(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        connection = _Connection(exchanges)
        server_reader, server_writer = await asyncio.open_connection(*target.split(":"))
        try:
            await asyncio.gather(
                _forward(client_reader, server_writer, connection.on_request_bytes),
                _forward(server_reader, client_writer, connection.on_response_bytes),
            )
        finally:
            connection.current.closed = True
            client_writer.close()
            server_writer.close()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relays.append(asyncio.create_task(relay(reader, writer)))

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", exchanges
        finally:
            await close_server(server)
            server.abort_clients()
            for task in relays:
                task.cancel()
            for task in relays:
                with suppress(asyncio.CancelledError):
                    await task
