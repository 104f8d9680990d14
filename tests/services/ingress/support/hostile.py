"""Worst-case request bodies, and a real ingress process to send them to."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from segue_ingress.http.json_limits import MAX_NODES, MAX_VALUES
from tests.services.ingress.support.fakes import Script, fake_catalog, fake_router
from tests.services.ingress.support.process import start_ingress

TEXT = "/v1/completions"
CHAT = "/v1/chat/completions"
TOKENIZE = "/tokenize"
TOO_LARGE = "body_too_large"
TOO_LONG = "context_length_exceeded"
USER = '"messages":[{"role":"user","content":'
MESSAGE = '{"role":"user","content":"a"}'
ENCODERS: dict[str, Callable[[object], bytes]] = {
    "python": lambda value: json.dumps(value).encode(),
    "javascript": lambda value: json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(),
    "php": lambda value: json.dumps(value).encode().replace(b"/", rb"\/"),
    "dotnet": lambda value: json.dumps(value).encode().replace(b"+", rb"\u002B"),
}
"""The ways in which common libraries write JSON. Two of them escape a character of base64."""


@dataclass(frozen=True)
class Attack:
    """A body in which `unit` is repeated in place of the `@` in `fields`, and the error code it must get.

    The body is padded to 8 MiB. Without `repeats`, the units fill it.
    """

    path: str
    fields: str
    unit: str
    code: str
    repeats: int | None = None

    def body(self) -> bytes:
        size = 8 << 20
        unit = self.unit.encode()
        frame = ('{"model":"m",' + self.fields + "}").encode()
        return frame.replace(b"@", unit * (self.repeats or (size - len(frame)) // len(unit))).ljust(size)


ATTACKS = {
    "too many ids": Attack(TEXT, '"prompt":[@1]', "-1,", TOO_LARGE),
    "invalid ids": Attack(TEXT, '"prompt":[@1]', "-999,", "invalid_value", MAX_VALUES - 9),
    "valid ids": Attack(TEXT, '"prompt":[[@1]]', "500,", TOO_LONG, MAX_VALUES - 9),
    "invalid stops": Attack(TEXT, '"prompt":"a","stop":[@1]', "1.5,", "invalid_value", MAX_VALUES - 9),
    "invalid messages": Attack(TOKENIZE, '"messages":[@1]', "1,", "invalid_value", MAX_VALUES - 9),
    "invalid parts": Attack(CHAT, USER + "[@{}]}]", "{},", "missing_required_parameter", MAX_NODES - 20),
    "objects": Attack(CHAT, '"messages":[@{}]', "{},", TOO_LARGE),
    "keys": Attack(CHAT, '@"a":1', '"a":1,', TOO_LARGE),
    "messages": Attack(CHAT, f'"messages":[@{MESSAGE}]', MESSAGE + ",", TOO_LARGE),
    "nesting": Attack(TEXT, '"prompt":@', "[", "invalid_json", MAX_NODES - 9),
    "huge number": Attack(TEXT, '"prompt":"a","max_tokens":@', "9", "invalid_json", repeats=4_300),
    "huge key": Attack(TEXT, '"prompt":[999],"😀@":1', "k", "invalid_value"),
    "invalid stop ids": Attack(TEXT, '"prompt":"a","stop_token_ids":[@1]', "-1,", "invalid_value", MAX_VALUES - 9),
    "schema in a string": Attack(TEXT, '"prompt":"a","guided_json":"[@1]"', "{},", "invalid_value"),
    "huge model": Attack(TOKENIZE, '"prompt":"a","model":"😀@"', "m", "model_not_found"),
    "words": Attack(TEXT, '"prompt":"@"', "a 1 ", TOO_LONG),
    "wide words": Attack(CHAT, USER + '"😀@"}]', "a 1 ", TOO_LONG),
    "spaces": Attack(TOKENIZE, '"prompt":"@"', " ", TOO_LONG),
    "escapes": Attack(TEXT, '"prompt":"@"', '\\"', TOO_LONG),
    "emoji": Attack(TOKENIZE, USER + '"@"}]', "😀", TOO_LONG),
    "longest words": Attack(TEXT, '"prompt":"@"', "1" * 262_000 + " ", TOO_LONG),
}


@dataclass(frozen=True)
class Target:
    """A running ingress process."""

    pid: int
    port: int

    def peak_rss_mib(self) -> int:
        return int(Path(f"/proc/{self.pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10


@asynccontextmanager
async def ingress_process(folder: Path, max_context: int, script: Script) -> AsyncIterator[Target]:
    async with (
        fake_catalog(folder, max_context) as catalog,
        fake_router(script) as router,
        start_ingress("--routers", router.address, "--catalog", catalog.address) as ingress,
    ):
        yield Target(ingress.process.pid, int((await ingress.wait_for_log(r"listening.* listen=\S+:(\d+)"))[1]))


async def post(port: int, path: str, body: bytes) -> tuple[int, Any]:
    """Send the whole body before reading, as simple clients do; return the status and the parsed response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(
            f"POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {len(body)}\r\n\r\n".encode()
        )
        for start in range(0, len(body), 1 << 18):
            writer.write(body[start : start + (1 << 18)])
            await writer.drain()
        head, _, response = (await reader.read()).partition(b"\r\n\r\n")
        return int(head.split()[1]), json.loads(response)
    finally:
        writer.close()
