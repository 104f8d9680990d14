"""Hostile requests get a clear 4xx for bounded work, while other requests go on."""

from __future__ import annotations

import asyncio
import gc
import json
import random
import sys
from pathlib import Path
from typing import Any

import httpx2
import pytest
from pydantic import ValidationError
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

from segue.token_ids import TokenIds
from segue_ingress.errors import ApiError
from segue_ingress.http import server as http_server
from segue_ingress.http.json_limits import MAX_NODES, measure_json
from segue_ingress.limits import MemoryReservation, PromptMeter
from segue_ingress.openai.chat_fields import ChatBody
from segue_ingress.openai.completions import CompletionBody
from segue_ingress.sharing import Budget
from segue_ingress.templates.model_files import ModelFiles
from segue_ingress.tokenizing import pieces as pieces_module
from segue_ingress.tokenizing import token_cache
from segue_ingress.tokenizing.pieces import Span
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import TIMEOUT_S, running
from tests.services.ingress.support.hostile import ATTACKS, TEXT, ingress_process, post
from tests.services.ingress.support.models import load_model
from tests.support.polling import until

HEAD = b"POST /tokenize HTTP/1.1\r\nhost: x\r\n"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads peak memory from /proc")
async def test_worst_case_bodies_leave_the_process_small_and_serving(folder: Path) -> None:
    context = 131_072
    streams: list[RouterCall] = []

    async def script(call: RouterCall) -> None:
        if len(call.prompt) > 1:
            await generates([50])(call)
        else:
            streams.append(call)
            call.tokens([50], index=0)
            await call.cancelled.wait()

    live = {"model": "m", "prompt": [50], "stream": True, "max_tokens": 100}
    async with (
        asyncio.timeout(120),
        ingress_process(folder, context, script) as ingress,
        httpx2.AsyncClient(timeout=120) as http,
        http.stream("POST", f"http://127.0.0.1:{ingress.port}{TEXT}", json=live) as stream,
    ):
        lines = (line async for line in stream.aiter_lines() if line)
        await anext(lines)
        attacks = [*ATTACKS.values(), ATTACKS["wide words"]]
        assert len(attacks) == 22
        sent = [asyncio.create_task(post(ingress.port, attack.path, attack.body())) for attack in attacks]
        for index, done in enumerate(asyncio.as_completed(sent), 1):
            await done
            streams[0].tokens([50], index)
            assert '"choices"' in await anext(lines)
        for attack, task in zip(attacks, sent, strict=True):
            status, response = task.result()
            if status == 429:  # Sent alone, the attack must hit the limit that it targets.
                status, response = await post(ingress.port, attack.path, attack.body())
            assert (status // 100, response["error"]["code"]) == (4, attack.code), attack.fields
            assert len(json.dumps(response)) < 2_000
        full = {"model": "m", "prompt": "a " * (context // 2 - 1), "max_tokens": 1}
        _, response = await post(ingress.port, TEXT, json.dumps(full).encode())
        assert response["usage"]["total_tokens"] == context
        assert ingress.peak_rss_mib() < 512


@pytest.mark.parametrize(
    "fields",
    [
        {"prompt": [-1] * 999},
        {"prompt": [[-1] * 999]},
        {"messages": [{}] * 999},
        {"messages": [{"role": "user", "content": [{}] * 999}]},
        {"messages": [dict.fromkeys(map(str, range(999)))]},
        dict.fromkeys(map(str, range(999))),
    ],
)
def test_validation_errors_do_not_grow_with_the_body(fields: dict[str, Any]) -> None:
    with pytest.raises(ValidationError) as error:
        (CompletionBody if "prompt" in fields else ChatBody).model_validate({"model": "m"} | fields)
    assert error.value.error_count() < 20


def test_only_json_outside_strings_counts() -> None:
    assert measure_json(json.dumps({"prompt": '\\"[{,' * MAX_NODES + "9" * 999}).encode())
    with pytest.raises(ApiError, match="arrays"):
        measure_json(json.dumps({"a": "\\", "b": [[]] * MAX_NODES}).encode())


@pytest.mark.parametrize("family", ["byte level", "metaspace", "tokens span words"])
async def test_pieces_give_the_ids_of_the_whole_text(family: str, monkeypatch: pytest.MonkeyPatch) -> None:
    parts = ["the", "hall", " ", " ", "   ", "\n", ".", "'s", "123", "é", "日本。", "😀", "<eos>"]
    text = "".join(random.Random(1).choices(parts, k=6_000))
    tokenizer = Tokenizer(models.BPE())
    tokenizer.decoder = decoders.ByteLevel()
    if family == "byte level":
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    elif family == "metaspace":
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    else:
        tokenizer.normalizer = normalizers.Prepend("▁")
    trainer = trainers.BpeTrainer(vocab_size=100, special_tokens=["<eos>"], show_progress=False)
    tokenizer.train_from_iterator([text], trainer)
    monkeypatch.setattr(pieces_module, "_PIECE_CHARACTERS", 100)
    monkeypatch.setattr(pieces_module, "_MAX_PIECE_BYTES", len(text))  # the text is refused unless it is cut
    monkeypatch.setattr(pieces_module, "_MAX_PIECE_CHARACTERS", len(text))
    assert await LocalTokenizer(ModelFiles(tokenizer)).encode(text) == tokenizer.encode(text).ids


async def test_tokenizing_stops_at_the_context(folder: Path) -> None:
    meter = PromptMeter(max_context=4_096, param="prompt", memory=MemoryReservation(Budget(capacity=1 << 30)))
    with pytest.raises(ApiError, match="context length is 4096"):
        await load_model(folder).encode_spans("a " * 1_000_000, [Span(origin=0, start=0, end=2_000_000)], meter)
    assert meter.tokens < 20_000


@pytest.mark.slow
async def test_a_long_prompt_is_tokenized_in_few_steps(folder: Path) -> None:
    tokenizer = load_model(folder)
    text = "the hall, " * 60_000
    steps = []
    run_step = tokenizer.run_step
    tokenizer.run_step = lambda step, *rest: steps.append(step) or run_step(step, *rest)
    is_exact = await tokenizer.encode(text) == tokenizer.backend.encode(text, add_special_tokens=False).ids
    assert is_exact and len(steps) == 5  # A step encodes about 131,072 of the 600,000 characters.


async def test_a_refused_body_is_freed_without_the_garbage_collector(folder: Path) -> None:
    async with running(folder, generates([50])) as harness:
        gc.disable()
        try:
            assert (await harness.chat("a " * 20_000, user="refused")).status_code == 400
            await harness.wait_idle()
            assert not [item for item in gc.get_objects(0) if type(item) is ChatBody and item.user == "refused"]
        finally:
            gc.enable()


@pytest.mark.parametrize("by_header", [False, True])
async def test_memory_for_returned_ids_is_refused_before_generating(
    folder: Path, monkeypatch: pytest.MonkeyPatch, by_header: bool
) -> None:
    monkeypatch.setattr("segue_ingress.inference.prompts.BYTES_PER_TOKEN", 1 << 40)
    async with running(folder, generates([50])) as harness:
        body = {"prompt": "hi", "return_token_ids": not by_header}
        headers = {"x-segue-token-ids": str(int(by_header))}
        response = await harness.http.post("/v1/completions", json=body, headers=headers)
        assert response.status_code == 413 and not harness.router.calls


async def test_stalled_uploads_hold_bounded_memory_and_small_requests_pass(folder: Path) -> None:
    async with running(folder, generates([50]), request_memory_bytes=4 << 20) as harness:
        budget = harness.ingress.api.memory
        port = harness.ingress.server.port
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(HEAD + b"content-length: 8000000\r\n\r\n" + b" " * (3 << 20))
        await until(lambda: budget.reserved == 3 << 20, "upload received")
        assert (await post(port, TEXT, b" " * (8 << 20)))[0] == 429
        assert (await harness.chat()).status_code == 200
        writer.close()
        await harness.wait_idle()
        assert budget.reserved == 0
        assert (await post(port, TEXT, b" " * (8 << 20)))[0] == 413


@pytest.mark.parametrize(
    "rest",
    [
        pytest.param(b"a: b\r\n" * 200 + b"\r\n", id="headers"),
        pytest.param(b"a: " + b"b" * 33_000 + b"\r\n\r\n", id="long header"),
        pytest.param(b"transfer-encoding: chunked\r\n\r\n" + b"1\r\n \r\n" * (2**14 + 1), id="chunks"),
    ],
)
async def test_http_framing_is_bounded(folder: Path, rest: bytes) -> None:
    async with running(folder) as harness, asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", harness.ingress.server.port)
        writer.write(HEAD + rest)
        assert b"at most 128 headers" in await reader.read()
        writer.close()
        await harness.wait_idle()


@pytest.mark.parametrize("crowded", [pytest.param(False, marks=pytest.mark.slow), True])
async def test_silent_connections_are_dropped(folder: Path, monkeypatch: pytest.MonkeyPatch, crowded: bool) -> None:
    monkeypatch.setattr(http_server, "_SPARE_CONNECTIONS", 0)
    settings = {"max_requests": 1, "idle_connection_timeout_s": 86_400 if crowded else 1}
    async with running(folder, **settings) as harness, asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", harness.ingress.server.port)
        if crowded:
            assert (await harness.http.get("/healthz")).status_code == 200
        assert await reader.read() == b""
        writer.close()


def test_a_full_token_cache_takes_only_what_it_needs_from_the_least_recently_used_tenants() -> None:
    cache = token_cache.TokenCache(bytes_per_scope=8 << 20, max_scopes=256)
    piece = pieces_module.Piece(TokenIds.from_bytes(bytes(1 << 20)), length=1)
    scopes = [token_cache.CacheScope(str(tenant), "m") for tenant in range(4)]
    for scope in scopes:
        for key in range(6):
            cache.put(scope, bytes([key]), piece)
            assert cache.size_bytes <= 16 << 20
    kept = [[key for key in range(6) if bytes([key]) in cache.table(scope)] for scope in scopes]
    # Each tenant adds 6 MiB, and all together may have 16. The keys are listed for each tenant, from the oldest.
    assert kept == [[], [3, 4, 5], [*range(6)], [*range(6)]]


@pytest.mark.parametrize("spare_connections", [0, 100])
async def test_stalled_uploads_cannot_hold_all_slots_or_connections(
    folder: Path, monkeypatch: pytest.MonkeyPatch, spare_connections: int
) -> None:
    monkeypatch.setattr(http_server, "_SPARE_CONNECTIONS", spare_connections)
    async with running(folder, generates([50]), max_requests=4) as harness, asyncio.timeout(TIMEOUT_S):
        uploads = [await asyncio.open_connection("127.0.0.1", harness.ingress.server.port) for _ in range(4)]
        memory = harness.ingress.api.memory
        for count, (_, writer) in enumerate(reversed(uploads), 1):
            writer.write(HEAD + b"content-length: 100\r\n\r\n{")
            await until(lambda count=count: memory.reserved == count, "upload started")

        assert (await harness.chat()).status_code == 200

        if not spare_connections:
            oldest_upload, _ = uploads[-1]
            assert await oldest_upload.read() == b""
        for _, writer in uploads:
            writer.close()
        await harness.wait_idle()


async def test_small_stalled_uploads_cannot_hold_all_memory(folder: Path) -> None:
    async with running(folder, generates([50]), request_memory_bytes=1 << 20) as harness:
        memory = harness.ingress.api.memory
        port = harness.ingress.server.port
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(HEAD + b"content-length: 2000000\r\n\r\n" + b" " * (896 << 10))
        await until(lambda: memory.reserved == 896 << 10, "upload holds seven eighths of the budget")
        assert (await harness.chat()).status_code == 200
        writer.write(b" ")
        await until(lambda: memory.reserved == 0, "upload rejected")
        writer.close()
