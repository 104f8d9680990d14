"""Workers bring their tokenizer and chat template into a running cluster, and change them in a rollout."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2
import pytest

from segue_cli.admin_client import describe, read_metric
from segue_cli.api_client import ApiClient, StreamBrokenError
from segue_cli.embedded.children import Child, Supervisor
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.e2e.support import print_log
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, Deployment, deploy
from tests.support.random_models import take_out_tokenizer

pytestmark = [pytest.mark.slow, pytest.mark.long]


@dataclass
class Rollout:
    """A cluster to which a test adds workers."""

    deployment: Deployment
    supervisor: Supervisor
    scratch: Path

    async def add_worker(self, worker_id: str, model: str, folder: Path, **settings: str) -> tuple[Child, str]:
        """Return the worker's process and address, once it has registered."""
        cluster = self.deployment.cluster
        address = ServiceAddress.allocate()
        own = {"worker_id": worker_id, "served_model_name": model, "model": str(folder), "engine": "echo"}
        settings = {**own, "catalog": cluster.catalog_target, **cluster.s3_server.service_settings, **settings}
        child = await self.supervisor.start(service_spec("worker", address, settings, name=worker_id, restart=False))
        await self.deployment.admin.wait_for_worker(worker_id)
        return child, address.target

    def template(self, text: str) -> str:
        """Write a chat template that renders `text`, a colon and the first message, and return its path."""
        path = self.scratch / f"{len(list(self.scratch.iterdir()))}.jinja"
        path.write_text(text + ":{{ messages[0].content }}")
        return str(path)

    def swapped_folder(self) -> Path:
        """Return a copy of the tiny model whose tokenizer has the ids of the digits and of ten letters swapped."""
        folder = Path(shutil.copytree(self.deployment.model_folder, self.scratch / "swapped"))
        tokenizer = json.loads((folder / "tokenizer.json").read_text())
        vocab = tokenizer["model"]["vocab"]
        for digit, letter in zip("0123456789", "abcdefghij", strict=True):
            vocab[digit], vocab[letter] = vocab[letter], vocab[digit]
        (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
        return folder

    async def post(self, path: str, model: str, **body: Any) -> httpx2.Response:
        url = self.deployment.cluster.base_url.removesuffix("/v1") + path
        return await self.deployment.http.post(url, json={"model": model, **body})

    async def wait_for_prompt(self, model: str, expected: str) -> None:
        """Wait until the ingress renders a chat with the `template` whose text is `expected`."""
        async for _ in poll(f"{model} renders {expected!r}"):
            messages = [{"role": "user", "content": "hi"}]
            response = await self.post("/tokenize", model, messages=messages, return_token_strs=True)
            if "".join(response.json().get("token_strs", ())) == f"{expected}:hi":
                return


@pytest.fixture(scope="module")
async def echo_deployment() -> AsyncIterator[Deployment]:
    async with deploy(engine="echo", workers=1, router_settings=RELAXED_ROUTER_SETTINGS, sink=print_log) as echo:
        yield echo


@pytest.fixture
async def rollout(echo_deployment: Deployment, tmp_path: Path) -> AsyncIterator[Rollout]:
    async with Supervisor(print_log) as supervisor:
        yield Rollout(echo_deployment, supervisor, tmp_path)


async def test_models_join_a_running_cluster_and_outlive_their_workers(rollout: Rollout) -> None:
    deployment = rollout.deployment
    folder = rollout.deployment.model_folder
    ingress = deployment.cluster.ingress
    dated = rollout.template("{{ strftime_now('%Y') }}")
    await asyncio.gather(
        rollout.add_worker(
            "added", "added", folder, chat_template=dated, chat_template_date="1999-01-01", aliases="claude-*,x"
        ),
        rollout.add_worker("broken", "broken", folder, chat_template=rollout.template("{% if %}")),
    )
    await rollout.wait_for_prompt("added", "1999")
    answer = await ApiClient(deployment.cluster.base_url, "added", deployment.http).complete([50, 51], 4)
    assert answer.served.token_ids == [50, 51, 50, 51] and ingress.restarts == 0
    aliased = (await rollout.post("/v1/completions", "claude-opus", prompt="hi", max_tokens=1)).json()
    assert (aliased["model"], aliased["segue"]["worker"]) == ("added", "added")
    async for _ in poll("the ingress knows the broken model"):
        refused = await rollout.post("/v1/completions", "broken", prompt="hi")
        if refused.status_code != 404:
            break
    assert refused.status_code == 503 and "the chat template is invalid" in refused.text

    await rollout.supervisor.stop_all()
    ingress.kill()
    await ingress.wait_restarted(1)
    listed = (await deployment.http.get(f"{deployment.cluster.base_url}/models")).json()["data"]
    assert {"added", "broken", "echo"} <= {model["id"] for model in listed}
    assert (await deployment.http.get(f"{deployment.cluster.base_url}/models/claude-opus")).json()["id"] == "added"
    await rollout.wait_for_prompt("added", "1999")
    await deployment.api.complete([50, 51], max_tokens=4)

    # Only a new worker can repair the bundle, so the request waits, and an autoscaler sees it.
    async with asyncio.TaskGroup() as tasks:
        waiting = tasks.create_task(rollout.post("/v1/completions", "broken", prompt="hi", max_tokens=1))
        metric = deployment.cluster.metrics_urls["ingress"], "segue_ingress_model_requests_in_flight"
        async for _ in poll("the request counts as demand"):
            if await read_metric(deployment.http, *metric, model_name="broken") == 1:
                break
        await rollout.add_worker("repaired", "broken", folder)
    assert waiting.result().raise_for_status().json()["segue"]["worker"] == "repaired"

    await rollout.add_worker(
        "successor", "successor", folder, chat_template=rollout.template("new"), aliases="claude-*"
    )
    await rollout.wait_for_prompt("claude-opus", "new")


async def test_ids_never_run_on_a_worker_with_the_same_weights_and_another_tokenizer(rollout: Rollout) -> None:
    native = {"engine": "native", "device": "cpu", "threads": "1", "kv_cache_bytes": "16MiB"}
    folders = {"original": rollout.deployment.model_folder, "swapped": rollout.swapped_folder()}
    settings = {"original": native, "swapped": native | {"tokenizer": str(take_out_tokenizer(folders["swapped"]))}}
    workers = await asyncio.gather(
        *(
            rollout.add_worker(name, "tiny", folder, chat_template=rollout.template(name), **settings[name])
            for name, folder in folders.items()
        )
    )
    endpoints = [(await describe(target)).endpoint for _, target in workers]
    assert endpoints[0].models == endpoints[1].models

    for endpoint, (child, _) in sorted(zip(endpoints, workers, strict=True), key=lambda pair: -pair[0].epoch):
        await rollout.wait_for_prompt("tiny", endpoint.worker)
        body = {"max_tokens": 8, "structured_outputs": {"regex": "[0-9]{4}"}}
        responses = await asyncio.gather(
            *(rollout.post("/v1/completions", "tiny", prompt=f"number {i}", **body) for i in range(16))
        )
        for answer in (response.raise_for_status().json() for response in responses):
            assert re.fullmatch("[0-9]{4}", answer["choices"][0]["text"])
            assert answer["segue"]["worker"] == endpoint.worker
        await rollout.supervisor.stop(child)


async def test_a_stream_follows_a_new_template_but_not_a_new_tokenizer(rollout: Rollout) -> None:
    deployment = rollout.deployment
    folder = rollout.deployment.model_folder
    api = ApiClient(deployment.cluster.base_url, "mixed", deployment.http)
    swapped = rollout.swapped_folder()

    async def add(name: str, source: Path) -> Child:
        template = rollout.template(name)
        child, _ = await rollout.add_worker(
            name, "mixed", source, chat_template=template, echo_decode_ms="20", shutdown_grace_s="3"
        )
        await rollout.wait_for_prompt("mixed", name)
        return child

    async def start_stream() -> asyncio.Task[Any]:
        """Start an answer that runs for over ten minutes."""

        async def count(*_: object) -> None:
            nonlocal deltas
            deltas += 1

        return asyncio.create_task(api.complete([50, 51, 52], max_tokens=32_000, on_delta=count))

    async def assert_progress() -> None:
        before = deltas
        async for _ in poll("the stream continues"):
            assert not stream.done(), stream.result()
            if deltas > before + 50:
                return

    deltas = 0
    first = await add("first", folder)
    stream = await start_stream()
    await assert_progress()
    second = await add("second", folder)
    await add("swapped", swapped)
    first.kill()
    await first.wait_crashed()
    await assert_progress()
    assert (await api.complete([50], max_tokens=4)).served.worker == "swapped"

    await rollout.supervisor.stop(second)
    with pytest.raises(StreamBrokenError, match="have been replaced"):
        await asyncio.wait_for(stream, 120)
