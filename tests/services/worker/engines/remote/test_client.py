"""The remote engine's HTTP: streams in any pieces, broken responses, where prompts go, and the work for a token."""

from __future__ import annotations

import asyncio
import gc
import json
import weakref
from contextlib import closing, suppress

import pytest

from segue.protocol.common import FinishReason
from segue_worker.engines.remote import client, connection, health, model_list
from segue_worker.engines.remote.completions import ServerError
from segue_worker.settings import WorkerSettings
from tests.services.worker.calls import counting_calls
from tests.services.worker.engines.driver import Driver
from tests.services.worker.engines.remote.jobs import driving, ending, start
from tests.services.worker.engines.remote.scripted_server import ScriptedServer, listening
from tests.support.polling import until

CHUNKED_HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"


def event(token: int, finish_reason: str | None = None) -> bytes:
    return (
        b"data: %b\r\n\r\n" % json.dumps({"choices": [{"token_ids": [token], "finish_reason": finish_reason}]}).encode()
    )


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


@pytest.mark.parametrize("piece_bytes", [1, 7, 70])
async def test_events_may_be_cut_anywhere(driver: Driver, server: ScriptedServer, piece_bytes: int) -> None:
    run, call = await start(driver, server, max_new_tokens=2)
    call.writer.write(CHUNKED_HEAD)
    stream = event(7) + event(8, "length") + b"data: [DONE]\n\n"
    for offset in range(0, len(stream), piece_bytes):
        call.writer.write(chunk(stream[offset : offset + piece_bytes]))
        for _ in range(3):
            await asyncio.sleep(0)
    assert ((await ending(driver, run)).finish_reason, run.tokens) == (FinishReason.LENGTH, (7, 8))


@pytest.mark.parametrize("rest", [b"secret\r\n", b"20\r\ndata: secret", b""], ids=["bad size", "cut chunk", "no end"])
async def test_a_broken_body_fails_its_job_and_is_not_quoted(
    driver: Driver, server: ScriptedServer, rest: bytes
) -> None:
    run, call = await start(driver, server)
    call.writer.write(CHUNKED_HEAD + chunk(event(7)))
    await until(lambda: run.tokens == (7,))
    call.writer.write(rest)
    if not rest.endswith(b"\n"):
        call.writer.close()
    error = (await ending(driver, run)).error
    assert "the connection to the server failed" in error and "secret" not in error


@pytest.mark.parametrize("loop_iterations", range(6))
async def test_invalid_framing_fails_a_job_whenever_it_arrives(
    driver: Driver, server: ScriptedServer, loop_iterations: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "_RECONNECT_FOR_S", 0.0)
    run, call = await start(driver, server)
    call.writer.write(CHUNKED_HEAD + chunk(event(7)))
    for _ in range(loop_iterations):
        await asyncio.sleep(0)
    call.writer.write(b"no size\r\n")
    assert "server" in (await ending(driver, run)).error


async def test_the_health_checks_keep_one_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "_GET_TIMEOUT_S", 100.0)
    connections = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        with closing(writer), suppress(asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

    async with await asyncio.start_server(serve, "127.0.0.1") as listener:
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        remote = client.Client(WorkerSettings(engine="remote", engine_url=url))
        async with remote.connect() as kept:
            for _ in range(3):
                await client.check_health(kept, remote.kind)
    assert connections == 1


async def test_a_kept_connection_holds_no_earlier_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy's health page can have a body, which arrives after the headers."""
    monkeypatch.setattr(client, "_GET_TIMEOUT_S", 100.0)
    streams: weakref.WeakSet[connection.Stream] = weakref.WeakSet()
    has_headers = asyncio.Event()

    class ObservedStream(connection.Stream):
        async def read_all(self) -> bytes:
            streams.add(self)
            has_headers.set()
            return await super().read_all()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                has_headers.clear()
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n")
                await has_headers.wait()
                writer.write(b"ok")

    monkeypatch.setattr(connection, "Stream", ObservedStream)
    async with await asyncio.start_server(serve, "127.0.0.1") as listener:
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        remote = client.Client(WorkerSettings(engine="remote", engine_url=url))
        async with remote.connect() as kept:
            for _ in range(5):
                await client.check_health(kept, remote.kind)
            gc.collect()
            assert not streams


async def test_an_endless_event_fails_its_job(
    driver: Driver, server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "_MAX_EVENT_BYTES", 1_000)
    run, call = await start(driver, server)
    call.writer.write(CHUNKED_HEAD + chunk(b"data: " + b"x" * 1_000))
    assert "exceeds 1000 bytes" in (await ending(driver, run)).error


async def test_a_prompt_goes_neither_to_the_environments_proxy_nor_after_a_redirect(
    driver: Driver, server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with listening(ScriptedServer(server.tokenizer, server.root)) as other:
        monkeypatch.setenv("http_proxy", other.url)
        monkeypatch.setenv("no_proxy", "")
        run, call = await start(driver, server)
        call.writer.write(
            f"HTTP/1.1 307 X\r\nlocation: {other.url}/v1/completions\r\ncontent-length: 0\r\n\r\n".encode()
        )
        assert "status 307" in (await ending(driver, run)).error


async def test_a_page_that_never_comes_times_out(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "_GET_TIMEOUT_S", 0.01)
    server.silent = True
    with pytest.raises(ServerError, match="no answer from the server"):
        await client.Client(WorkerSettings(engine="remote", engine_url=server.url)).get("/health")


async def test_a_token_takes_few_calls_from_its_socket_to_its_engine_event(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes about 50, half of them in aiohttp. With httpx, it would take over 150."""
    for monitor in (health, model_list):
        monkeypatch.setattr(monitor, "_INTERVAL_S", 1_000.0)
    tokens = 200
    data = chunk(event(7))
    async with driving(server) as driver:
        run, call = await start(driver, server, max_new_tokens=2 * tokens)
        call.writer.write(CHUNKED_HEAD + data)
        await until(lambda: run.tokens == (7,))
        with counting_calls() as calls:
            for sent in range(2, tokens + 2):
                call.writer.write(data)
                while len(run.tokens) < sent:  # noqa: ASYNC110
                    await asyncio.sleep(0)
    for package in ("asyncio", "selectors", "tests"):  # These depend on how often the loop above spins.
        del calls[package]
    assert calls.total() / tokens < 60
