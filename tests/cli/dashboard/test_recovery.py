"""An open page follows a restart of `segue up`, while a mock stands in for another program on the dashboard's ports."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import httpx2
import pytest
from playwright.async_api import Page, expect

from segue_cli.connection import Target
from segue_cli.dashboard import recovery
from segue_cli.dashboard.recovery import Recovery
from segue_cli.dashboard.server import Dashboard, serve_dashboard
from segue_cli.embedded.polling import poll
from segue_cli.embedded.ports import free_ports
from tests.support.browser import needs_chromium, open_page

READ_ALL_THAT_A_RELOAD_KEEPS = """async () => JSON.stringify([
    location.href, window.name, history.state, document.cookie, {...localStorage}, {...sessionStorage},
    await indexedDB.databases(), await caches.keys(),
])"""


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A state folder whose recovery port is free."""
    monkeypatch.setattr(recovery, "_PORTS", free_ports(1))
    return tmp_path


def start(state: Path) -> AbstractAsyncContextManager[Dashboard]:
    return serve_dashboard(Target("127.0.0.1:1"), None, None, state=state)


@asynccontextmanager
async def stand_in(port: int, body: str = "") -> AsyncIterator[list[str]]:
    """Answer every request on the port with `body`, and yield the heads of the requests."""
    heads: list[str] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
            writer.write(
                f"HTTP/1.0 200 OK\r\ncontent-type: text/html\r\naccess-control-allow-origin: *\r\n\r\n{body}".encode()
            )
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", port) as server:
        try:
            yield heads
        finally:
            server.close_clients()


async def status_with(token: str, dashboard: Dashboard) -> int:
    async with httpx2.AsyncClient(trust_env=False, timeout=60) as http:
        return (await http.get(dashboard.link.split("#")[0] + "api/recovery", headers={"x-token": token})).status_code


async def open_with_key(page: Page, link: str) -> None:
    """Open the link, and wait for the first poll of the recovery port."""
    async with page.expect_response(re.compile("challenge=")):
        await page.goto(link)


@pytest.mark.slow
@needs_chromium
async def test_a_page_recovers_and_gives_another_program_nothing_of_use(state: Path) -> None:
    earlier = Recovery(state)
    async with open_page() as page:
        reloaded = await page.context.browser.new_page()
        async with start(state) as first:
            await open_with_key(page, first.link)
            await open_with_key(reloaded, first.link)

        old_port = urlsplit(first.link).port
        replayed = json.dumps(earlier.answer("an earlier challenge", old_port))
        async with stand_in(old_port) as calls:
            await reloaded.reload()
            kept = await reloaded.evaluate(READ_ALL_THAT_A_RELOAD_KEEPS)
            async with stand_in(earlier.port, replayed) as polls:
                async for _ in poll("the page has called the mock, and has gone on after a replayed answer"):
                    if len(polls) >= 2 and any("x-token" in head for head in calls):
                        break
            assert page.url == first.link

            async with start(state) as second:
                await expect(page).to_have_url(second.link)
                await expect(page.locator("#workers")).to_have_text("The router cannot be reached.")

                received = set(re.findall("[0-9a-f]{32,}", "\n".join([*calls, *polls, kept])))
                assert first.link.split("#")[1] in received and earlier.key not in received
                assert {await status_with(token, second) for token in received} == {403}


async def test_the_recovery_port_reveals_no_secret_and_answers_only_pages_on_loopback(state: Path) -> None:
    lasting = Recovery(state)
    async with start(state) as dashboard, httpx2.AsyncClient(trust_env=False, timeout=60) as http:
        answer = await http.get(lasting.url, headers={"origin": "http://localhost:9"})
        assert answer.headers["access-control-allow-origin"] == "http://localhost:9"
        assert answer.json()["port"] == urlsplit(dashboard.link).port and lasting.key not in answer.text
        assert {await status_with(answer.json()[name], dashboard) for name in ("nonce", "proof")} == {403}

        for origin in ("", "null", "http://attacker.example", "http://127.0.0.1.attacker.example"):
            assert (await http.get(lasting.url, headers={"origin": origin})).status_code == 403


async def test_the_dashboard_starts_although_the_recovery_port_is_taken(state: Path) -> None:
    async with stand_in(Recovery(state).port), start(state) as dashboard:
        assert await status_with(dashboard.link.split("#")[1], dashboard) == 200


def test_only_the_key_and_the_port_of_a_state_folder_last(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    first = Recovery(tmp_path)
    second = Recovery(tmp_path)
    assert (first.key, first.port) == (second.key, second.port) and first.token != second.token
    assert Recovery(tmp_path / "other").key != first.key
    assert first.key not in (tmp_path / "tenant.secret").read_text()
