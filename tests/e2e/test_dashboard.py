"""`segue dashboard` in Chromium, beside `segue top` and `segue decisions`."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from playwright.async_api import Locator, Page, expect

from segue.contracts.v1 import router_pb2, worker_pb2, worker_pb2_grpc
from segue.secrets.api_keys import generate_key
from segue.service.access import Role
from segue_cli.embedded.polling import poll
from tests.e2e.support import (
    SEGUE,
    TIMEOUT_S,
    cli_environment,
    deploy_tiny,
    kill,
    random_prompt,
    recorded_attempts,
    run_segue,
    withhold,
)
from tests.e2e.test_up import segue_up
from tests.support.browser import needs_chromium, open_page, send
from tests.support.certificates import Pki
from tests.support.deployment import Deployment
from tests.support.keys import hashed
from tests.support.output_gate import OutputGate
from tests.support.processes import start_process
from tests.support.streams import RecordedStream, record_stream
from tests.support.vision_models import picture

HELD_AT = 20
MARKUP = "<img src=x><b>bold</b>"

pytestmark = [pytest.mark.slow, needs_chromium]


async def route_only_to(page: Page, deployment: Deployment, name: str) -> None:
    """Drain the other workers at the router, and wait until the page shows that."""
    for worker in sorted(deployment.cluster.workers, key=lambda worker: worker != name):
        request = router_pb2.DrainEndpointRequest(worker=worker, resume=worker == name)
        await deployment.admin.router.DrainEndpoint(request, timeout=TIMEOUT_S)
        await expect(page.locator("#workers tr", has_text=worker)).to_contain_text(
            "ready" if worker == name else "draining"
        )


async def wait_for_checkpoints(deployment: Deployment, name: str) -> None:
    cluster = deployment.cluster
    async with cluster.open_channel(cluster.workers[name].target, Role.WORKER) as channel:
        stub = worker_pb2_grpc.WorkerStub(channel)
        async for _ in poll(f"{name} has stored its KV cache"):
            if not (await stub.Describe(worker_pb2.DescribeRequest(), timeout=TIMEOUT_S)).checkpoints_pending:
                break


async def check_receipt(deployment: Deployment, turn: Locator) -> tuple[int, int]:
    """Compare a turn's token counts with the router's record. Return its reused and its computed tokens."""
    receipt = turn.locator(".receipt")
    (attempt,) = await recorded_attempts(deployment, await receipt.get_attribute("data-request"))
    usage = attempt.usage
    counts = [usage.cached_tokens - usage.restored_tokens, usage.restored_tokens, usage.computed_tokens]
    labels = [f"{count:,} {name}" for count, name in zip(counts, ("cached", "restored", "computed"), strict=True)]
    await expect(receipt.locator(".key")).to_have_text([re.compile(f"^{label}") for label in labels])
    return usage.cached_tokens, usage.computed_tokens


async def check_empty_cluster_and_enter_the_key(page: Page, key: str) -> None:
    await expect(page.locator("#workers tbody tr")).to_contain_text(["worker-0readytiny", "worker-1readytiny"])
    await expect(page.locator("#requests")).to_contain_text("No requests yet")
    await expect(page.locator("#chat-problem")).to_contain_text("needs a valid key (401)")
    await page.get_by_label("API key").fill(key)
    await page.get_by_role("button", name="Use key").click()
    await expect(page.get_by_label("Model")).to_have_value("tiny")


async def check_conversation_and_its_statistics(page: Page, deployment: Deployment) -> None:
    await page.get_by_label("Max tokens").fill("8")
    await route_only_to(page, deployment, "worker-0")
    cold, first_computed = await check_receipt(deployment, await send(page, "Tell me about the sea. " * 40))
    second = await send(page, "And the sky?")
    reused, second_computed = await check_receipt(deployment, second)
    assert cold == 0 and reused > second_computed

    await wait_for_checkpoints(deployment, "worker-0")
    await route_only_to(page, deployment, "worker-1")
    third = await send(page, "Go on.")
    restored, third_computed = await check_receipt(deployment, third)
    await third.get_by_role("button", name="Why this worker?").click()
    # The chunks are both on worker-0 and in the bucket, and measured costs decide between those tiers.
    assert re.search(r"[1-9][\d,]* restored \((peer|object)", await third.inner_text())
    await expect(page.locator("#decision")).to_contain_text(re.compile("worker-1 was .*(on a peer|object store)"))
    await expect(page.locator("#decision tr", has_text="✓")).to_contain_text("worker-1")

    computed = first_computed + second_computed + third_computed
    await expect(page.locator("#requests tbody tr")).to_have_count(3)
    await expect(page.locator("#ttft circle")).to_have_count(3)
    await expect(page.locator("#tiers tr", has_text="Computed").locator("td").nth(2)).to_have_text(f"{computed:,}")
    await page.locator("#requests tbody tr").last.click()
    await expect(page.locator("#decision")).to_contain_text("compute the whole input")

    top = json.loads((await run_segue(deployment, "top", "--json", role=Role.VIEWER)).stdout)["traffic"]
    assert top["hit_rate"] == pytest.approx((reused + restored) / (reused + restored + computed))
    assert top["tokens"]["peer"] + top["tokens"]["object"] == restored


async def check_markup_stays_text(page: Page) -> None:
    """The tiny model cannot be made to write HTML, so the browser supplies this answer, which also ends early."""
    event = f"data: {json.dumps({'choices': [{'delta': {'content': MARKUP}}]})}\n\n"
    await page.route("**/api/chat/completions", lambda route: route.fulfill(body=event), times=1)
    turn = await send(page, MARKUP)
    await expect(turn.locator("p")).to_contain_text([MARKUP, MARKUP, "The stream ended before"])
    await expect(turn.locator("img, b")).to_have_count(0)


async def paste(page: Page, png: bytes) -> str:
    """Paste an image from the clipboard into the message. Return the URL of its preview, once that is drawn."""
    preview = page.locator("#pasted img").nth(await page.locator("#pasted img").count())
    await page.context.grant_permissions(["clipboard-write"])
    await page.evaluate(
        """(bytes) => navigator.clipboard.write(
            [new ClipboardItem({"image/png": new Blob([Uint8Array.from(bytes)], {type: "image/png"})})])""",
        list(png),
    )
    await page.get_by_label("Message").press("ControlOrMeta+v")
    await preview.evaluate("(image) => image.decode()")
    return await preview.get_attribute("src")


async def check_pasted_images(page: Page) -> None:
    """The tiny model is text-only, so the ingress refuses the image, and the browser supplies the later answers."""
    await page.get_by_role("button", name="New chat").click()
    await page.get_by_label("Message").clear()
    removed = await paste(page, picture(64, 48, seed=1))
    url = await paste(page, picture(320, 200))
    await page.get_by_role("button", name="Remove this image").first.click()
    assert removed != url and base64.b64decode(url.removeprefix("data:image/png;base64,")).startswith(b"\x89PNG")
    await expect((await send(page, "")).locator(".problem")).to_contain_text("send a message without it")
    await expect(page.locator("#pasted img")).to_have_attribute("src", url)

    served = dict.fromkeys(("cached_tokens", "restored_tokens", "computed_tokens"), 0) | {"restored_by_tier": {}}
    event = f"data: {json.dumps({'choices': [{'delta': {'content': 'A fractal.'}}], 'segue': served})}\n\n"
    await page.route("**/api/chat/completions", lambda route: route.fulfill(body=event), times=2)
    await expect((await send(page, "What is this?")).locator(".question img")).to_have_attribute("src", url)
    await expect(page.locator("#pasted")).to_be_hidden()
    async with page.expect_request("**/api/chat/completions") as request:
        await send(page, "Why?")
    assert [message["content"] for message in (await request.value).post_data_json["messages"]] == [
        [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "What is this?"}],
        "A fractal.",
        "Why?",
    ]


async def test_every_view_shows_a_failover(tmp_path: Path) -> None:
    gate = OutputGate(tmp_path / "gate")
    with gate.on_all_workers():
        async with deploy_tiny(worker_settings={"engine_timeout_s": "600"}, restart=False) as live:
            command = [*SEGUE, "dashboard", "--url", live.cluster.base_url]
            async with start_process(command, env=cli_environment(live)) as process, open_page() as page:
                await page.goto((await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)).decode().split()[-1])
                await expect(page.locator("#requests")).to_contain_text("No requests yet")
                await expect(page.locator("#failover-panel")).to_be_hidden()
                await route_only_to(page, live, "worker-0")

                prompt = random_prompt(600, seed=4_712)
                await live.admin.wait_until_durable((await live.api.complete(prompt, max_tokens=1)).processed)
                gate.hold_at(HELD_AT)
                started = asyncio.Event()

                async def note_start(_: RecordedStream) -> None:
                    started.set()

                fields = {"max_tokens": 2 * HELD_AT, "ignore_eos": True}
                async with asyncio.TaskGroup() as tasks:
                    answer = tasks.create_task(record_stream(live, prompt, fields, note_start))
                    await asyncio.wait_for(started.wait(), TIMEOUT_S)
                    await withhold(live, "worker-1", resume=True)
                    await kill(live.cluster.workers["worker-0"].child)
                    gate.open()
                served = answer.result().served
                resumed = served["attempt_details"][-1]
                restored = resumed["restored_by_tier"]["object"]["tokens"]
                # The router can notice the stream's broken tunnel before the loss of the worker's last one.
                story = re.compile(
                    rf"After {resumed['resumed_at']} tokens?, (worker-0 was lost|the connection to worker-0 broke)\. "
                    r"The request continued on worker-1 after a pause of [\d.]+ m?s\. "
                    f"That worker restored {restored} tokens from the object store"
                )
                attempts = served["attempts"]

                row = page.locator("#failovers tbody tr")
                await expect(row).to_contain_text("worker-0 → worker-1completed")
                await expect(row).to_contain_text(story)
                await expect(page.locator("#requests tbody tr")).to_contain_text(
                    [f"worker-0 → worker-1completed failover{attempts}", "worker-0completed1"]
                )
                await expect(page.locator("#tiers tr", has_text="Object store")).to_contain_text(str(restored))
                await expect(page.locator("#workers tr", has_text="worker-0")).to_contain_text("lost")
                await expect(page.locator("#figures")).to_contain_text("1 of 2")
                await row.click()
                await expect(page.locator("#decision")).to_contain_text(story)
                await page.screenshot(path=tmp_path / "failover.png", full_page=True)

            request_id = served["request_id"]
            top = " ".join((await run_segue(live, "top", "--once")).stdout.split())
            assert "1 of 2 ready" in top and "worker-0 lost" in top
            assert re.search(rf"{request_id}: worker-0 → worker-1 \([\w-]+\), {attempts} attempts, longest pause", top)
            shown = " ".join((await run_segue(live, "decisions", "show", request_id)).stdout.split())
            assert shown.startswith(f"outcome completed attempts {attempts} total time") and story.search(shown)
            listed = await run_segue(live, "decisions", "list", "--reason", "failover", "--json")
            outcomes = {(each["request_id"], each["outcome"]) for each in json.loads(listed.stdout)}
            assert outcomes == {(request_id, "running"), (request_id, "completed")}


@pytest.mark.long
async def test_open_pages_recover_when_segue_up_restarts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One page is that of `segue up` itself, and the other that of a `segue dashboard` which outlives it."""
    monkeypatch.chdir(tmp_path)
    async with AsyncExitStack() as stack:
        pages = [await stack.enter_async_context(open_page())]
        pages.append(await pages[0].context.browser.new_page())
        async with segue_up("--workers", "1") as up:
            await pages[0].goto((await up.wait_for_output(r"dashboard +(\S+)"))[1])
            process = await stack.enter_async_context(start_process([*SEGUE, "dashboard"]))
            await pages[1].goto((await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)).decode().split()[-1])
            for page in pages:
                await expect(page.locator("#figures")).to_contain_text("1 of 1")
            await up.stop(signal.SIGINT)
        await expect(pages[0].locator("#problems")).to_contain_text("recovers when `segue up` runs again")
        await expect(pages[1].locator("#workers")).to_have_text("The router cannot be reached.")

        async with segue_up("--workers", "1") as up:
            await expect(pages[0]).to_have_url((await up.wait_for_output(r"dashboard +(\S+)"))[1])
            for page in pages:
                await expect(page.locator("#figures")).to_contain_text("1 of 1")
                await expect(page.locator("#problems")).to_be_hidden()
                await page.get_by_label("Max tokens").fill("4")
                request_id = await (await send(page, "Hello.")).locator(".receipt").get_attribute("data-request")
                await page.get_by_label("Request or response id").fill(f"chatcmpl-{request_id}")
                await page.keyboard.press("Enter")
            for page in pages:
                await expect(page.locator("#decision")).to_contain_text("completed 1 attempt")
            await up.stop(signal.SIGINT)


@pytest.mark.long
async def test_dashboard_from_first_visit_to_a_lost_router(tmp_path: Path) -> None:
    """The dashboard has a viewer's certificate, and the cluster requires API keys."""
    key = generate_key()
    keys_file = tmp_path / "keys.json"
    pki = Pki(tmp_path / "pki")
    keys_file.write_text(json.dumps({"keys": hashed({key: "alice"})}))
    async with deploy_tiny(tls_dir=pki.folder, ingress_settings={"keys_file": str(keys_file)}, restart=False) as live:
        command = [*SEGUE, "dashboard", "--url", live.cluster.base_url, "--api-key", "wrong"]
        async with start_process(command, env=cli_environment(live, Role.VIEWER)) as process, open_page() as page:
            link = (await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)).decode().split()[-1]
            await page.goto(link)
            await check_empty_cluster_and_enter_the_key(page, key)
            await check_conversation_and_its_statistics(page, live)
            await check_markup_stays_text(page)
            await check_pasted_images(page)

            live.cluster.routers[0].kill()
            await expect(page.locator("#problems")).to_contain_text(f"router at {live.cluster.router_target}")
            await expect(page.locator("#workers")).to_have_text("The router cannot be reached.")
            await expect(page.locator("#requests tbody tr")).to_have_count(3)

            process.send_signal(signal.SIGINT)
            _, stderr = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
            assert process.returncode == 0 and b"Traceback" not in stderr, stderr
            await expect(page.locator("#problems")).to_contain_text("server does not answer")
