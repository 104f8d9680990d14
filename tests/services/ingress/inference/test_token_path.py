"""A token run goes from the tunnel to the client's socket without a task, and in one write."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from unittest.mock import patch

from segue.contracts.v1.common_pb2 import FinishReason
from segue.tunnel import Route
from segue_ingress.http.connection import Connection
from segue_ingress.http.write_batch import WriteBatch
from tests.services.ingress.responses.support import TEMPLATE, spelt_out
from tests.services.ingress.support.fakes import generates, stalls_after
from tests.services.ingress.support.harness import parse_events, running, streamed_text
from tests.services.ingress.support.models import END, byte_level, write_folder
from tests.support.polling import until


async def test_a_run_is_not_buffered_and_takes_one_write(folder: Path) -> None:
    async with running(folder, stalls_after([])) as harness:
        starting = asyncio.create_task(harness.start_stream())
        call = await harness.router.next()
        call.tokens(spelt_out("a"), index=0)
        stream = await starting
        with (
            patch.object(Route, "_wake", autospec=True, side_effect=Route._wake) as wake,
            patch.object(Connection, "write_body", autospec=True, side_effect=Connection.write_body) as write,
        ):
            call.tokens(spelt_out("bcd"), index=1)
            call.tokens(spelt_out("ef"), index=4)
            await until(lambda: write.call_count >= 2, "runs written")
        assert not wake.called and [args[1].count(b"data: ") for args, _ in write.call_args_list] == [3, 2]
        call.complete(FinishReason.FINISH_REASON_LENGTH, generated=6)
        assert streamed_text(parse_events((await stream.aread()).decode())) == "abcdef"


async def test_chunks_from_a_template_equal_those_that_are_encoded_whole(tmp_path: Path) -> None:
    calls = "".join(f'<tool_call>\n{{"name": "f", "arguments": {{"a": "{a}"}}}}\n</tool_call>' for a in ("xy", "z"))
    output = [*spelt_out(f'<think>"Hm"\\</think>Né 100%\n\t🙂 {calls}'), END]
    async with running(write_folder(tmp_path, byte_level(), chat_template=TEMPLATE), generates(output)) as harness:
        streams = []
        for whole in (False, True):
            tools = [{"type": "function", "function": {"name": "f"}}]
            response = await harness.chat(stream=True, tools=tools, return_token_ids=whole)
            choices = [event["choices"][0] for event in parse_events(response.text)[:-1]]
            for choice in choices:
                choice.pop("token_ids", None)
                choice["delta"].get("tool_calls", [{}])[0].pop("id", None)
            streams.append(choices)
    assert streams[0] == streams[1] and streams[0][-1]["finish_reason"] == "tool_calls"


async def test_no_event_contains_a_character_at_which_a_client_could_split_lines(tmp_path: Path) -> None:
    text = "a\x85b\u2028c\\\u2029\x0b\x1cé"
    folder = write_folder(tmp_path, byte_level(), chat_template=TEMPLATE)
    async with running(folder, generates([*spelt_out(text), END])) as harness:
        for whole in (False, True):
            response = await harness.chat(stream=True, return_token_ids=whole)
            events = [json.loads(line.removeprefix("data: ")) for line in response.iter_lines() if "{" in line]
            assert "".join(event["choices"][0]["delta"].get("content") or "" for event in events) == text


async def test_a_stream_to_an_http_1_0_client_has_no_chunk_framing(folder: Path) -> None:
    async with running(folder, generates(spelt_out("abc"))) as harness:
        reader, writer = await asyncio.open_connection("127.0.0.1", harness.ingress.server.port)
        body = json.dumps({"prompt": "hi", "stream": True}).encode()
        writer.write(b"POST /v1/completions HTTP/1.0\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body))
        events = parse_events((await reader.read()).decode().partition("\r\n\r\n")[2])
        writer.close()
    assert streamed_text(events) == "abc" and events[-1] == "[DONE]"


async def test_a_disconnect_after_a_large_upload_cancels_the_request(folder: Path) -> None:
    async with running(folder, stalls_after([])) as harness:
        _, writer = await asyncio.open_connection("127.0.0.1", harness.ingress.server.port)
        body = json.dumps({"prompt": "hi"}).encode().ljust(70_000)  # uvicorn pauses reading after 64 KiB.
        writer.write(b"POST /v1/completions HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body))
        call = await harness.router.next()
        writer.close()
        await until(call.ended.is_set, "request cancelled")
        await harness.wait_idle()


async def test_output_that_is_collected_precedes_the_close_after_a_clients_eof(folder: Path) -> None:
    async with running(folder, stalls_after(spelt_out("a"))) as harness:
        reader, writer = await asyncio.open_connection("127.0.0.1", harness.ingress.server.port)
        body = json.dumps({"prompt": "hi", "stream": True}).encode()
        with patch.object(WriteBatch, "add") as add:  # The batch is never written.
            writer.write(
                b"POST /v1/completions HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body)
            )
            await until(lambda: add.called, "output collected")
            writer.write_eof()
            assert b'"text":"a"' in await reader.read()
        writer.close()
