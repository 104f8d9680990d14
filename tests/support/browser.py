"""Open the dashboard in headless Chromium."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from playwright.async_api import Locator, Page, async_playwright, expect

from tests.e2e.support import TIMEOUT_S

CHROMIUM = shutil.which("chromium")

needs_chromium = pytest.mark.skipif(not CHROMIUM, reason="unsupported here: chromium is not on PATH")


@asynccontextmanager
async def open_page() -> AsyncIterator[Page]:
    """Yield a browser tab. An uncaught exception or a breach of the content security policy fails the test."""
    errors: list[str] = []
    expect.set_options(timeout=TIMEOUT_S * 1_000)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM)
        page = await browser.new_page(viewport={"width": 1_440, "height": 900})
        page.set_default_timeout(TIMEOUT_S * 1_000)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda line: errors.append(line.text) if "Content Security Policy" in line.text else None)
        try:
            yield page
        finally:
            print(errors, await page.locator("body").inner_text())
            await browser.close()
    assert not errors


async def send(page: Page, text: str) -> Locator:
    """Send a chat message, and return its turn once that has ended."""
    turn = page.locator(".turn").nth(await page.locator(".turn").count())
    await page.get_by_label("Message").fill(text)
    await page.get_by_role("button", name="Send").click()
    await expect(turn.locator(".receipt, .problem")).to_be_visible()
    return turn
