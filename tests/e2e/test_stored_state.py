"""What an earlier release has stored opens whole. `stored_state` has the archives, and says how to add one."""

from __future__ import annotations

import asyncio
import json
import signal
import tarfile
from base64 import b64decode
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from segue.continuation.tenancy import DEFAULT_TENANT
from segue.contracts.v1 import catalog_pb2, catalog_pb2_grpc, chunks_pb2, common_pb2, worker_pb2, worker_pb2_grpc
from segue.s3.async_client import AsyncS3Client
from segue.s3.settings import S3Config
from segue.service.access import Role
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Put
from segue_cli.admin_client import describe
from segue_cli.embedded.children import ChildSpec, Supervisor
from segue_cli.embedded.cluster import Cluster
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import service_spec
from segue_cli.embedded.stranded import stranded_note
from segue_cli.exactness import Generation, ReferenceModel
from segue_worker.kv_transfer.tiers.ssd.erasure import read_applied_purges
from tests.e2e.stored_state import seeing_echo
from tests.e2e.support import TIMEOUT_S, deploy_tiny, run_segue
from tests.e2e.test_up import segue_up
from tests.support.deployment import Deployment
from tests.support.engines import DEVICE
from tests.support.router_client import Tenant, generate_request
from tests.support.wrapping import wrap_spec

pytestmark = pytest.mark.slow

Json = dict[str, Any]

ARCHIVES = sorted(Path(__file__).with_name("stored_state").glob("*.tar.xz"))
# An archive grows older than the default retention.
KEEP_EVERYTHING = {"RESPONSE_DAYS": "36500", "DECISION_DAYS": "36500", "GC_IDLE_HOURS": "0"}


@dataclass
class OldState:
    """A state folder with an archive's contents, the archive's files by name, and its `expected.json`."""

    folder: Path
    files: dict[str, bytes]
    expected: Json


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.xz"))
async def old(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> OldState:
    for name, value in KEEP_EVERYTHING.items():
        monkeypatch.setenv(f"SEGUE_CATALOG_{name}", value)
    with tarfile.open(request.param) as archive:
        files = {entry.name: archive.extractfile(entry).read() for entry in archive}
        archive.extractall(tmp_path, filter=lambda entry, _: entry if entry.name.startswith("folder/") else None)
    folder = tmp_path / "folder"
    for path in folder.rglob("*"):
        path.touch()  # The archive has no dates.

    etcd = EtcdServer.in_dir(folder / "etcd")
    s3 = MinioServer.in_dir(folder / "s3")
    async with Supervisor() as supervisor:
        await asyncio.gather(supervisor.start(etcd.spec()), supervisor.start(s3.spec()))
        await fill_etcd(etcd, json.loads(files["etcd.json"]))
        await fill_bucket(s3, files)
    return OldState(folder, files, json.loads(files["expected.json"]))


async def fill_etcd(server: EtcdServer, entries: list[Json]) -> None:
    etcd = EtcdClient(server.endpoint, timeout_s=TIMEOUT_S)
    for entry in entries:
        lease, _ = await etcd.grant_lease(3) if entry["leased"] else (0, 0)
        await etcd.transact(success=[Put(b64decode(entry["key"]), b64decode(entry["value"]), lease)])
    await etcd.close()


async def fill_bucket(server: MinioServer, files: dict[str, bytes]) -> None:
    config = S3Config(server.endpoint, server.bucket, server.access_key, server.secret_key)
    bucket = AsyncS3Client(config, timeout_s=TIMEOUT_S)
    for name, data in files.items():
        if name.startswith("bucket/"):
            await bucket.put(name.removeprefix("bucket/"), data)
    await bucket.close()


def without_new_fields(new: Any, old: Any) -> Any:
    """Return a JSON value without the fields that `old` lacks, because a later release may add some."""
    if isinstance(new, dict) and isinstance(old, dict):
        return {name: without_new_fields(value, old[name]) for name, value in new.items() if name in old}
    if isinstance(new, list) and isinstance(old, list) and len(new) == len(old):
        return list(map(without_new_fields, new, old, strict=True))
    return new


def assert_same(new: Any, old: Any) -> None:
    assert without_new_fields(new, old) == old


async def assert_catalog_answers_as_before(cluster: Cluster, calls: list[Json]) -> None:
    """Check the models, the chunks, the routing decisions, the purges, the retention limits and the quota."""
    async with cluster.open_channel(cluster.catalog_target, Role.CATALOG) as channel:
        catalog = catalog_pb2_grpc.CatalogStub(channel)
        for call in calls:
            method = catalog_pb2.DESCRIPTOR.services_by_name["Catalog"].methods_by_name[call["method"]]
            request = GetMessageClass(method.input_type).FromString(b64decode(call["request"]))
            reply = await getattr(catalog, method.name)(request, timeout=TIMEOUT_S)
            assert_same(MessageToDict(reply), MessageToDict(type(reply).FromString(b64decode(call["reply"]))))


async def segue_json(deployment: Deployment, *arguments: str) -> Any:
    result = await run_segue(deployment, *arguments, "--json")
    assert result.code == 0, result.output
    return json.loads(result.stdout)


async def assert_keys_work(deployment: Deployment, old: OldState) -> None:
    listed = await segue_json(deployment, "keys", "list", "--file", str(old.folder / "keys.toml"))
    assert_same(listed, old.expected["tenants"])

    url = f"{deployment.cluster.base_url}/completions"
    body = {"model": "tiny", "prompt": "Hi", "max_tokens": 1}
    limited = await deployment.http.post(url, json=body, headers={"x-api-key": old.expected["keys"]["alice"]})
    assert (limited.status_code, limited.headers["x-ratelimit-limit-requests"]) == (200, "60")
    revoked = await deployment.http.post(url, json=body, headers={"x-api-key": old.expected["keys"]["bob"]})
    assert revoked.status_code == 401

    if "carol" in old.expected["keys"]:  # In f5b4f2df, a tenant could not be limited to some models.
        headers = {"x-api-key": old.expected["keys"]["carol"]}
        models = await deployment.http.get(f"{deployment.cluster.base_url}/models", headers=headers)
        assert [model["id"] for model in models.raise_for_status().json()["data"]] == ["seeing"]


async def assert_responses_are_whole(deployment: Deployment, expected: Json) -> None:
    http = deployment.http
    url = deployment.cluster.base_url
    for path, answer in expected["api"].items():
        assert_same((await http.get(url + path)).json(), answer)
    for response_id, events in expected["events"].items():
        lines = (await http.get(f"{url}/responses/{response_id}?stream=true")).text.splitlines()
        assert_same([json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")], events)

    # A lost item would shorten the prompt, and a lost image would become a note of another length.
    for turn in expected["next_turns"]:
        response = await http.post(f"{url}/responses", json={**turn["body"], "max_output_tokens": 1})
        assert response.raise_for_status().json()["usage"]["input_tokens"] == turn["input_tokens"]


async def assert_running_response_finishes(deployment: Deployment, running: Json) -> None:
    """The response needs its record in etcd, its journal, its spill, and a bundle that no worker has any more."""
    url = f"{deployment.cluster.base_url}/responses/{running['id']}"
    async for _ in poll("the background response has ended"):
        response = (await deployment.http.get(url)).raise_for_status().json()
        if response["status"] not in ("queued", "in_progress"):
            break
    assert response["error"] is None
    assert response["output"][0]["content"][0]["text"] == running["text"]
    assert response["segue"]["attempt_details"][0]["resumed_at"] == running["stored_tokens"]


async def assert_ssd_tier_restores(deployment: Deployment, old: OldState, reference: ReferenceModel) -> None:
    worker = deployment.cluster.workers["worker-0"]
    endpoint = (await describe(worker.target)).endpoint
    assert endpoint.volume_id == old.files["folder/workers/worker-0/node"].decode()

    tenant = Tenant(DEFAULT_TENANT, deployment.cluster.tenant_secret)
    prompt = [*old.expected["cached_prompt"], 7, 8, 9]
    lookup = chunks_pb2.LookupRequest(fingerprint=endpoint.models[0], tenant_salt=tenant.salt, tokens=prompt)
    stored = await deployment.admin.catalog.Lookup(lookup, timeout=TIMEOUT_S)
    chain = [*stored.entries, stored.tail]
    # The worker is called directly, because a router may decide that recomputing so few tokens is faster.
    request = generate_request("tiny", tenant, prompt, max_tokens=8, deadline_ms=120_000).request
    async with grpc.aio.insecure_channel(worker.target) as channel:
        stub = worker_pb2_grpc.WorkerStub(channel)
        call = stub.Generate(worker_pb2.WorkerGenerateRequest(request=request, chain=chain), timeout=TIMEOUT_S)
        events = [event async for event in call]

    restored = {part.tier: part.tokens for part in events[-1].result.usage.restored_by_tier}
    assert restored == {common_pb2.TIER_SSD: len(old.expected["cached_prompt"])}
    output = [token for event in events for token in (*event.delta.tokens, *event.run.tokens)]
    assert not await reference.errors([Generation("restored", prompt, output)])


@pytest.mark.skipif(DEVICE != "cpu", reason="unsupported here: the archives have the KV cache of a CPU")
async def test_the_state_of_an_earlier_release_opens_whole(
    old: OldState, reference: ReferenceModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    purges = json.loads(old.files["folder/workers/worker-0/purges"])
    assert purges and read_applied_purges(old.folder / "workers/worker-0") == purges
    start_catalog = Cluster._start_catalog

    async def start_and_check_catalog(cluster: Cluster, *arguments: Any) -> None:
        await start_catalog(cluster, *arguments)
        await assert_catalog_answers_as_before(cluster, old.expected["catalog"])  # No other service has written yet.

    def spec(service: str, address: Any, settings: dict[str, str], **options: Any) -> ChildSpec:
        if settings.get("worker_id") == "worker-1":
            child = service_spec(service, address, settings | seeing_echo.SETTINGS, **options)
            return wrap_spec(child, seeing_echo.__name__)
        return service_spec(service, address, settings, **options)

    monkeypatch.setattr(Cluster, "_start_catalog", start_and_check_catalog)
    monkeypatch.setattr("segue_cli.embedded.cluster.service_spec", spec)
    keys = {"keys_file": str(old.folder / "keys.toml")}
    async with deploy_tiny(state=old.folder, ingress_settings=keys) as deployment:
        deployment.http.headers["x-api-key"] = old.files["folder/api.key"].decode().strip()
        for name, value in deployment.cluster.s3_server.service_settings.items():
            monkeypatch.setenv(f"SEGUE_CATALOG_{name.upper()}", value)
        assert not await stranded_note(deployment.cluster)
        # A collection comes first, so that the other checks notice if it takes old data for garbage.
        await segue_json(deployment, "cache", "gc")
        await segue_json(deployment, "cache", "verify")
        await assert_ssd_tier_restores(deployment, old, reference)
        await assert_keys_work(deployment, old)
        await assert_responses_are_whole(deployment, old.expected)
        await assert_running_response_finishes(deployment, old.expected["running"])


async def test_segue_up_warns_if_a_background_response_needs_another_model(old: OldState) -> None:
    async with segue_up("--workers", "1", "--state", str(old.folder)) as up:
        await up.wait_for_output(r"Warning: 1 background response waits for the model tiny, .*\n.*--model")
        assert old.files["folder/api.key"].decode().strip() in up.output
        assert await up.stop(signal.SIGINT) == 0
