"""A rolling upgrade from the previous release, and its rollback, fail no request (docs/operate.md, "Upgrades").

As in Kubernetes, a service's new process becomes ready before the old one gets SIGTERM. Short requests run all the
time. A stream and a background response are held unfinished across each replacement. No client retries.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx2
import pytest

from segue_cli.api_client import Answer, ApiClient, DeltaCallback
from segue_cli.embedded.children import Child, Supervisor
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.models import default_cache, prepare
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.e2e.support import SAMPLED, TIMEOUT_S, print_log, random_prompt
from tests.support.deployment import RELAXED_ROUTER_SETTINGS
from tests.support.keys import toml_entries
from tests.support.output_gate import OutputGate
from tests.support.paths import REPO_ROOT
from tests.support.polling import until
from tests.support.processes import run_command

pytestmark = pytest.mark.long

Json = dict[str, Any]

RELEASE = "31b4f516"
CURRENT = "current"
UPGRADE_ORDER = ("catalog", "worker", "router", "ingress")
TENANTS_BY_KEY = {"alice-key": "alice", "bob-key": "bob"}

# Lengths of output, in tokens. Short requests end before the gate, and a long stream before a long response.
SHORT_TOKENS = 4
HELD_AT = 8
STREAM_TOKENS = 16
BACKGROUND_TOKENS = 32


@pytest.fixture
async def release_env(tmp_path: Path) -> dict[str, str]:
    """The variables with which this Python runs the release's code, which is taken from git."""
    archive = tmp_path / "release.tar"
    result = await run_command(["git", "archive", f"--output={archive}", RELEASE], TIMEOUT_S, cwd=REPO_ROOT)
    if result.code != 0:
        pytest.fail(
            f"this test needs the commit {RELEASE} from git's history. In a shallow clone, run "
            f"`git fetch --unshallow`. git said: {result.stderr}",
            pytrace=False,
        )
    root = tmp_path / RELEASE
    await asyncio.to_thread(shutil.unpack_archive, archive, root, filter="data")
    folders = [root, root / "libs", root / "cli", *(root / "services" / service for service in UPGRADE_ORDER)]
    env = {"PYTHONPATH": os.pathsep.join(map(str, folders)), "PYTHONSAFEPATH": "1"}

    modules = ["segue", "tests.support.paths", *(f"segue_{service}" for service in UPGRADE_ORDER)]
    script = f"from importlib.util import find_spec; print(*(find_spec(name).origin for name in {modules}), sep='\\n')"
    found = await run_command([sys.executable, "-c", script], TIMEOUT_S, env=os.environ | env)
    assert [Path(line).is_relative_to(root) for line in found.stdout.splitlines()] == [True] * len(modules), found
    return env


class MixedCluster:
    """Runs each service from either version. Each version has its own addresses, and every process knows both."""

    def __init__(self, supervisor: Supervisor, folder: Path, release_env: dict[str, str]) -> None:
        self.gate = OutputGate(folder / "gate")
        self.gate.open()
        self.processes: dict[tuple[str, str], Child] = {}  # By service and version.
        self._supervisor = supervisor
        self._folder = folder
        self._release_env = release_env
        self._settings: dict[str, dict[str, str]] = {}
        self._addresses = {
            service: {RELEASE: ServiceAddress.allocate(), CURRENT: ServiceAddress.allocate()}
            for service in UPGRADE_ORDER
        }
        self.serving = dict.fromkeys(UPGRADE_ORDER, RELEASE)  # The version of each service's newest ready process.

    @property
    def base_url(self) -> str:
        """The API of the newest ready ingress, to which a load balancer would send new requests."""
        return f"http://{self._addresses['ingress'][self.serving['ingress']].target}/v1"

    async def start(self) -> None:
        """Start the stores, and the release's services."""
        etcd = EtcdServer.in_dir(self._folder / "etcd")
        s3 = MinioServer.in_dir(self._folder / "s3")
        await asyncio.gather(*(self._supervisor.start(store.spec(restart=False)) for store in (etcd, s3)))
        model = await prepare("tiny", default_cache(), lambda _step, _fraction: None, "echo")
        keys_file = self._folder / "keys.toml"
        keys_file.write_text("[keys]\n" + toml_entries(TENANTS_BY_KEY))

        catalogs = {"catalog": self._targets("catalog")}
        self._settings = {
            # The chart has this delay too. The release's ingresses need it, because they repeat no call to a catalog.
            "catalog": {**etcd.service_settings, **s3.service_settings, "shutdown_delay_s": "10"},
            # A closed gate is not a hung engine.
            "worker": {**catalogs, "engine": "echo", "model": str(model), "engine_timeout_s": "600"},
            "router": {**catalogs, **RELAXED_ROUTER_SETTINGS, "max_queue_wait_s": "86400", "shutdown_grace_s": "1"},
            "ingress": {
                **catalogs,
                "routers": self._targets("router"),
                "keys_file": str(keys_file),
                "tenant_secret": "ab" * 32,
                "router_wait_s": "120",  # This stands in for the 45 s for which the chart delays a router's SIGTERM.
            },
        }
        await self.add("catalog", RELEASE)
        await asyncio.gather(*(self.add(service, RELEASE) for service in ("worker", "router", "ingress")))

    async def add(self, service: str, version: str) -> None:
        """Start a process, and wait until it is ready."""
        name = f"{service}-{version}"
        settings = self._settings[service]
        if service == "worker":
            settings = {**settings, "worker_id": name, "served_model_name": "echo"}
        spec = service_spec(service, self._addresses[service][version], settings, name=name, restart=False)
        if service == "worker":
            spec = self.gate.wrap(spec)
        if version == RELEASE:
            # A command that ends with a flag is not given to the fork server, which has imported the current code.
            argv = (*spec.argv, "--startup-wait-s=600")
            spec = replace(spec, argv=argv, env={**spec.env, **self._release_env})
        self.processes[service, version] = await self._supervisor.start(spec)
        self.serving[service] = version

    def _targets(self, service: str) -> str:
        return ",".join(address.target for address in self._addresses[service].values())


class Client:
    """One tenant's requests. Each method raises an error if a request fails."""

    def __init__(self, cluster: MixedCluster, http: httpx2.AsyncClient) -> None:
        self._cluster = cluster
        self._http = http

    async def call(self, path: str, body: Json | None = None) -> Json:
        response = await self._http.request("POST" if body else "GET", self._cluster.base_url + path, json=body)
        assert response.status_code == 200, response.text
        return response.json()

    async def stream(self, tokens: int, on_delta: DeltaCallback | None = None) -> Answer:
        api = ApiClient(self._cluster.base_url, "echo", self._http)
        return await api.complete(random_prompt(40, seed=0)[1:], tokens, {**SAMPLED, "ignore_eos": True}, on_delta)

    async def respond(self, tokens: int, **fields: object) -> Json:
        body = {"model": "echo", "input": "Tell a story about the sea.", "temperature": 0, "ignore_eos": True}
        return await self.call("/responses", {**body, "max_output_tokens": tokens, **fields})

    async def wait_for_stored_output(self, response: Json) -> None:
        url = f"{self._cluster.base_url}/responses/{response['id']}?stream=true"
        async with self._http.stream("GET", url) as events:
            async for line in events.raise_for_status().aiter_lines():
                if line == "event: response.output_text.delta":
                    return
        raise AssertionError("the response ended without output")

    async def wait_for_end(self, response: Json) -> Json:
        async for _ in poll("the background response has ended", interval_s=0.2):
            response = await self.call(f"/responses/{response['id']}")
            if response["status"] not in ("queued", "in_progress"):
                break
        return response


def text_of(response: Json) -> str:
    assert response["error"] is None
    return response["output"][0]["content"][0]["text"]


@asynccontextmanager
async def short_requests(client: Client) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Repeat each kind of request during the block, and compare its answers with the first.

    Yields:
        A function that waits until every kind has begun and finished once more.
    """
    previous = await client.respond(SHORT_TOKENS)

    async def stream() -> object:
        return (await client.stream(SHORT_TOKENS)).served.token_ids

    async def stored_response() -> object:
        """Read and continue the previous round's response, which another version may have stored."""
        nonlocal previous
        read = await client.call(f"/responses/{previous['id']}")
        next_turn = await client.respond(SHORT_TOKENS, previous_response_id=previous["id"])
        previous = await client.respond(SHORT_TOKENS)
        return text_of(read), text_of(next_turn), next_turn["usage"]["input_tokens"]

    async def background_response() -> object:
        return text_of(await client.wait_for_end(await client.respond(SHORT_TOKENS, background=True)))

    rounds = dict.fromkeys((stream, stored_response, background_response), 0)
    is_running = True

    async def repeat(request: Callable[[], Awaitable[object]]) -> None:
        expected = await request()
        while is_running:
            assert await request() == expected
            rounds[request] += 1
            await asyncio.sleep(0.1)

    async def next_round() -> None:
        before = dict(rounds)  # The round that is running may have begun earlier, so wait for two.
        await until(lambda: all(rounds[kind] >= before[kind] + 2 for kind in rounds), timeout_s=TIMEOUT_S)

    async with asyncio.TaskGroup() as tasks:
        for request in rounds:
            tasks.create_task(repeat(request))
        await next_round()
        yield next_round
        is_running = False
    print("rounds:", {request.__name__: count for request, count in rounds.items()})


async def replace_service(
    cluster: MixedCluster, service: str, version: str, client: Client, next_round: Callable[[], Awaitable[None]]
) -> tuple[Answer, Json]:
    """Replace a service's process, and return a stream and a background response that were running meanwhile."""
    old = cluster.processes[service, cluster.serving[service]]
    worker = f"worker-{cluster.serving['worker']}"
    print(f"replacing {old.spec.name} with {service}-{version}")
    has_begun = asyncio.Event()

    async def note_delta(_deltas: int) -> None:
        has_begun.set()

    cluster.gate.hold_at(HELD_AT, worker)
    async with asyncio.TaskGroup() as tasks:
        stream = tasks.create_task(client.stream(STREAM_TOKENS, note_delta))
        response = await client.respond(BACKGROUND_TOKENS, background=True)
        await client.wait_for_stored_output(response)
        await has_begun.wait()

        await cluster.add(service, version)
        await next_round()
        old.request_stop()
        if service == "ingress":  # Its streams cannot move, so it waits for them.
            cluster.gate.hold_at(STREAM_TOKENS, worker)
        await old.wait_ended(TIMEOUT_S)
        assert old.exit_code == 0
        await next_round()
        cluster.gate.open()
    return stream.result(), await client.wait_for_end(response)


async def test_an_upgrade_and_its_rollback_fail_no_request(release_env: dict[str, str], tmp_path: Path) -> None:
    upgrade = [(service, CURRENT) for service in UPGRADE_ORDER]
    rollback = [(service, RELEASE) for service in reversed(UPGRADE_ORDER)]
    # Reusing an idle connection would race with the ingress, which closes it when it stops.
    options = {"timeout": TIMEOUT_S, "limits": httpx2.Limits(max_keepalive_connections=0)}
    async with (
        Supervisor(print_log) as supervisor,
        httpx2.AsyncClient(headers={"x-api-key": "alice-key"}, **options) as alice_http,
        httpx2.AsyncClient(headers={"x-api-key": "bob-key"}, **options) as bob_http,
    ):
        cluster = MixedCluster(supervisor, tmp_path, release_env)
        await cluster.start()
        alice = Client(cluster, alice_http)
        bob = Client(cluster, bob_http)
        async for _ in poll("the API lists the model"):
            if (await alice.call("/models"))["data"]:
                break
        expected_tokens = (await alice.stream(STREAM_TOKENS)).served.token_ids
        responses = [await alice.respond(BACKGROUND_TOKENS)]
        expected_text = text_of(responses[0])

        async with short_requests(bob) as next_round:
            for service, version in upgrade + rollback:
                stream, response = await replace_service(cluster, service, version, alice, next_round)
                assert stream.served.token_ids == expected_tokens
                if service == "worker":
                    assert {attempt.worker for attempt in stream.served.attempt_details} == {
                        f"worker-{RELEASE}",
                        f"worker-{CURRENT}",
                    }
                if service == "ingress":  # The response lists only the attempts of the ingress that finished it.
                    assert response["segue"]["attempt_details"][0]["resumed_at"] > 0

                responses.append(response)
                for stored in responses:
                    assert text_of(await alice.call(f"/responses/{stored['id']}")) == expected_text

        for child in supervisor.children:
            child.kill()  # An orderly stop would wait for the catalog's delay once more.
