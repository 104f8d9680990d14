"""Real etcd and MinIO, started with the rendered arguments and secrets, admit each service only where it belongs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import httpx2
import pytest

from segue.continuation.keys import parse_key
from segue.contracts.v1 import maintenance_pb2
from segue.images import image_key
from segue.s3.client import S3Client
from segue.s3.errors import StoreDeniedError
from segue.s3.settings import S3Config
from segue.service.settings_loader import load
from segue_catalog.etcd.client import Tls
from segue_catalog.etcd.errors import EtcdError
from segue_catalog.facts.decisions import DECISIONS_PREFIX
from segue_catalog.gc.ownership import METADATA_BACKUP_KEY, OWNERSHIP_KEY
from segue_catalog.responses.journals import JOURNALS_PREFIX
from segue_catalog.responses.store import RESPONSES_PREFIX
from segue_catalog.settings import CatalogSettings
from segue_cli.embedded.binaries import find
from segue_cli.embedded.children import Child, ChildSpec
from segue_cli.embedded.etcd import ETCD
from segue_cli.embedded.minio import MINIO
from segue_cli.embedded.ports import free_ports
from segue_cli.secrets.folder import load_or_create
from segue_worker.kv_transfer.tiers.object_store import ObjectStoreTier
from segue_worker.models.source import open_model
from tests.k8s.rendering import Object, environment, preset
from tests.services.catalog.support.etcd_servers import etcd_client
from tests.services.catalog.support.factories import TOKENS, object_keys
from tests.services.catalog.support.server import job_result, running_catalog
from tests.services.worker.models.shards import sharded_model
from tests.support.servers import BackgroundSupervisor

pytestmark = pytest.mark.slow

REPLACED_KEYS = {"access-key": b"replaced-access-key", "secret-key": b"replaced-secret-key"}


class Stores:
    """The evaluation preset's containers, with their volumes in a folder and their addresses on loopback."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.children: list[Child] = []
        self.secrets = load_or_create(folder / "secrets")
        self.rendering = preset("evaluation")
        self.ports = dict(zip(("2379", "2380", "9000", "9100"), free_ports(4), strict=True))
        self.containers = {entry["name"]: (pod, entry) for pod in self.rendering.servers for entry in pod.containers}
        for name in self.containers:
            self._mount_volumes(name)

    def _mount_volumes(self, name: str) -> None:
        pod, container = self.containers[name]
        volumes = {volume["name"]: volume for volume in pod.spec["volumes"]}
        for mount in container["volumeMounts"]:
            files = self._volume_files(volumes.get(mount["name"], {}))
            target = Path(self.localize(name, mount["mountPath"]))
            target.mkdir(parents=True)
            for path, content in files.items():
                (target / path).parent.mkdir(exist_ok=True)
                (target / path).write_bytes(content)

    def _volume_files(self, volume: Object) -> dict[str, bytes]:
        """Return the files of a Secret or ConfigMap volume, by relative path. Other volumes start empty."""
        if "secret" in volume:
            source = volume["secret"]
            data = self.secrets[source["secretName"]]
        elif "configMap" in volume:
            source = volume["configMap"]
            texts = self.rendering.find("ConfigMap", source["name"])["data"]
            data = {key: text.encode() for key, text in texts.items()}
        else:
            return {}
        return {item["path"]: data[item["key"]] for item in source.get("items", [])} or data

    def localize(self, name: str, text: str) -> str:
        text = re.sub(rf"[\w.-]+:({'|'.join(self.ports)})", lambda match: f"127.0.0.1:{self.ports[match[1]]}", text)
        return re.sub(r"(^|=)/", rf"\g<1>{self.folder / name}/", text)

    def variables(self, name: str) -> dict[str, str]:
        values = environment(self.containers[name][1], self.secrets)
        return {key: self.localize(name, value) for key, value in values.items()}

    def spec(self, name: str, program: Path) -> ChildSpec:
        container = self.containers[name][1]
        probe = container["readinessProbe"]

        async def ready() -> bool:
            if "exec" in probe:
                return Path(self.localize(name, probe["exec"]["command"][-1])).exists()  # noqa: ASYNC240
            get = probe["httpGet"]
            (port,) = (entry["containerPort"] for entry in container["ports"] if entry["name"] == get["port"])
            url = f"{get.get('scheme', 'http')}://127.0.0.1:{self.ports[str(port)]}{get['path']}"
            async with httpx2.AsyncClient(verify=False, trust_env=False) as http:
                return (await http.get(url)).is_success

        arguments = [self.localize(name, text) for text in container.get("args") or container["command"][1:]]
        return ChildSpec(name, (str(program), *arguments), self.variables(name), probe=ready, probe_interval_s=0.2)

    def catalog_settings(self) -> CatalogSettings:
        return load(CatalogSettings, ["--etcd-timeout-s=60", "--s3-timeout-s=60"], self.variables("catalog"))

    def worker_s3(self) -> S3Config:
        access, secret = (self.variables("worker")[f"SEGUE_WORKER_S3_{key}_KEY"] for key in ("ACCESS", "SECRET"))
        return replace(self.catalog_settings().s3_config(), access_key=access, secret_key=secret)


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stores]:
    stores = Stores(tmp_path_factory.mktemp("stores"))
    with BackgroundSupervisor() as supervisor:
        supervisor.start(stores.spec("etcd", find(ETCD)))
        stores.children.append(supervisor.start(stores.spec("minio", find(MINIO))))
        # The setup runs again whenever its pod restarts. The workers' Secret is replaced in between.
        for worker_keys in (REPLACED_KEYS, stores.secrets["segue-worker-s3"]):
            stores.secrets["segue-worker-s3"] = worker_keys
            stores.children.append(supervisor.start(stores.spec("setup", Path(sys.executable))))
            supervisor.stop(stores.children[-1])
            Path(stores.variables("setup")["READY_FILE"]).unlink()
        yield stores


async def test_etcd_admits_only_the_catalogs_client_certificate(stores: Stores) -> None:
    ca = stores.secrets["segue-etcd-client-tls"]["ca.crt"]
    clients = {"plaintext": None, "anonymous": Tls(ca)} | {
        name: Tls(ca, files["tls.crt"], files["tls.key"]) for name, files in stores.secrets.items() if "ca.crt" in files
    }
    endpoint = stores.catalog_settings().etcd_endpoint
    async with etcd_client(endpoint, tls=clients.pop("segue-etcd-client-tls")) as client:
        assert await client.revision()
    del clients["segue-etcd-tls"]
    for tls in clients.values():
        async with etcd_client(endpoint, tls=tls) as client:
            with pytest.raises(EtcdError):
                await client.revision()
    async with httpx2.AsyncClient(base_url=f"http://127.0.0.1:{stores.ports['9100']}") as metrics_port:
        assert (await metrics_port.post("/v3/kv/range", json={"key": "AA=="})).status_code == 404


async def test_permissions_cover_a_chunks_whole_life(stores: Stores) -> None:
    async with running_catalog(stores.catalog_settings()) as catalog:
        await catalog.store.ensure_bucket(create=False)
        await catalog.servicer.upkeep.refresh_ownership()
        assert await catalog.store.stat(OWNERSHIP_KEY) and await catalog.store.stat(METADATA_BACKUP_KEY)
        tenant = await catalog.register_tenant()
        chunks = tenant.chain(TOKENS)
        with closing(ObjectStoreTier(stores.worker_s3(), stall_timeout_s=60)) as worker:
            assert worker.check()
            worker.probe(60)
            for key in object_keys(chunks):
                assert worker.stat(parse_key(key), timeout_s=60) is None
                worker.put(parse_key(key), [memoryview(tenant.bodies[key])], timeout_s=60)
                worker.read_into(parse_key(key), memoryview(bytearray(len(tenant.bodies[key]))), timeout_s=60)
        assert all(published.created for published in await catalog.publish(tenant, chunks))
        await catalog.collect()
        await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=tenant.owner)))
        assert not object_keys(chunks) & await catalog.objects()


def test_workers_cannot_touch_responses_and_the_catalog_cannot_write_chunks(stores: Stores) -> None:
    """Forbidden writes are empty: MinIO closes the connection as it refuses one, which would race with its body."""
    with (
        closing(S3Client(stores.catalog_settings().s3_config(), connections=1, timeout_s=60)) as catalog,
        closing(S3Client(stores.worker_s3(), connections=1, timeout_s=60)) as worker,
    ):
        records = (f"{RESPONSES_PREFIX}owner/id", f"{JOURNALS_PREFIX}holder/1", f"{DECISIONS_PREFIX}day/batch")
        assert all(catalog.put(key, b"private", overwrite=True) for key in records)
        for key in (*records, OWNERSHIP_KEY, METADATA_BACKUP_KEY):
            with pytest.raises(StoreDeniedError):
                worker.download(key)
            with pytest.raises(StoreDeniedError):
                worker.put(key, b"", overwrite=True)

        worker.abort_upload(worker.create_upload("v1/large"))
        catalog.abort_upload(worker.create_upload("v1/large"))
        upload = worker.create_upload("v1/large")
        assert worker.complete_upload(upload, [worker.upload_part(upload, 1, memoryview(b"part"))], overwrite=False)
        with pytest.raises(StoreDeniedError):
            catalog.put("v1/large", b"", overwrite=True)
        for key in (*records, "v1/large"):
            with pytest.raises(StoreDeniedError):
                worker.remove(key)
            catalog.remove(key)


def test_a_replaced_access_key_stops_working(stores: Stores) -> None:
    access, secret = (value.decode() for value in REPLACED_KEYS.values())
    config = replace(stores.worker_s3(), access_key=access, secret_key=secret)
    with (
        closing(S3Client(config, connections=1, timeout_s=60)) as client,
        pytest.raises(StoreDeniedError, match="InvalidAccessKeyId"),
    ):
        client.list_objects("")


def test_no_log_or_manifest_shows_an_access_key(stores: Stores) -> None:
    spec = stores.spec("setup", Path(sys.executable))
    # This error quotes the access key, as a connection error does with the request's URL.
    failure = "import minio; minio.MinioAdmin.user_add = lambda _, user, key: {}[user]"
    script = f"{failure}; import runpy; runpy.run_path({spec.argv[1]!r}, run_name='__main__')"
    failed = subprocess.run([sys.executable, "-c", script], env=os.environ | spec.env, capture_output=True, text=True)
    assert failed.returncode and "KeyError: '[withheld]'" in failed.stderr
    logs = "".join(line for child in stores.children for line in child.last_lines)
    assert "MinIO" in logs and "users are ready" in logs
    for user in ("root", "catalog", "worker"):
        key = stores.secrets[f"segue-{user}-s3"]["access-key"].decode()
        assert key not in logs + failed.stderr + str(stores.rendering.objects)


def test_workers_can_only_read_images(stores: Stores) -> None:
    key = image_key("owner", "digest")
    with (
        closing(S3Client(stores.catalog_settings().s3_config(), connections=1, timeout_s=60)) as catalog,
        closing(S3Client(stores.worker_s3(), connections=1, timeout_s=60)) as worker,
    ):
        assert worker.download(key) is None, "a lost image must not look like a refusal"
        assert catalog.put(key, b"file", overwrite=True)
        with closing(worker.download(key)) as download:
            assert download.read() == b"file"
        for change in (partial(worker.put, body=b"", overwrite=True), worker.remove, worker.create_upload):
            with pytest.raises(StoreDeniedError):
                change(key)
        catalog.remove(key)


def test_workers_can_only_read_models_and_the_catalog_cannot_reach_them(stores: Stores, tmp_path: Path) -> None:
    root_keys = {f"{key.lower()}_key": stores.variables("setup")[f"ROOT_{key}_KEY"] for key in ("ACCESS", "SECRET")}
    users = (replace(stores.worker_s3(), **root_keys), stores.worker_s3(), stores.catalog_settings().s3_config())
    root, worker, catalog = (
        S3Client(replace(user, bucket="segue-models"), connections=1, timeout_s=60) for user in users
    )
    files = sharded_model()
    with closing(root), closing(worker), closing(catalog):
        # The prefix is one that both services may change in the bucket of the KV cache.
        assert all(root.put(f"v1/{name}", body, overwrite=False) for name, body in files.items())
        for client in (worker, catalog):
            for key in ("v1/config.json", "v1/new.safetensors", "models/config.json"):
                for change in (partial(client.put, body=b"", overwrite=True), client.remove, client.create_upload):
                    with pytest.raises(StoreDeniedError):
                        change(key)
        with pytest.raises(StoreDeniedError):
            catalog.list_objects("")
    model = open_model("s3://segue-models/v1", tmp_path, lambda *_: None, store=stores.worker_s3())
    folder = model.fetch_weights(lambda *_: None)
    assert {name: (folder / name).read_bytes() for name in files} == files
