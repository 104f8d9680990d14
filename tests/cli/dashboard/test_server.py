"""The dashboard's server: whom it refuses, and how it relays a chat. tests/e2e/test_dashboard.py drives the page."""

from __future__ import annotations

import asyncio
import tomllib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager

import httpx2
import pytest
from typer.testing import CliRunner

from segue_cli.__main__ import app
from segue_cli.connection import Target
from segue_cli.dashboard.server import serve_dashboard
from tests.support.paths import REPO_ROOT

NOWHERE = "127.0.0.1:1"


@asynccontextmanager
async def dashboard(api_url: str | None = None) -> AsyncIterator[httpx2.AsyncClient]:
    """Serve the dashboard of an unreachable cluster, and yield a client that has the token."""
    async with serve_dashboard(Target(NOWHERE), Target(NOWHERE), api_url, api_key="secret") as served:
        url, token = served.link.split("#")
        assert url.startswith("http://127.0.0.1:")
        async with httpx2.AsyncClient(base_url=url, headers={"x-token": token}, trust_env=False, timeout=60) as http:
            yield http


async def test_only_the_users_own_page_is_served() -> None:
    async with dashboard() as http:
        for path, headers in [
            ("/", {"host": "attacker.example"}),
            ("/api/overview", {"host": "127.0.0.1.attacker.example"}),
            ("/api/overview", {"origin": "http://attacker.example"}),
            ("/api/overview", {"origin": "http://127.0.0.1:1"}),
            ("/api/overview", {"origin": "null"}),
            ("/api/overview", {"x-token": ""}),
            ("/api/recovery", {"x-token": ""}),
            ("/%61pi/overview", {"x-token": "guess"}),
        ]:
            assert (await http.get(path, headers=headers)).status_code == 403, headers
        assert (await http.post("/api/chat/completions", headers={"x-token": ""})).status_code == 403
        page = await http.get("/", headers={"host": "localhost:9", "origin": "http://localhost:9", "x-token": ""})
        assert page.is_success and "default-src 'self'" in page.headers["content-security-policy"]


async def test_a_switch_to_another_cluster_keeps_the_link() -> None:
    async with serve_dashboard(Target(NOWHERE), None, None) as served:
        url, token = served.link.split("#")
        async with httpx2.AsyncClient(base_url=url, headers={"x-token": token}, trust_env=False, timeout=60) as http:
            for address in ("localhost:1", NOWHERE):
                await served.connect(Target(address), None, None, "secret")
                assert (await http.get("/api/overview")).json()["fleet_error"].startswith(f"router at {address}")


async def test_errors_name_the_unreachable_service() -> None:
    async with dashboard(f"http://{NOWHERE}/v1") as http:
        overview = (await http.get("/api/overview")).json()
        assert overview["fleet_error"].startswith(f"router at {NOWHERE}")
        assert overview["traffic_error"].startswith(f"catalog at {NOWHERE}")
        for path, service in (("/api/decisions?request=r", "catalog at"), ("/api/models", "API at")):
            response = await http.get(path)
            assert response.status_code == 502 and response.json()["error"]["message"].startswith(service)


@pytest.mark.parametrize("leaver", ["browser", "dashboard"])
async def test_chat_is_streamed_and_cancelled_when_one_side_leaves(
    leaver: str, caplog: pytest.LogCaptureFixture
) -> None:
    received: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def endless_answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"{}")
        writer.write(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nfirst\r\n")
        await reader.read()
        writer.close()
        received.set_result(head)

    async with await asyncio.start_server(endless_answer, "127.0.0.1", 0) as ingress, AsyncExitStack() as serving:
        api_url = f"http://127.0.0.1:{ingress.sockets[0].getsockname()[1]}/v1"
        http = await serving.enter_async_context(dashboard(api_url))
        request = http.build_request("POST", "/api/chat/completions", content=b"{}")
        async with httpx2.AsyncClient(trust_env=False) as browser, browser_stream(browser, request) as (response, body):
            assert await anext(body) == b"first"
            await (response if leaver == "browser" else serving).aclose()
            head = await asyncio.wait_for(received, 60)
    assert head.startswith(b"POST /v1/chat/completions") and b"Bearer secret" in head and b"x-token" not in head
    assert not [record for record in caplog.records if record.exc_info]


async def test_a_chat_with_large_images_is_relayed_whole() -> None:
    body = b"a" * (4 << 20)

    async def compare(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n%r" % (await reader.readexactly(len(body)) == body))
        writer.close()

    async with (
        await asyncio.start_server(compare, "127.0.0.1", 0) as ingress,
        dashboard(f"http://127.0.0.1:{ingress.sockets[0].getsockname()[1]}/v1") as http,
    ):
        assert (await http.post("/api/chat/completions", content=body)).text == "True"


@asynccontextmanager
async def browser_stream(
    browser: httpx2.AsyncClient, request: httpx2.Request
) -> AsyncIterator[tuple[httpx2.Response, AsyncIterator[bytes]]]:
    async with aclosing(await browser.send(request, stream=True)) as response, aclosing(response.aiter_raw()) as body:
        yield response, body


def test_a_bad_url_is_refused_with_the_remedy() -> None:
    result = CliRunner().invoke(app, f"dashboard --router {NOWHERE} --url localhost:8000")
    assert result.exit_code == 1 and "'localhost:8000'" in result.stderr and "http://HOST:PORT/v1" in result.stderr


def test_the_package_includes_every_file_of_the_page() -> None:
    settings = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    package = REPO_ROOT / "cli/segue_cli/dashboard"
    packaged = {path for pattern in settings["package-data"]["segue_cli.dashboard"] for path in package.glob(pattern)}
    assert packaged == set((package / "static").rglob("*"))
