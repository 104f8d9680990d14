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

RANKS = 8
_HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
_ENVELOPE = {"id": "cmpl-0123456789abcdef", "object": "text_completion", "created": 1_800_000_000, "model": "served"}


def _chunk(data: str) -> bytes:
    event = f"data: {data}\n\n".encode()
    return b"%x\r\n%b\r\n" % (len(event), event)


def _token_event(tokens: Sequence[int], finish_reason: str | None) -> bytes:
    text = " word" * len(tokens)
    choice = {"index": 0, "text": text, "logprobs": None, "finish_reason": finish_reason, "stop_reason": None}
    choices = [choice | {"prompt_token_ids": None, "token_ids": tokens}]
    return _chunk(json.dumps(_ENVELOPE | {"choices": choices, "usage": None}, separators=(",", ":")))


def _events_by_step(tokens: Sequence[int], interval: int) -> list[bytes]:
    """Return what a stream gets in each step. Like vLLM, this sends the first and the last token at once."""
    events = []
    sent = 0
    for generated in range(1, len(tokens)):
        if sent and generated - sent < interval:
            events.append(b"")
        else:
            events.append(_token_event(tokens[sent:generated], None))
            sent = generated
    usage = _chunk(json.dumps(_ENVELOPE | {"choices": [], "usage": {}}))
    return [*events, _token_event(tokens[sent:], "length") + usage + _chunk("[DONE]") + b"0\r\n\r\n"]


async def _stream(calls: Sequence[Call], step_s: float) -> None:
    """Generate one token for every stream in each step. All the calls have the same prompt."""
    tokens = calls[0].body["prompt"]
    intervals = [call.body.get("stream_interval", 1) for call in calls]
    data = {interval: [_HEAD, *_events_by_step(tokens, interval)] for interval in set(intervals)}
    for step in range(len(tokens) + 1):
        for call, interval in zip(calls, intervals, strict=True):
            call.writer.write(data[interval][step])
        await asyncio.sleep(step_s)


async def serve(folder: Path) -> None:
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    async with listening(ScriptedServer(tokenizer, str(folder), ranks=RANKS)) as server:
        print(server.url, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            streams, step_s = line.split()
            server.automatic = False
            print("ready", flush=True)
            await _stream([await server.calls.get() for _ in range(int(streams))], float(step_s))


if __name__ == "__main__":
    uvloop.run(serve(Path(sys.argv[1])))
