"""A running request reserves the memory that it holds: never less, and not much more."""

from __future__ import annotations

import asyncio
import base64
import gc
import json
import sys
import tracemalloc
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from segue.models.bundle import read_bundle
from segue_ingress.conversation.messages import Message
from segue_ingress.limits import measure_objects
from tests.services.ingress.http.test_omissions import image
from tests.services.ingress.inference.test_image_intake import RULE, TEMPLATE
from tests.services.ingress.responses.background.support import running_cluster
from tests.services.ingress.support.fakes import stalls_after
from tests.services.ingress.support.hostile import ATTACKS, CHAT, TEXT, ingress_process, post
from tests.services.ingress.support.models import byte_level, write_folder
from tests.services.ingress.support.tenants import raw_post
from tests.support.polling import until
from tests.support.vision_models import picture

MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
CONTEXT = 131_072
CONNECTION_BYTES = 64 << 10  # Both ends of a connection and of a route, which `max_requests` bounds.
WORD = " word"  # It is one token, and as long as a real model's average token.
MERGES = (("Ġ", "w"), ("Ġw", "o"), ("Ġwo", "r"), ("Ġwor", "d"))
PROSE = WORD * 20_000 + "😀"
TOOL = {"name": "read", "description": WORD * 200, "parameters": {"properties": {"path": {"type": "string"}}}}


def user(content: object) -> dict[str, object]:
    return {"role": "user", "content": content}


def agent_history(calls: int) -> dict[str, Any]:
    """Return a chat with about 830 tokens for each tool call, and one emoji."""
    messages = [user("go 😀")]
    for index in range(calls):
        call = {"id": f"call_{index}", "type": "function", "function": {"name": "read", "arguments": '{"path": "a"}'}}
        messages.append({"role": "assistant", "content": WORD * 22, "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": call["id"], "content": WORD * 650})
    tools = [{"type": "function", "function": TOOL | {"name": f"read_{index}"}} for index in range(16)]
    return {"messages": messages, "tools": tools}


SCREENSHOT = image(CHAT, base64.b64encode(picture(width=8, height=8) + bytes(500_000)).decode())
PARTS = [{"type": "text", "text": WORD * 20_000}, {"type": "text", "text": "😀"}]
REQUESTS: dict[str, tuple[str, dict[str, Any]]] = {
    "tools": (CHAT, agent_history(calls=20)),
    "choices": (CHAT, {"messages": [user(PROSE)], "n": 3}),
    "image": (CHAT, {"messages": [user([*PARTS, SCREENSHOT])]}),
    "tiny messages": (CHAT, {"messages": [user("a")] * 300}),
    "unused variable": (CHAT, {"messages": [user("a")], "chat_template_kwargs": {"unused": {PROSE: [0.5] * 9_000}}}),
    "truncated": (CHAT, {"messages": [user(PROSE)], "truncate_prompt_tokens": 1}),
    "text": (TEXT, {"prompt": PROSE}),
    "joined blocks": (MESSAGES, {"messages": [user(PARTS)], "max_tokens": 9}),
    "instructions": (RESPONSES, {"instructions": PROSE, "input": "go"}),
    "stored history": (RESPONSES, {"input": "go"}),
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_folder(tmp_path_factory.mktemp("words"), byte_level(MERGES), chat_template=TEMPLATE)


async def start_stream(connections: ExitStack, port: int, path: str, fields: dict[str, Any]) -> int:
    """Start a stream that stays open, and return its status."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    connections.callback(writer.close)
    writer.write(raw_post(path, {"model": "m", "stream": True, **fields}, key="unused"))
    return int((await reader.readline()).split()[1])


def test_a_shared_string_is_measured_once_and_keys_are_measured() -> None:
    size = sys.getsizeof(PROSE)
    assert size < measure_objects({PROSE: 1}) < size + 2_000
    assert size < measure_objects([PROSE], Message("user", PROSE)) < size + 2_000


@pytest.mark.slow
@pytest.mark.parametrize("case", REQUESTS)
@pytest.mark.parametrize("is_measured", [True, False], ids=["measured", "estimated"])
async def test_a_running_request_reserves_what_it_holds(
    folder: Path, monkeypatch, case: str, is_measured: bool
) -> None:
    monkeypatch.setattr("segue_ingress.limits._MIN_MEASURED_USE", 0 if is_measured else 1)
    path, fields = REQUESTS[case]
    async with asyncio.timeout(120), running_cluster(folder, quick_takeovers=False) as cluster:
        cluster.catalog.bundles = {"m": [read_bundle(folder, images=RULE)]}
        cluster.catalog.max_context = CONTEXT
        harness = (await cluster.add_ingress()).harness
        if case == "stored history":
            stored = await harness.http.post(path, json={"model": "m", "input": PROSE})
            fields = fields | {"previous_response_id": stored.json()["id"]}
        assert (await harness.http.post(path, json={"model": "m", **fields})).status_code == 200  # This fills caches.
        await harness.wait_idle()
        harness.router.script = stalls_after([50])
        harness.router.calls.clear()

        with ExitStack() as cleanup:
            tracemalloc.start()
            cleanup.callback(tracemalloc.stop)
            gc.disable()  # Memory that only the garbage collector would free counts as held.
            cleanup.callback(gc.enable)
            for _ in range(3):
                assert await start_stream(cleanup, harness.ingress.server.port, path, fields) == 200
            await until(lambda: len(harness.router.calls) == 3 * fields.get("n", 1), "all choices submitted")
            held, _ = tracemalloc.get_traced_memory()
            reserved = harness.ingress.api.memory.reserved
        assert held - 3 * CONNECTION_BYTES < reserved
        if is_measured:
            assert reserved < 1.5 * held


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads peak memory from /proc")
@pytest.mark.parametrize(
    "fields", [agent_history(calls=113), {"messages": [user(WORD * 94_000 + "😀")]}], ids=["agent", "one message"]
)
async def test_the_default_memory_holds_100_streams_of_94000_tokens(folder: Path, fields: dict[str, Any]) -> None:
    async with asyncio.timeout(300), ingress_process(folder, CONTEXT, stalls_after([50])) as ingress:
        _, counted = await post(ingress.port, "/tokenize", json.dumps({"model": "m", **fields}).encode())
        assert counted["count"] >= 94_000
        idle_mib = ingress.peak_rss_mib()

        with ExitStack() as connections:
            statuses: list[int] = []
            while set(statuses) <= {200}:
                statuses.append(await start_stream(connections, ingress.port, CHAT, fields))
                if len(statuses) == 100:
                    attacks = (post(ingress.port, attack.path, attack.body()) for attack in ATTACKS.values())
                    assert {status // 100 for status, _ in await asyncio.gather(*attacks)} == {4}
            assert statuses.index(429) >= 100
            assert ingress.peak_rss_mib() - idle_mib < 512
