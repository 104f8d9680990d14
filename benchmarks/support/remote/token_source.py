"""A stand-in for `vllm serve` that repeats each prompt as its answer, in the form of vLLM's events.

It runs in a process of its own, so that its CPU time is not counted. It prints its URL and answers the engine's probes.
Each line on its input then asks for one batch, and gives the number of streams and the seconds per step.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence
from pathlib import Path

import uvloop
from tokenizers import Tokenizer

from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer, listening

_HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
_ENVELOPE = {"id": "cmpl-0123456789abcdef", "object": "text_completion", "created": 1_800_000_000, "model": "served"}


def _chunk(data: str) -> bytes:
    event = f"data: {data}\n\n".encode()
    return b"%x\r\n%b\r\n" % (len(event), event)


def _token_event(token: int, finish_reason: str | None) -> bytes:
    choice = {"index": 0, "text": " word", "logprobs": None, "finish_reason": finish_reason, "stop_reason": None}
    choices = [choice | {"prompt_token_ids": None, "token_ids": [token]}]
    return _chunk(json.dumps(_ENVELOPE | {"choices": choices, "usage": None}, separators=(",", ":")))


async def _stream(calls: Sequence[Call], step_s: float) -> None:
    """Send one token to every stream in each step. All the calls have the same prompt."""
    *tokens, last = calls[0].body["prompt"]
    usage = _chunk(json.dumps(_ENVELOPE | {"choices": [], "usage": {}}))
    ending = _token_event(last, "length") + usage + _chunk("[DONE]") + b"0\r\n\r\n"
    for data in (_HEAD, *(_token_event(token, None) for token in tokens), ending):
        for call in calls:
            call.writer.write(data)
        await asyncio.sleep(step_s)


async def serve(folder: Path) -> None:
    async with listening(ScriptedServer(Tokenizer.from_file(str(folder / "tokenizer.json")), str(folder))) as server:
        print(server.url, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            streams, step_s = line.split()
            server.automatic = False
            print("ready", flush=True)
            await _stream([await server.calls.get() for _ in range(int(streams))], float(step_s))


if __name__ == "__main__":
    uvloop.run(serve(Path(sys.argv[1])))
