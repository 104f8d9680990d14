"""Let a release store one of everything, and write the archive: `python write.py ARCHIVE`.

`make stored-state` puts a checkout of that release on PYTHONPATH. All imports, including `tests`, come from there,
except for this folder's two wrappers. `worker-0` has the tiny model, and `worker-1` takes images.
"""

from __future__ import annotations

import asyncio
import base64
import io
import json
import os
import signal
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

import seeing_echo

from segue.continuation import tenancy
from segue.contracts.v1 import chunks_pb2, cleanup_pb2, decisions_pb2, maintenance_pb2, registration_pb2, responses_pb2
from segue.contracts.v1.background_pb2 import OutputPosition, ReadBackgroundRequest
from segue.s3.async_client import AsyncS3Client
from segue.s3.settings import S3Config
from segue_catalog.etcd.client import EtcdClient
from segue_cli.api_client import ApiClient
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.cluster import Cluster
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import service_spec
from segue_cli.embedded.state import load_api_key
from segue_cli.embedded.tls import issue_certificates
from tests.e2e.support import TIMEOUT_S, deploy_tiny, random_prompt, run_segue
from tests.support.deployment import Deployment
from tests.support.output_gate import OutputGate
from tests.support.paths import REPO_ROOT
from tests.support.router_client import Tenant
from tests.support.vision_models import picture
from tests.support.wrapping import wrap_spec

Json = dict[str, Any]

SPILLED_TOKENS = 8
STORED_TOKENS = 12
OUTPUT_TOKENS = 24
GREEDY = {"temperature": 0, "max_output_tokens": OUTPUT_TOKENS, "ignore_eos": True}
TOOL_LOOP = [
    {"role": "user", "content": "Is it cold in Zürich?"},
    {"type": "function_call", "call_id": "call_1", "name": "weather", "arguments": '{"city": "Zürich"}'},
    {"type": "function_call_output", "call_id": "call_1", "output": "3 °C"},
]


class Writer:
    """Uses a running cluster, and records in `expected` what a later release must answer."""

    def __init__(self, deployment: Deployment, gate: OutputGate, api_key: str) -> None:
        self.deployment = deployment
        self.cluster = deployment.cluster
        self.catalog = deployment.admin.catalog
        self.gate = gate
        self.expected: Json = {"api": {}, "catalog": []}
        deployment.http.headers["x-api-key"] = api_key

    async def segue(self, *arguments: str) -> str:
        result = await run_segue(self.deployment, *arguments)
        assert result.code == 0, result.output
        return result.stdout.strip()

    async def post(self, path: str, **body: object) -> Json:
        return (await self.deployment.http.post(self.cluster.base_url + path, json=body)).raise_for_status().json()

    async def get(self, path: str) -> Json:
        return (await self.deployment.http.get(self.cluster.base_url + path)).raise_for_status().json()

    def owner(self, tenant: str) -> str:
        return tenancy.owner(Tenant(tenant, self.cluster.tenant_secret).salt)

    async def store_keys_and_cleanup_rules(self) -> None:
        file = ("--file", str(self.cluster.spec.state / "keys.toml"))
        self.expected["keys"] = {name: await self.segue("keys", "create", name, *file) for name in ("alice", "bob")}
        rates = ("--requests-per-minute", "60", "--tokens-per-minute", "100000", "--concurrent-requests", "4")
        await self.segue("keys", "limit", "alice", *rates, "--stored-response-bytes", "1GiB", *file)
        await self.segue("keys", "revoke", "--tenant", "bob", *file)
        self.expected["keys"]["carol"] = await self.segue("keys", "create", "carol", "--expires", "2099-01-01", *file)
        await self.segue("keys", "limit", "carol", "--models", "seeing", *file)
        self.expected["tenants"] = json.loads(await self.segue("keys", "list", "--json", *file))

        retention = maintenance_pb2.Retention(owner=self.owner("alice"), idle_hours=48, max_age_hours=96)
        await self.catalog.SetRetention(maintenance_pb2.SetRetentionRequest(retention=retention), timeout=TIMEOUT_S)
        await self.segue("cache", "purge", self.owner("bob"), "--yes")

    async def store_kv_cache(self) -> None:
        """Store one chunk and a tail."""
        tokens = random_prompt(256 + 16, seed=1)
        await self.post("/completions", model="tiny", prompt=tokens, max_tokens=1)
        await self.deployment.admin.wait_until_durable(tokens, self.cluster.workers["worker-0"].target)
        self.expected["cached_prompt"] = tokens

    async def store_failover(self) -> None:
        """Kill the echo worker under a stream, which its next process completes."""
        worker = self.cluster.workers["worker-1"]

        async def restart_once(deltas: int) -> None:
            if deltas == 1:
                worker.child.kill()
                async with self.cluster.without_worker(worker):
                    self.gate.open()

        self.gate.hold_at(STORED_TOKENS)
        api = ApiClient(self.cluster.base_url, "seeing", self.deployment.http)
        await api.complete(random_prompt(OUTPUT_TOKENS, seed=2)[1:], OUTPUT_TOKENS, {"ignore_eos": True}, restart_once)
        failovers = decisions_pb2.ListDecisionsRequest(failover=True)
        async for _ in poll("the failover is recorded"):
            if (await self.catalog.ListDecisions(failovers, timeout=TIMEOUT_S)).records:
                break

    async def store_finished_responses(self) -> None:
        """Store them on the echo worker, whose lack of a KV cache keeps the archive small."""
        with_call = await self.post("/responses", model="seeing", input=TOOL_LOOP, metadata={"team": "a"}, **GREEDY)
        first = await self.post("/responses", model="seeing", input="Hello.", **GREEDY)
        second = await self.post("/responses", model="seeing", input="Why?", previous_response_id=first["id"], **GREEDY)
        with_image = await self.post("/responses", model="seeing", input=_image_input(16), max_output_tokens=1)
        await self.post("/responses", model="seeing", input=_image_input(24), max_output_tokens=1, store=False)
        background = await self.post("/responses", model="seeing", input="Later.", background=True, **GREEDY)
        async for _ in poll("the background response has ended"):
            if (await self.get(f"/responses/{background['id']}"))["status"] not in ("queued", "in_progress"):
                break

        for response in (with_call, first, second, with_image, background):
            for path in (f"/responses/{response['id']}", f"/responses/{response['id']}/input_items"):
                self.expected["api"][path] = await self.get(path)
        self.expected["events"] = {background["id"]: await self.events_of(background["id"])}

        # The length of a next turn's prompt shows whether it has the whole history, including the image.
        self.expected["next_turns"] = []
        for response in (second, with_image, background):
            body = {"model": response["model"], "input": "Go on.", "previous_response_id": response["id"]}
            usage = (await self.post("/responses", **body, max_output_tokens=1, store=False))["usage"]
            self.expected["next_turns"].append({"body": body, "input_tokens": usage["input_tokens"]})

    async def events_of(self, response_id: str) -> list[Json]:
        stream = await self.deployment.http.get(f"{self.cluster.base_url}/responses/{response_id}?stream=true")
        lines = stream.raise_for_status().text.splitlines()
        return [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]

    async def store_running_response(self, bucket: AsyncS3Client) -> None:
        """Leave a response with its first tokens in a spill and the next in a journal, as a crash would."""
        body = {"model": "tiny", "input": "Take your time.", **GREEDY}
        undisturbed = await self.post("/responses", **body, store=False)
        self.gate.hold_at(SPILLED_TOKENS)
        response_id = (await self.post("/responses", **body, background=True))["id"]
        owner = self.owner(tenancy.DEFAULT_TENANT)
        read = ReadBackgroundRequest(positions=[OutputPosition(owner=owner, id=response_id)])

        await asyncio.sleep(21)  # A spill is due after 20 s, and is written together with the next token.
        for tokens in (SPILLED_TOKENS + 1, STORED_TOKENS):
            self.gate.hold_at(tokens)
            async for _ in poll(f"{tokens} tokens are stored"):
                reply = await self.catalog.ReadBackground(read, timeout=TIMEOUT_S)
                if [len(output.tokens) // 4 for output in reply.outputs] == [tokens]:
                    break
        assert [page async for page in bucket.list(f"responses/{owner}/{response_id}.") if page], "nothing was spilled"
        self.cluster.ingress.kill(signal.SIGKILL)
        self.gate.open()
        self.expected["running"] = {
            "id": response_id,
            "stored_tokens": STORED_TOKENS,
            "text": undisturbed["output"][0]["content"][0]["text"],
        }

    async def record_catalog(self) -> None:
        """Stop the workers and the router, and record the catalog's answers about what is left."""
        for worker in list(self.cluster.workers):
            await self.cluster.remove_worker(worker)
        await self.cluster._supervisor.stop(self.cluster.routers[0])
        await self.segue("cache", "gc")
        requests = {
            "ListModels": registration_pb2.ListModelsRequest(),
            "ListChunks": chunks_pb2.ListChunksRequest(),
            "ListDecisions": decisions_pb2.ListDecisionsRequest(),
            "GetCleanupRules": cleanup_pb2.GetCleanupRulesRequest(),
            "GetResponseUsage": responses_pb2.GetResponseUsageRequest(owner=self.owner(tenancy.DEFAULT_TENANT)),
        }
        for method, request in requests.items():
            reply = await getattr(self.catalog, method)(request, timeout=TIMEOUT_S)
            assert reply.ByteSize(), f"{method} shows nothing"
            for purge in getattr(reply, "purges", ()):
                purge.ClearField("min_age_s")  # It grows with time.
            call = {"request": _base64(request.SerializeToString()), "reply": _base64(reply.SerializeToString())}
            self.expected["catalog"].append({"method": method, **call})
        await self.cluster._supervisor.stop(self.cluster.catalog)


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _image_input(pixels: int) -> list[Json]:
    url = f"data:image/png;base64,{_base64(picture(pixels, pixels))}"
    return [{"role": "user", "content": [{"type": "input_image", "image_url": url}]}]


async def read_stores(cluster: Cluster, bucket: AsyncS3Client) -> dict[str, bytes]:
    """Return the archive's files, apart from `expected.json`."""
    etcd = EtcdClient(cluster.etcd_server.endpoint, timeout_s=TIMEOUT_S)
    stored = [kv async for page in etcd.scan(b"segue/") for kv in page]
    await etcd.close()
    entries = [{"key": _base64(kv.key), "value": _base64(kv.value), "leased": bool(kv.lease)} for kv in stored]
    files = {"etcd.json": json.dumps(entries, indent=1).encode()}
    async for page in bucket.list(""):
        files |= {f"bucket/{listed.key}": await bucket.read(listed.key) for listed in page}

    state = cluster.spec.state
    for path in [*state.iterdir(), *(state / "tls").rglob("*"), *(state / "workers").rglob("*")]:
        if path.is_file() and path.name != "lock":
            files[f"folder/{path.relative_to(state)}"] = path.read_bytes()

    for private in (str(state), str(REPO_ROOT), f"{Path.home()}/"):
        contents = [*files.values(), *(kv.value for kv in stored)]
        assert not any(private.encode() in data for data in contents), f"the state mentions {private}"
    return files


async def write_state(scratch: Path) -> dict[str, bytes]:
    state = scratch / "state"
    state.mkdir()
    api_key = load_api_key(state)
    issue_certificates(state / "tls")  # As `segue up` does for a cluster with keys.
    gate = OutputGate(scratch / "gate")
    gate.open()
    # A date makes the bundles differ from those of later workers, so that the running response needs the stored one.
    worker_settings = {"engine_timeout_s": "600", "chat_template_date": "2001-02-03"}

    def spec(service: str, address: Any, settings: dict[str, str], **options: Any) -> ChildSpec:
        if settings.get("worker_id") == "worker-1":
            child = service_spec(service, address, settings | seeing_echo.SETTINGS, **options)
            return gate.wrap(wrap_spec(child, "seeing_echo"))
        child = service_spec(service, address, settings, **options)
        if service == "ingress":
            return wrap_spec(child, "distant_deadline")
        return gate.wrap(child) if service == "worker" else child

    with patch("segue_cli.embedded.cluster.service_spec", spec):
        async with deploy_tiny(
            state=state,
            restart=False,
            worker_settings=worker_settings,
            ingress_settings={"keys_file": str(state / "keys.toml")},
        ) as deployment:
            server = deployment.cluster.s3_server
            bucket = AsyncS3Client(S3Config(server.endpoint, server.bucket, server.access_key, server.secret_key))
            writer = Writer(deployment, gate, api_key)
            await writer.store_keys_and_cleanup_rules()
            await writer.store_kv_cache()
            await writer.store_failover()
            await writer.store_finished_responses()
            await writer.store_running_response(bucket)
            await writer.record_catalog()
            files = await read_stores(deployment.cluster, bucket)
            await bucket.close()
    return files | {"expected.json": json.dumps(writer.expected, indent=1).encode()}


def main(archive_path: str) -> None:
    uses_the_release = Path(tenancy.__file__).is_relative_to(REPO_ROOT) and not Path(__file__).is_relative_to(REPO_ROOT)
    assert uses_the_release, "run `make stored-state COMMIT=...`"
    os.environ["SEGUE_CATALOG_GC_IDLE_HOURS"] = "0"  # As in the test, because the catalog's answers include it.
    with tempfile.TemporaryDirectory() as scratch:
        files = asyncio.run(write_state(Path(scratch)))
    # xz stores a chunk once, although both the bucket and the SSD tier have it.
    with tarfile.open(archive_path, "w:xz") as archive:
        for name, data in sorted(files.items()):
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))


if __name__ == "__main__":
    main(sys.argv[1])
