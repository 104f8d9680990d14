"""A stand-in for `vllm serve` on a real socket, for the faults that a real server cannot be made to show."""

from __future__ import annotations

import asyncio
import json
import math
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from tokenizers import Tokenizer

from segue_cli.embedded.ports import free_ports
from tests.support.listeners import close_server


def first_tokens(body: dict[str, Any]) -> list[int]:
    """Return the tokens with which a request that is restricted to a mask may begin."""
    ranges = body["structured_outputs"]["grammar"].partition("<[")[2].partition("]>")[0]
    bounds = [part.split("-") for part in ranges.split(",")]
    return [token for first, last in bounds for token in range(int(first), int(last) + 1)]


@dataclass
class Call:
    """One completion request, which the test answers."""

    body: dict[str, Any]
    writer: asyncio.StreamWriter
    closed: asyncio.Event = field(default_factory=asyncio.Event)
    started: bool = False
    rank: int | None = None

    def accept(self) -> None:
        """Send status 200, as vLLM does before the prefill."""
        if not self.started:
            self.writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")
        self.started = True

    def event(self, event: object) -> None:
        self.accept()
        data = event if isinstance(event, str) else json.dumps(event, ensure_ascii=False)
        self.writer.write(f": keep-alive\n\ndata: {data}\n\n".encode())

    def tokens(self, *tokens: int, finish_reason: str | None = None, **fields: object) -> None:
        # U+2028 is a line break to `str.splitlines`, and vLLM does not escape it.
        self.event({"choices": [{"text": "\u2028", "token_ids": tokens, "finish_reason": finish_reason, **fields}]})

    def finish(self, *tokens: int, reason: str = "length", cached_tokens: int | None = 0, **fields: object) -> None:
        self.tokens(*tokens, finish_reason=reason, **fields)
        details = None if cached_tokens is None else {"cached_tokens": cached_tokens}
        self.event({"choices": [], "usage": {"prompt_tokens_details": details}})
        self.event("[DONE]")
        self.writer.close()

    def fail(self) -> None:
        """End the stream as vLLM does when its engine dies."""
        self.event({"error": {"code": 500, "message": "internal error"}})
        self.writer.close()

    def refuse_as_full(self) -> None:
        """Answer as vLLM does at its `--max-num-queued-reqs`."""
        message = "The engine is currently busy and cannot accept new requests. Please try again later."
        self.respond(503, {"error": {"code": 503, "message": message}})

    def respond(self, status: int, body: object) -> None:
        text = body if isinstance(body, str) else json.dumps(body)
        self.writer.write(f"HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{text}".encode())
        self.writer.close()


@dataclass
class ScriptedServer:
    """Answers completions by itself while `automatic` is set, as startup needs. Later ones arrive in `calls`."""

    tokenizer: Tokenizer
    root: str
    url: str = ""
    key: str = ""
    health: tuple[int, str] = (200, "")
    silent: bool = False  # New requests get no response.
    automatic: bool = True
    follows_grammars: bool = True
    draws_by_position: bool = True
    takes_logit_bias: bool = True
    adapters: dict[str, str] = field(default_factory=dict)  # Their paths by name.
    max_body_bytes: float = math.inf  # It resets the connection of a larger request.
    ranks: int = 1
    max_context: int = 200_000
    version: str = "0.36.0"
    calls: asyncio.Queue[Call] = field(default_factory=asyncio.Queue)
    _port: int = field(init=False, default_factory=lambda: free_ports(1)[0])
    _listener: socket.socket = field(init=False)
    _server: asyncio.Server | None = field(init=False, default=None)  # Set while it accepts connections.
    _is_killed: bool = field(init=False, default=False)
    _writers: set[asyncio.StreamWriter] = field(init=False, default_factory=set)

    async def listen(self, tls: ssl.SSLContext | None = None) -> None:
        """Accept connections, always on the same port."""
        self._is_killed = False
        self._listener = socket.create_server(("127.0.0.1", self._port))
        self._server = await asyncio.start_server(self.serve, sock=self._listener, ssl=tls, backlog=1_024)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._port}"

    def refuse_connections(self) -> None:
        # `asyncio.Server.close` would leave a connection that has just been accepted open, and never serve it.
        if self._server is not None:
            self._server = None
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()

    async def aclose(self) -> None:
        """Stop listening for good. Unlike `refuse_connections`, this also works on uvloop, which a benchmark uses."""
        if self._server is not None:
            await close_server(self._server)

    def kill(self) -> None:
        self._is_killed = True
        self.refuse_connections()
        for writer in self._writers:
            writer.transport.abort()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_killed:  # The connection was accepted just before the kill.
            writer.transport.abort()
            return
        self._writers.add(writer)
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
            body_bytes = int(headers.get("content-length", 0))
            if body_bytes > self.max_body_bytes:
                writer.transport.abort()
                raise ConnectionAbortedError
            call = Call(json.loads(await reader.readexactly(body_bytes) or "{}"), writer)
            if not self.silent:
                self._route(first.split()[1], headers, call)
            with suppress(ConnectionError):
                await reader.read()
            call.closed.set()
        writer.close()
        self._writers.remove(writer)

    def _route(self, path: str, headers: dict[str, str], call: Call) -> None:
        if "x-data-parallel-rank" in headers:
            call.rank = int(headers["x-data-parallel-rank"])
        adapters = [{"id": name, "root": root, "parent": "served"} for name, root in self.adapters.items()]
        pages = {
            "/v1/models": {"data": [{"id": "served", "root": self.root, "max_model_len": self.max_context}, *adapters]},
            "/version": {"version": self.version},
            "/metrics": self._metrics(),
        }
        if self.key and headers.get("authorization") != f"Bearer {self.key}":
            call.respond(401, "")
        elif path == "/health":
            call.respond(*self.health)
        elif path in pages:
            call.respond(200, pages[path])
        elif path != "/v1/completions":
            call.respond(404, "")
        elif call.rank is not None and call.rank >= self.ranks:
            self.refuse_rank(call)
        elif "logit_bias" in call.body and not self.takes_logit_bias:
            call.respond(400, {"error": {"message": "logit_bias is not supported with speculative decoding"}})
        elif self.automatic:
            prompt = call.body["prompt"]
            ids = self.tokenizer.encode(prompt).ids if isinstance(prompt, str) else prompt
            call.finish(
                *self._answer(call.body, len(ids)), cached_tokens=self._cached_tokens(call), prompt_token_ids=ids
            )
        else:
            self.calls.put_nowait(call)

    def refuse_rank(self, call: Call) -> None:
        message = f"data_parallel_rank {call.rank} is out of range [0, {self.ranks})."
        error = {"error": {"message": message, "code": 400}}
        if call.body.get("stream"):
            call.event(error)
        else:
            call.respond(400, error)

    def _metrics(self) -> str:
        return 'vllm:cache_config_info{enable_prefix_caching="True",kv_cache_size_tokens="1024"} 1.0'

    def _cached_tokens(self, call: Call) -> int | None:
        return 0

    def _answer(self, body: dict[str, Any], position: int) -> Sequence[int]:
        if "structured_outputs" in body and self.follows_grammars:
            return [int(part.partition("]")[0]) for part in body["structured_outputs"]["grammar"].split("<[")[2:]]
        start = position % 100 if self.draws_by_position else 0
        return range(start, start + body["max_tokens"])


@asynccontextmanager
async def listening(server: ScriptedServer, tls: ssl.SSLContext | None = None) -> AsyncIterator[ScriptedServer]:
    await server.listen(tls)
    try:
        yield server
    finally:
        await server.aclose()
