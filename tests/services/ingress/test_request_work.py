"""The work that the ingress does for a short request and for a token, counted in Python calls and socket writes.

The limits are about a tenth above the counts. Raise one only for work that every request or token really needs.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Any
from unittest.mock import patch

import pytest

from segue.contracts.v1.common_pb2 import FinishReason, TokenRun
from segue.contracts.v1.router_pb2 import AttachMessage
from segue.tunnel import Route
from segue_ingress.http.write_batch import BatchedTransport
from segue_ingress.templates.control_tokens import ControlTokens
from tests.services.ingress.responses.support import TEMPLATE, spelt_out
from tests.services.ingress.support.fakes import RouterCall, stalls_after
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import byte_level, load_model, write_folder
from tests.support.polling import until

CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 200}
SCHEMA = {"type": "object", "properties": {"a": {"type": "string"}}}
REQUESTS: dict[str, dict[str, Any]] = {
    "completions": {"prompt": "hi", "max_tokens": 200},
    "chat/completions": CHAT | {"tools": [{"type": "function", "function": {"name": "f", "parameters": SCHEMA}}]},
    "messages": CHAT | {"tools": [{"name": "f", "input_schema": SCHEMA}]},
    "responses": {"input": "hi", "tools": [{"type": "function", "name": "f", "parameters": SCHEMA, "strict": False}]},
}
TEXT = "Well,"
CALL = '<tool_call>\n{"name": "f", "arguments": {"a": "xyz'


@contextmanager
def count_calls(counts_now: Callable[[], bool] = lambda: True) -> Iterator[Counter[CodeType]]:
    """Count this thread's calls of Python functions. Resuming a generator is a call too."""
    calls = Counter[CodeType]()

    def on_event(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and counts_now():
            calls[frame.f_code] += 1

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        yield calls
    finally:
        sys.setprofile(previous)


@contextmanager
def record_writes() -> Iterator[list[bytes]]:
    """Collect the ingress's writes to its clients' sockets."""
    writes = []
    flush = BatchedTransport.flush

    def record(transport: BatchedTransport) -> None:
        if transport._output:
            writes.append(transport._output)
        flush(transport)

    with patch.object(BatchedTransport, "flush", record):
        yield writes


def is_in_request_task() -> bool:
    task = asyncio.current_task()
    return task is not None and getattr(task.get_coro(), "__name__", "") == "run_asgi"


async def answer_at_once(call: RouterCall) -> None:
    call.tokens(spelt_out("a"), index=0)
    call.complete(FinishReason.FINISH_REASON_LENGTH, generated=1)


async def test_a_short_request_takes_one_task_and_one_write(folder: Path) -> None:
    async with running(folder, answer_at_once) as harness:
        await harness.chat("first", stream=True, max_tokens=1)
        with count_calls(is_in_request_task) as calls, record_writes() as writes:
            response = await harness.chat("second", stream=True, max_tokens=1)
            await harness.wait_idle()
    assert response.text.endswith("data: [DONE]\n\n")
    assert len(writes) == 1

    names = {code.co_qualname for code in calls}
    assert "_ChoiceRun.generate" in names
    needless = {"TaskGroup.create_task", "Route.try_send", "SilenceTimer.__init__", "JsonReader.__init__"}
    assert not names & (needless | {"NoOpTracer.start_span", "use_span", "MetricWrapperBase.labels"})
    assert sum(count for code, count in calls.items() if "segue_ingress" in code.co_filename) <= 920


async def test_a_growing_text_prompt_is_tokenized_only_near_its_end(folder: Path) -> None:
    history = " ".join(f"line {number}" for number in range(12_000))
    longer = history + " and one more"
    async with running(folder, answer_at_once) as harness:

        async def tokenize(prompt: str) -> tuple[list[int], int]:
            """Return the prompt's ids, and the number of characters that the tokenizer was given."""
            with patch.object(ControlTokens, "encode", autospec=True, side_effect=ControlTokens.encode) as encode:
                response = await harness.http.post("/tokenize", json={"model": "m", "prompt": prompt})
            return response.json()["tokens"], sum(len(args[1]) for args, _ in encode.call_args_list)

        _, first_characters = await tokenize(history)
        ids, characters = await tokenize(longer)
    assert first_characters >= len(history) > 4 * characters
    model = load_model(folder)
    assert ids == model.with_bos(await model.encode(longer)).tolist()


@pytest.mark.parametrize(
    ("path", "opening", "max_calls"),
    [
        ("completions", TEXT, 42),
        ("chat/completions", TEXT, 46),
        ("chat/completions", CALL, 60),
        ("messages", TEXT, 50),
        ("responses", TEXT, 54),
    ],
)
async def test_a_token_takes_few_calls_and_those_of_one_frame_take_one_write(
    tmp_path: Path, path: str, opening: str, max_calls: int
) -> None:
    async with running(write_folder(tmp_path, byte_level(), chat_template=TEMPLATE), stalls_after([])) as harness:
        with patch.object(Route, "receive", autospec=True, side_effect=Route.receive) as receive:
            response = asyncio.create_task(harness.http.post(f"/v1/{path}", json=REQUESTS[path] | {"stream": True}))
            call = await harness.router.next()
            with record_writes() as writes:
                call.tokens(spelt_out(opening), index=0)
                await until(lambda: writes, "the stream has begun")
        route = next(args[0] for args, options in receive.call_args_list if options.get("intercept"))

        runs = [TokenRun(index=index, tokens=[token]) for index, token in enumerate(spelt_out("x" * 50), len(opening))]
        payloads = [AttachMessage(run=run).SerializeToString() for run in runs]
        with record_writes() as writes:
            with count_calls() as calls:
                for payload in payloads:
                    route.deliver(payload, now=0.0)
            await until(lambda: writes, "the tokens are written")
        call.complete(FinishReason.FINISH_REASON_LENGTH, generated=len(opening) + len(runs))
        assert (await response).status_code == 200

    assert [write.count(b'"x"') for write in writes] == [len(runs)]
    assert calls.total() / len(runs) <= max_calls
