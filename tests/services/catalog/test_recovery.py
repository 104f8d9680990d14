"""Run the runbook's own commands against a catalog process whose etcd is restored, emptied, foreign or full."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import shutil
import sys
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import grpc
import pytest

from segue.continuation import tenancy
from segue.contracts.v1 import catalog_pb2_grpc, cleanup_pb2, maintenance_pb2, registration_pb2, responses_pb2
from segue.models.bundle import pack
from segue.service.channel import open_channel
from segue.service.transport import Transport
from segue_catalog.etcd.errors import EtcdFullError
from segue_catalog.etcd.transaction import Put
from segue_catalog.gc.ownership import METADATA_BACKUP_KEY, OWNERSHIP_KEY
from segue_catalog.responses.store import RESPONSES_PREFIX
from segue_catalog.settings import CatalogSettings
from segue_cli.embedded.children import Supervisor
from segue_cli.embedded.etcd import find_etcd
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.services.catalog.support.etcd_servers import DisposableEtcd, disposable_etcd
from tests.services.catalog.support.factories import (
    FULL,
    HOUR_MS,
    OTHER_TOKENS,
    TOKENS,
    Tenant,
    hashes,
    hex_id,
    make_model,
    make_tokens,
    object_keys,
    registration,
)
from tests.services.catalog.support.server import (
    TIMEOUT_S,
    RunningCatalog,
    expect_error,
    found_hashes,
    job_result,
    retry_unavailable,
    running_catalog,
)
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command

pytestmark = [pytest.mark.slow, pytest.mark.long]

UNOWNED = "segue_catalog_bucket_unowned"
ETCD_RATIO = "segue_catalog_etcd_ratio"
OVERDUE = "segue_catalog_collection_overdue_seconds"
SECRET = "ab" * 32
QUOTA_BYTES = 4 << 20
MODEL = make_model()
BUNDLE = pack({"tokenizer.json": b"{}"})


def runbook_section(heading: str) -> str:
    """Return the runbook's text from a heading up to the next one."""
    found = re.search(rf"^#+ {heading}\n(.*?)^#", (REPO_ROOT / "docs/runbook.md").read_text(), re.MULTILINE | re.DOTALL)
    assert found, f"the runbook has no heading {heading!r}"
    return found[1]


@dataclass
class Installation:
    """A catalog process with its upkeep. `catalog` calls that process, and has direct access to its storage."""

    catalog: RunningCatalog
    channel: grpc.aio.Channel
    address: ServiceAddress
    settings: dict[str, str]
    supervisor: Supervisor
    clock_file: Path

    async def start(self, **overrides: str) -> None:
        spec = service_spec("catalog", self.address, self.settings | overrides, restart=False)
        argv = (sys.executable, "-m", "tests.services.catalog.support.shifted_catalog")
        env = {**spec.env, "CLOCK_SHIFT_FILE": str(self.clock_file)}
        await self.supervisor.start(replace(spec, argv=argv, env=env, cwd=REPO_ROOT))
        await asyncio.wait_for(self.channel.channel_ready(), TIMEOUT_S)

    def tenant(self, name: str) -> Tenant:
        salt = tenancy.salt(name, bytes.fromhex(SECRET))
        return Tenant(MODEL.fingerprint, salt, self.catalog.settings.s3_bucket, valid_objects=True)

    async def shell(self, command: str, exit_code: int = 0) -> str:
        path = f"{find_etcd().path.parent}{os.pathsep}{os.environ['PATH']}"
        env = os.environ | {"SEGUE_CATALOG": self.address.target, "SEGUE_TENANT_SECRET": SECRET, "PATH": path}
        env["ETCDCTL_ENDPOINTS"] = self.settings["etcd_endpoint"]
        if "--command-timeout" not in command:
            env["ETCDCTL_COMMAND_TIMEOUT"] = f"{TIMEOUT_S}s"
        script = f'segue() {{ {shlex.quote(sys.executable)} -m segue_cli "$@"; }}; {command}'
        result = await run_command(["sh", "-c", script], TIMEOUT_S, env=env)
        # The runbook allows for a catalog that has just compacted the same revision.
        assert result.code == exit_code or "has been compacted" in result.stderr, f"{command}\n{result.output}"
        return result.output

    async def follow(self, heading: str, exit_code: int = 0) -> str:
        """Run the commands under a heading of the runbook, and return their output."""
        text = runbook_section(heading).replace("TENANT", "acme").replace("OTHER_PREFIX", "other/")
        blocks = re.findall(r"^```sh\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
        commands = "".join(blocks).splitlines()
        assert commands, f"the runbook has no commands under {heading!r}"
        return "".join([await self.shell(command, exit_code) for command in commands])

    async def until_metric(self, name: str, condition: Callable[[float], bool]) -> None:
        def scrape() -> str:
            with urllib.request.urlopen(self.address.metrics_url, timeout=TIMEOUT_S) as response:
                return response.read().decode()

        async for _ in poll(f"{name} has the expected value", TIMEOUT_S):
            (value,) = re.findall(rf"^{name} (\S+)$", await asyncio.to_thread(scrape), re.MULTILINE)
            if condition(float(value)):
                return

    async def register_and_leave(self) -> None:
        """Register a worker with the model and its bundle, and scale the model to zero."""
        stub = self.catalog.stub
        await stub.PutBundle([registration_pb2.PutBundleRequest(digest=BUNDLE.digest, data=BUNDLE.data)])
        request = registration("w", MODEL, bundle=BUNDLE.digest, tokenizer=BUNDLE.tokenizer)
        epoch = (await retry_unavailable(stub.Register, request)).epoch
        await stub.Deregister(registration_pb2.DeregisterRequest(worker="w", epoch=epoch))

    async def store(self, name: str, tokens: list[int]) -> set[str]:
        """Store a tenant's sequence, wait until the ownership record has advanced, and return the chunks' hashes."""
        before = await self.catalog.store.read(OWNERSHIP_KEY)
        chunks = await self.catalog.checkpoint(self.tenant(name), tokens)
        async for _ in poll("the ownership record advances", TIMEOUT_S):
            if await self.catalog.store.read(OWNERSHIP_KEY) != before:
                break
        return set(hashes(chunks))

    async def populate(self) -> set[str]:
        """Store a retention override, a model, and a response and chunks of "acme". Return the chunks' hashes."""
        await self.catalog.stub.SetRetention(maintenance_pb2.SetRetentionRequest(retention=self.retention))
        await self.register_and_leave()
        response = responses_pb2.PutResponseRequest(
            owner=self.tenant("acme").owner, id=f"resp_{hex_id(16)}", body=b"{}"
        )
        await self.catalog.stub.PutResponse(response)
        async for _ in poll("the bucket has the metadata backup", TIMEOUT_S):
            if b"bundles/gemma" in (await self.catalog.store.read(METADATA_BACKUP_KEY) or b""):
                break
        return await self.store("acme", TOKENS)

    @property
    def retention(self) -> maintenance_pb2.Retention:
        return maintenance_pb2.Retention(owner=self.tenant("acme").owner, idle_hours=48, max_age_hours=96)

    async def make_all_objects_old(self) -> None:
        """Advance the clock by two hours, which also makes the periodic collection due."""
        async for _ in poll("the collection is scheduled", TIMEOUT_S):
            if await self.catalog.etcd.retrying().get(self.catalog.keys.last_collection):
                break
        with self.clock_file.open("ab") as shift:  # Rewriting the file would set the clock back for a moment.
            shift.write(b"..")  # Each byte of the file advances the clock by an hour.

    async def until_collected(self) -> None:
        """Wait for the periodic collection that `make_all_objects_old` has made due."""
        async for _ in poll("the periodic collection has finished", TIMEOUT_S):
            schedule = await self.catalog.etcd.get(self.catalog.keys.last_collection)
            if json.loads(schedule.value)["finished_ms"] > self.catalog.clock() + HOUR_MS:
                break

    async def assert_stopped(self, cause: str) -> None:
        """Assert that the alert's metric is raised, the runbook names the cause, and nothing is deleted or stored."""
        await self.until_metric(UNOWNED, lambda value: value == 1)
        objects = await self.catalog.objects()
        await self.make_all_objects_old()
        await self.until_metric(OVERDUE, lambda value: value > 0)
        assert cause in await self.follow("SegueBucketUnowned", exit_code=1)
        assert f"`{cause}`" in runbook_section("SegueBucketUnowned")
        await expect_error(self.catalog.collect(), "FAILED_PRECONDITION")
        tenant = self.tenant("new")
        await expect_error(self.catalog.publish(tenant, tenant.chain(TOKENS)), "RESOURCE_EXHAUSTED")
        assert await self.catalog.objects() == objects

    async def assert_recovered(self, chunks: set[str], objects: set[str]) -> None:
        """Assert that collections keep exactly these chunks and objects, and that more can be stored."""
        catalog = self.catalog
        tenant = self.tenant("new")
        await self.until_metric(UNOWNED, lambda value: value == 0)
        await self.until_metric(OVERDUE, lambda value: value == 0)
        # Its removal shows that all objects are old enough to be taken for orphans.
        (orphan,) = object_keys(tenant.chain(make_tokens([5]), groups=[FULL]))
        await catalog.store.put(orphan, tenant.bodies[orphan])
        await catalog.collect()
        assert await catalog.objects() == objects and set(await catalog.chunks()) == chunks
        await catalog.assert_consistent()
        new = await catalog.checkpoint(tenant, OTHER_TOKENS)
        assert found_hashes(await catalog.stub.Lookup(tenant.lookup(OTHER_TOKENS))) == hashes(new)

    async def assert_purged(self) -> None:
        """Follow the runbook to purge "acme", and assert that this removes its chunks and its response."""
        owner = self.tenant("acme").owner
        assert {key.partition("/")[0] + "/" for key in await self.catalog.objects() if owner in key} > {
            RESPONSES_PREFIX
        }
        await self.follow("Repeating purges")
        assert not [key for key in await self.catalog.objects() if owner in key]


@asynccontextmanager
async def installation(
    etcd: DisposableEtcd, s3: MinioServer, folder: Path, bucket: str = "", **overrides: str
) -> AsyncIterator[Installation]:
    settings = {"etcd_endpoint": etcd.endpoint, "etcd_timeout_s": "60", "s3_timeout_s": "60", **s3.service_settings}
    settings |= {"s3_bucket": bucket or f"recovery-{hex_id(4)}", **overrides}
    address = ServiceAddress.allocate()
    clock_file = folder / f"clock-{hex_id(4)}"
    clock_file.touch()
    async with (
        Supervisor() as supervisor,
        running_catalog(CatalogSettings(**settings)) as idle,
        open_channel(address.target, Transport()) as channel,
    ):
        catalog = replace(idle, stub=catalog_pb2_grpc.CatalogStub(channel), target=address.target)
        running = Installation(catalog, channel, address, settings, supervisor, clock_file)
        await running.start()
        yield running


@pytest.fixture
async def private_etcd(tmp_path: Path) -> AsyncIterator[DisposableEtcd]:
    async with disposable_etcd(tmp_path, f"--quota-backend-bytes={QUOTA_BYTES}") as etcd:
        yield etcd


@pytest.fixture
async def site(private_etcd: DisposableEtcd, s3_server: MinioServer, tmp_path: Path) -> AsyncIterator[Installation]:
    async with installation(private_etcd, s3_server, tmp_path, etcd_quota_bytes=str(QUOTA_BYTES)) as running:
        yield running


async def test_a_restored_snapshot_catches_up_with_the_bucket(site: Installation, private_etcd: DisposableEtcd) -> None:
    catalog = site.catalog
    older = await site.populate()
    purged = await site.store("gone", TOKENS)
    await private_etcd.back_up()
    await retry_unavailable(catalog.chunks)
    await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=site.tenant("gone").owner)))
    newer = await site.store("acme", OTHER_TOKENS)
    objects = await catalog.objects()
    await private_etcd.restore()
    await site.assert_stopped("etcd has returned to an earlier state")
    assert set(await catalog.chunks()) == older | purged

    await site.follow("A restored snapshot")
    await site.assert_recovered(older | newer, objects)


@pytest.mark.parametrize("restart", [True, False], ids=["new catalog", "same catalog"])
async def test_an_empty_etcd_regains_a_model_without_workers(
    site: Installation, private_etcd: DisposableEtcd, restart: bool
) -> None:
    catalog = site.catalog
    list_models = registration_pb2.ListModelsRequest()
    chunks = await site.populate()
    objects = await catalog.objects()
    if restart:
        await site.supervisor.stop_all()
    await private_etcd.wipe()
    if restart:
        await site.start()
    await site.assert_stopped("etcd has lost its data, or the bucket belongs to another cluster")
    assert not (await catalog.stub.ListModels(list_models)).names

    await site.follow("An empty etcd")
    await site.assert_recovered(chunks, objects)
    (served,) = (await catalog.stub.ListModels(list_models)).names
    assert (served.name, served.fingerprints, served.has_workers) == ("gemma", [MODEL.fingerprint], False)
    assert [bundle.digest for bundle in served.bundles] == [BUNDLE.digest]
    rules = await catalog.stub.GetCleanupRules(cleanup_pb2.GetCleanupRulesRequest())
    assert rules.retentions.owners == [site.retention]
    if not restart:
        await site.assert_purged()


async def test_a_second_installation_leaves_the_bucket_alone_until_it_adopts_it(
    site: Installation, private_etcd: DisposableEtcd, s3_server: MinioServer, tmp_path: Path
) -> None:
    chunks = await site.populate()
    objects = await site.catalog.objects()
    async with installation(
        private_etcd, s3_server, tmp_path, site.settings["s3_bucket"], etcd_prefix="second/"
    ) as second:
        await second.assert_stopped("etcd has lost its data, or the bucket belongs to another cluster")
        assert "--adopt" in await second.shell("segue cache rebuild", exit_code=1)
        assert not await second.catalog.chunks()
        assert not (await second.catalog.stub.ListModels(registration_pb2.ListModelsRequest())).names
        await site.catalog.collect()
        assert await site.catalog.objects() == objects

        await second.follow("Two installations on one bucket")
        await second.assert_recovered(chunks, objects)
        # The chunks that the second has just stored would be orphans to the first.
        await site.assert_stopped("another cluster has adopted it")


async def fill_etcd(site: Installation) -> None:
    """Write another program's keys until etcd raises its alarm, and assert that this stops the catalog."""
    if not shutil.which("etcdctl", path=find_etcd().path.parent):
        pytest.skip("unsupported here: there is no etcdctl beside etcd")
    objects = await site.catalog.objects()
    await site.make_all_objects_old()
    await site.until_collected()  # If it met the full etcd, it would be repeated only after five minutes.
    with pytest.raises(EtcdFullError):
        async for _ in poll("etcd is full", TIMEOUT_S, interval_s=0.01):
            await site.catalog.etcd.transact(success=[Put(f"other/{hex_id(4)}".encode(), bytes(64 << 10))])
    await site.until_metric(ETCD_RATIO, lambda value: value == 1)
    await expect_error(site.catalog.stub.Register(registration("w", MODEL)), "RESOURCE_EXHAUSTED")
    await expect_error(site.catalog.collect(), "RESOURCE_EXHAUSTED")
    assert await site.catalog.objects() == objects
    output = await site.follow("SegueEtcdFilling")
    assert "NOSPACE" in output and re.search(r"\d+ other/", output)


@pytest.mark.parametrize("way", ["Deleting the other keys", "Raising the quota"])
async def test_a_full_etcd_recovers(site: Installation, private_etcd: DisposableEtcd, way: str) -> None:
    chunks = await site.populate()
    objects = await site.catalog.objects()
    await fill_etcd(site)

    if way == "Raising the quota":
        await private_etcd.set_quota(4 * QUOTA_BYTES)
        await site.supervisor.stop_all()
        await site.start(etcd_quota_bytes=str(4 * QUOTA_BYTES))
    else:
        await site.follow(way)
    await site.follow("Reclaiming the space")
    await site.until_metric(ETCD_RATIO, lambda value: value < 0.6)
    await site.register_and_leave()
    await site.assert_recovered(chunks, objects)
    await site.assert_purged()


async def test_a_full_etcd_recovers_without_the_records_of_the_cache(site: Installation) -> None:
    await site.populate()
    chunks = await site.store("kept", TOKENS)
    # These records have no objects, and only take up a part of etcd.
    large = Tenant(MODEL.fingerprint)
    await site.catalog.write_records(large, large.chain(make_tokens(range(2_000))))
    await fill_etcd(site)

    await site.follow("Dropping the cache's records")
    await site.follow("Reclaiming the space")
    await site.until_metric(ETCD_RATIO, lambda value: value < 0.95)
    await site.register_and_leave()
    await site.assert_purged()
    await site.assert_stopped("etcd has lost its data, or the bucket belongs to another cluster")

    objects = await site.catalog.objects()
    await site.follow("Deleting the other keys")
    await site.follow("Reclaiming the space")
    await site.until_metric(ETCD_RATIO, lambda value: value < 0.6)
    await site.follow("An empty etcd")
    await site.assert_recovered(chunks, objects)
