"""The dashboard's page in Chromium. Its server is real, and the test supplies the cluster's state."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from unittest.mock import patch

import pytest
from playwright.async_api import Page, expect

from segue.contracts.v1 import decisions_pb2
from segue_cli.connection import Target
from segue_cli.dashboard.server import serve_dashboard
from segue_cli.overview import ClusterReader, Fleet, Overview, summarize_traffic
from tests.cli.decisions.support import random_record
from tests.cli.decisions.test_requests import records_of, streaming
from tests.services.router.controller.driver import candidate_on
from tests.support.browser import needs_chromium, open_page, send

pytestmark = [pytest.mark.slow, needs_chromium]

MODELS = {"data": [{"id": "m"}]}


@dataclass
class Cluster:
    """What the dashboard's server reads. It answers only while `is_responsive` is set."""

    records: list[decisions_pb2.DecisionRecord] = field(default_factory=list)
    departed: list[str] = field(default_factory=list)
    is_responsive: asyncio.Event = field(default_factory=asyncio.Event)

    async def overview(self) -> Overview:
        await self.is_responsive.wait()
        fleet = Fleet(readiness="ready", queued=0, workers=[], departed=self.departed)
        return Overview("router", fleet, traffic=summarize_traffic(self.records, with_failovers=self.records))

    async def decisions(self, any_id: str) -> list[decisions_pb2.DecisionRecord]:
        return [record for record in self.records if record.request_id == any_id]

    def add_requests(self, numbers: range) -> None:
        """Record requests with the ids `r0`, `r1` and so on. A higher number is newer."""
        for number in numbers:
            record = random_record(0)
            record.request_id = f"r{number}"
            record.decided_ms = 10_000 + number
            self.records.append(record)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
async def page(cluster: Cluster) -> AsyncIterator[Page]:
    cluster.is_responsive.set()
    with patch.multiple(ClusterReader, overview=cluster.overview, decisions=cluster.decisions):
        async with serve_dashboard(Target("127.0.0.1:1"), None, None) as served, open_page() as page:
            await page.route("**/api/models", lambda route: route.fulfill(json=MODELS))
            await page.goto(served.link)
            await expect(page.locator("#requests")).to_contain_text("No requests yet")
            yield page


async def test_a_failover_is_followed_to_its_end_and_is_readable_at_every_width(page: Page, cluster: Cluster) -> None:
    driver = streaming()
    driver.lose()
    cluster.records = records_of(driver)
    cluster.add_requests(range(20))
    row = page.locator("#failovers tbody tr")
    await row.click()
    await expect(page.locator("#decision")).to_contain_text("running ≥ 1 attempt")

    driver.plan(candidate_on("w1"))
    driver.now = 2_630
    driver.delta(tokens=[7])
    driver.result(generated=1)
    cluster.records += records_of(driver)[1:]
    await expect(page.locator("#decision")).to_contain_text("completed 2 attempts, total 2.6 s, longest pause 2.5 s")
    await expect(row).to_contain_text("continued on w1")

    for width in (680, 830, 1_000, 1_060, 1_280):
        await page.set_viewport_size({"width": width, "height": 700})
        assert await page.locator("#failovers").evaluate("(box) => box.scrollWidth <= box.clientWidth"), width
        await row.click()
        await expect(page.locator("#decision article").first).to_be_in_viewport(ratio=0.99)


async def test_old_figures_are_marked_and_a_worker_that_has_left_is_shown(page: Page, cluster: Cluster) -> None:
    cluster.is_responsive.clear()
    await expect(page.locator("#problems")).to_contain_text("The figures below are from")
    await expect(page.locator("body")).to_have_class("stale")

    cluster.departed = ["w7"]
    cluster.is_responsive.set()
    await expect(page.locator("#workers tbody tr")).to_contain_text("w7left")
    await expect(page.locator("#figures")).to_contain_text("1 recently left")
    await expect(page.locator("#problems")).to_be_hidden()
    await expect(page.locator("body")).not_to_have_class("stale")


async def test_the_list_is_one_tab_stop_and_keeps_the_focus_as_requests_arrive(page: Page, cluster: Cluster) -> None:
    rows = page.locator("#requests tbody tr")
    cluster.add_requests(range(30))
    await expect(rows).to_have_count(30)
    await expect(rows.first.locator("td").nth(1)).to_have_text("r29")
    await expect(rows.first.locator("td").nth(2)).to_have_text("m")
    await rows.first.get_by_role("button").focus()
    await page.keyboard.press("ArrowDown")
    focused = page.locator("#requests [data-request=r28] button")

    cluster.add_requests(range(30, 60))
    await expect(rows).to_have_count(60)
    await expect(focused).to_be_focused()
    await expect(focused).to_be_in_viewport()

    cluster.records = []
    cluster.add_requests(range(60, 70))
    await expect(rows).to_have_count(11)
    await expect(focused).to_be_focused()
    await page.keyboard.press("Tab")
    await expect(page.get_by_label("Request or response id")).to_be_focused()
    await expect(page.locator("#requests")).to_have_js_property("scrollTop", 0)


async def test_the_chat_keeps_the_focus_and_reports_a_cut_answer_and_both_ttfts(page: Page) -> None:
    served = dict.fromkeys(("cached_tokens", "restored_tokens", "computed_tokens"), 0)
    served |= {"restored_by_tier": {}, "ttft_ms": 286, "attempt_details": [{"ttft_ms": 157}]}
    chunk = {"choices": [{"delta": {"content": "The sea"}, "finish_reason": "length"}], "segue": served}
    url = "**/api/chat/completions"
    await page.route(url, lambda route: route.fulfill(body=f"data: {json.dumps(chunk)}\n\n"), times=1)
    message = page.get_by_label("Message")

    await expect(await send(page, "/kill")).to_contain_text("/kill works only in `segue chat`")
    turn = await send(page, "Tell me about the sea.")
    await expect(turn).to_contain_text("The answer was cut at its token limit.")
    await expect(turn).to_contain_text("TTFT 157 ms from the offer, 286 ms at the ingress")
    await expect(message).to_be_focused()

    await page.route(url, lambda _: None)  # No answer comes.
    await message.fill("Go on.")
    await page.get_by_role("button", name="Send").press("Enter")
    await expect(message).to_be_focused()
    await page.get_by_role("button", name="Stop").press("Enter")
    await expect(page.locator(".turn").last).to_contain_text("Stopped")
    await expect(message).to_be_focused()


async def test_a_key_that_may_use_no_model_can_be_replaced(page: Page) -> None:
    await page.route(
        "**/api/models",
        lambda route: route.fulfill(json=MODELS if route.request.headers.get("x-api-key") == "good" else {"data": []}),
    )
    await page.reload()
    await expect(page.locator("#chat-problem")).to_contain_text("this API key may use none")
    await page.get_by_label("API key").fill("good")
    await page.keyboard.press("Enter")
    await expect(page.get_by_label("Model")).to_have_value("m")
    await expect(page.get_by_label("Message")).to_be_focused()
