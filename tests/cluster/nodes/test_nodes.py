"""The production preset on three on-demand and four spot nodes, which are drained, reclaimed and lost.

It has echo workers and an etcd of three members, but the bundled MinIO, and neither KEDA nor cert-manager.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest
from openai import AsyncOpenAI
from openai.types import Completion

from segue.contracts.v1 import catalog_pb2_grpc, decisions_pb2, router_pb2, router_pb2_grpc
from segue.service.access import Role
from segue_cli.embedded.polling import poll
from tests.cluster.conftest import Report
from tests.cluster.installation import TIMEOUT_S, Cluster, Installation, is_ready, wait_for_model
from tests.cluster.nodes.cluster import STORAGE_NODE, WEIGHTS, Nodes
from tests.cluster.nodes.etcd import Etcd, start_etcd
from tests.cluster.nodes.images import VLLM_IMAGE
from tests.cluster.traffic import CLIENT, ECHO_ENTRY, MODEL, arrivals, start_client
from tests.k8s.rendering import Object
from tests.support.engines import PLAIN_VLLM_VARIABLES
from tests.support.processes import run_command
from tests.support.vllm_server import SERVER_ARGUMENTS

pytestmark = pytest.mark.timeout(1_800)

STATELESS = ("segue-ingress", "segue-router", "segue-catalog")
WORKERS = f"segue/model={MODEL}"
SIDECARS = "segue/model=remote"
STORY: Object = {"model": "remote", "prompt": "Once upon a time", "temperature": 0, "extra_body": {"ignore_eos": True}}
NOTICE_S = 30
SMALL = {"resources": {"requests": {"cpu": "50m"}}}
VALUES = {
    "models": {"qwen": None, MODEL: ECHO_ENTRY | {"scaling": {"min": 2}}},
    "ingress": SMALL,
    "router": SMALL,
    "catalog": SMALL | {"settings": {"cache_budget_bytes": "1GiB"}},
    "minio": SMALL,
    "s3": {"endpoint": ""},
    "secrets": "manual",
    "monitoring": {"enabled": False},
}


@pytest.fixture(scope="module")
def etcd(nodes: Nodes, tmp_path_factory: pytest.TempPathFactory) -> Etcd:
    return start_etcd(nodes, nodes.of_kind("on-demand"), tmp_path_factory.mktemp("etcd"))


@pytest.fixture(scope="module")
async def production(cluster: Cluster, nodes: Nodes, etcd: Etcd) -> AsyncIterator[Installation]:
    await nodes.add("spot", "a", "a", "a", "b")
    async with cluster.installation("production") as segue:
        folder = cluster.folder / "secrets"
        options = (f"--dir={folder}", f"--namespace={segue.namespace}")
        result = await run_command([sys.executable, "-m", "segue_cli", "secrets", *options], TIMEOUT_S)
        assert result.code == 0, result.output
        # The tests' clients look for these two where the chart's Job would put them.
        for secret, path in {"segue-api-key": "api-key", "segue-operator-tls": "operator"}.items():
            await segue.kubectl("create", "secret", "generic", secret, f"--from-file={folder / path}")
        await segue.kubectl("delete", "secret", "segue-etcd-client-tls")
        await segue.create(etcd.secret("segue-etcd-client-tls"))
        await segue.install(VALUES | {"etcd": {"endpoint": etcd.endpoint}})
        await start_client(segue, STORAGE_NODE)
        yield segue


@pytest.fixture
async def segue(production: Installation, nodes: Nodes) -> AsyncIterator[Installation]:
    """The installation, whose nodes and models are restored after each test."""
    yield production
    await nodes.replace_vanished()
    await production.kubectl("uncordon", *nodes.running)
    await production.upgrade({"models": {**workers(2)["models"], "remote": None}})


def workers(count: int) -> Object:
    return {"models": {MODEL: {"scaling": {"min": count}}}}


async def placement(segue: Installation, selector: str) -> dict[str, str]:
    """Return the node of each ready pod."""
    return {name: pod["spec"]["nodeName"] for name, pod in (await segue.pods(selector)).items() if is_ready(pod)}


async def nodes_of(segue: Installation, service: str) -> list[str]:
    return sorted((await placement(segue, f"app.kubernetes.io/name={service}")).values())


async def restart_on(segue: Installation, nodes: Nodes, *allowed: str) -> None:
    """Restart the ingresses, routers and catalogs while only these on-demand nodes take pods."""
    others = set(nodes.of_kind("on-demand")) - set(allowed)
    await segue.kubectl("cordon", *others)
    await segue.kubectl("rollout", "restart", "deployment", *STATELESS)
    await segue.settle()
    await segue.kubectl("uncordon", *others)


async def drain(segue: Installation, node: str, timeout_s: int = TIMEOUT_S) -> None:
    options = ("--ignore-daemonsets", "--delete-emptydir-data", f"--pod-selector=app.kubernetes.io/name!={CLIENT}")
    await segue.kubectl("drain", node, *options, f"--timeout={timeout_s}s")


async def busy_workers(segue: Installation, count: int) -> list[str]:
    """Wait until this many workers are running a request, and return that many, the busiest first."""
    async with segue.operator_channel("service/segue-router", Role.ROUTER) as channel:
        router = router_pb2_grpc.RouterStub(channel)
        async for _ in poll(f"{count} workers are busy", interval_s=0.5):
            listing = await router.ListWorkers(router_pb2.ListWorkersRequest(), timeout=TIMEOUT_S)
            active = Counter(
                {each.endpoint.worker: each.heartbeat.load.active for each in listing.workers if each.listed}
            )
            if sum(requests > 0 for requests in active.values()) >= count:
                break
    return [worker for worker, _ in active.most_common(count)]


async def wait_for_handover(segue: Installation, worker: str) -> None:
    """Wait until a router has recorded that this worker handed a stream over, which it does only in a drain."""
    async with segue.operator_channel("service/segue-catalog", Role.CATALOG) as channel:
        catalog = catalog_pb2_grpc.CatalogStub(channel)
        request = decisions_pb2.ListDecisionsRequest(worker=worker, outcome=decisions_pb2.ATTEMPT_OUTCOME_HANDED_OVER)
        async for _ in poll(f"{worker} has handed a stream over", interval_s=1):
            if (await catalog.ListDecisions(request, timeout=TIMEOUT_S)).records:
                break


async def time_until_replaced(segue: Installation, selector: str, ready: int, lost: set[str]) -> float:
    """Return the seconds until this many pods are ready on the remaining nodes."""
    start = time.monotonic()
    async for _ in poll(f"the pods {selector} are replaced", TIMEOUT_S, interval_s=1):
        if sum(node not in lost for node in (await placement(segue, selector)).values()) >= ready:
            break
    return time.monotonic() - start


async def test_workers_take_spot_nodes_in_both_zones(segue: Installation, nodes: Nodes) -> None:
    for _ in range(3):  # Chance alone would use the only node of zone b every second time.
        used = [nodes.running[name] for name in (await placement(segue, WORKERS)).values()]
        assert sorted((node.kind, node.zone) for node in used) == [("spot", "a"), ("spot", "b")]
        await segue.upgrade(workers(0))
        await segue.upgrade(workers(2))


async def test_the_drain_of_any_one_node_fails_no_request(segue: Installation, nodes: Nodes, report: Report) -> None:
    spot_node, _ = (await placement(segue, WORKERS)).values()
    before = set(await segue.pods())
    async with arrivals(segue, stream_s=20) as traffic:
        for node in (*nodes.of_kind("on-demand"), spot_node):
            await drain(segue, node)
            await segue.kubectl("uncordon", node)
            await segue.settle()
    report(traffic.summary())
    traffic.assert_no_failure()
    never_moved = before & set(await segue.pods())
    never_moved.discard("segue-minio-0")  # Its new pod has the same name.
    assert len(never_moved) == 1 and never_moved < set(await segue.pods(WORKERS))
    for service in STATELESS:
        assert len(set(await nodes_of(segue, service))) == 2


async def test_the_drain_of_a_node_with_every_replica_fails_no_request(
    segue: Installation, nodes: Nodes, report: Report
) -> None:
    node = nodes.of_kind("on-demand")[-1]
    await restart_on(segue, nodes, node)
    assert await nodes_of(segue, "segue-router") == [node, node]
    async with arrivals(segue, stream_s=20) as traffic:
        await drain(segue, node)
    report(traffic.summary())
    traffic.assert_no_failure()


async def test_an_upgrade_from_one_node_spreads_the_replicas(segue: Installation, nodes: Nodes, report: Report) -> None:
    first, second, third = nodes.of_kind("on-demand")
    await restart_on(segue, nodes, first)
    await segue.kubectl("cordon", third)
    async with arrivals(segue, stream_s=20) as traffic:
        assert await nodes_of(segue, "segue-router") == [first, first]
        await segue.upgrade({"settings": {"keepalive_s": 21}})
    report(traffic.summary())
    traffic.assert_no_failure()
    for service in STATELESS:
        assert await nodes_of(segue, service) == sorted([first, second]), service


async def test_a_reclaimed_worker_drains_while_two_others_are_pending(
    segue: Installation, nodes: Nodes, report: Report
) -> None:
    node_of = await placement(segue, WORKERS)
    await segue.kubectl("cordon", *set(nodes.of_kind("spot")) - set(node_of.values()))
    await segue.start_upgrade(workers(4))
    await segue.kubectl("wait", f"pdb/segue-worker-{MODEL}", "--for=jsonpath={.status.expectedPods}=4")
    phases = sorted(pod["status"]["phase"] for pod in (await segue.pods(WORKERS)).values())
    assert phases == ["Pending", "Pending", "Running", "Running"]

    async with arrivals(segue, stream_s=2 * NOTICE_S) as traffic:
        (victim,) = await busy_workers(segue, 1)
        victim_node = node_of.pop(victim)
        noticed_at = time.monotonic()
        await drain(segue, victim_node, timeout_s=4 * NOTICE_S)
        drain_s = time.monotonic() - noticed_at
        nodes.vanish(victim_node)
        await wait_for_handover(segue, victim)
    report(f"drained in {drain_s:.0f} s of {NOTICE_S}; {traffic.summary()}")
    traffic.assert_no_failure()
    assert traffic.moved_from(victim)

    (survivor_node,) = node_of.values()
    with pytest.raises(AssertionError, match="would violate the pod's disruption budget"):
        await drain(segue, survivor_node, timeout_s=3)
    assert await placement(segue, WORKERS) == node_of


async def test_streams_survive_two_spot_nodes_that_vanish_together(
    segue: Installation, nodes: Nodes, report: Report
) -> None:
    await segue.upgrade(workers(3))
    node_of = await placement(segue, WORKERS)
    async with arrivals(segue, stream_s=30) as traffic:
        await traffic.wait_for_more()
        victims = await busy_workers(segue, 2)
        lost = {node_of[worker] for worker in victims}
        nodes.vanish(*lost)
        replaced_s = await time_until_replaced(segue, WORKERS, ready=2, lost=lost)
    report(f"the spare node's worker was ready after {replaced_s:.0f} s; {traffic.summary()}")
    traffic.assert_no_failure()
    assert all(map(traffic.moved_from, victims))


def sidecar_entry() -> Object:
    """Return a model with the chart's own sidecar, in which vLLM's build for CPUs serves a small model."""
    variables = (f"{name}={value}" for name, value in PLAIN_VLLM_VARIABLES.items())
    return {
        "name": STORY["model"],
        "source": str(WEIGHTS),
        "stockVllm": {"image": VLLM_IMAGE, "workerResources": SMALL["resources"]},
        "args": " ".join([*variables, "vllm", "serve", str(WEIGHTS), *SERVER_ARGUMENTS]),
        "gpus": 0,
        "disk": {"modelGiB": 1},
        "scaling": {"min": 2},
        **SMALL,
    }


@pytest.fixture
async def vllm_client(segue: Installation) -> AsyncIterator[AsyncOpenAI]:
    """A client of two workers with vLLM sidecars."""
    await segue.upgrade({"models": {"remote": sidecar_entry()}})
    async with segue.client() as client:
        await wait_for_model(client, STORY["model"])
        yield client


async def read_story(client: AsyncOpenAI, disturb: Callable[[], Awaitable[None]]) -> None:
    """Read an answer before, during and after a disturbance, and assert that it equals an undisturbed one."""
    pieces: list[str] = []

    async def read(stream: AsyncIterator[Completion], count: int) -> None:
        pieces.extend([(await anext(stream)).choices[0].text for _ in range(count)])

    async with await client.completions.create(**STORY, max_tokens=8_000, stream=True) as stream:
        await read(stream, 10)
        disturbance = asyncio.ensure_future(disturb())
        while not disturbance.done():
            await read(stream, 1)
        await disturbance
        await read(stream, 50)
    text = "".join(pieces)
    undisturbed = ""
    async with await client.completions.create(**STORY, max_tokens=8_000, stream=True) as stream:
        while len(undisturbed) < len(text):
            undisturbed += (await anext(stream)).choices[0].text
    assert text.strip() and undisturbed.startswith(text)


async def sidecar_status(segue: Installation, pod: str) -> Object:
    (status,) = (await segue.pods(SIDECARS))[pod]["status"]["initContainerStatuses"]
    return status


def kill_container(status: Object) -> None:
    """Send SIGKILL to a container's processes. Its own first process could not be killed from inside."""
    container_id = status["containerID"].rpartition("/")[2]
    killed = 0
    for cgroups in Path("/proc").glob("[0-9]*/cgroup"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if container_id in cgroups.read_text():
                os.kill(int(cgroups.parent.name), signal.SIGKILL)
                killed += 1
    assert killed, f"no process is in the container {container_id}"


async def test_a_deleted_pod_with_a_vllm_sidecar_hands_its_stream_over(
    segue: Installation, vllm_client: AsyncOpenAI, report: Report
) -> None:
    victims = []

    async def delete() -> None:
        victims.extend(await busy_workers(segue, 1))
        started_at = time.monotonic()
        await segue.kubectl("delete", "pod", *victims)
        report(f"the pod was gone after {time.monotonic() - started_at:.0f} s")

    await read_story(vllm_client, delete)
    await wait_for_handover(segue, *victims)


async def test_a_killed_vllm_sidecar_loses_no_token_and_returns_without_its_ram_tier(
    segue: Installation, vllm_client: AsyncOpenAI
) -> None:
    async def in_sidecar(pod: str, *command: str) -> str:
        return await segue.kubectl("exec", pod, "--container=vllm", "--", *command)

    pods = await segue.pods(SIDECARS)
    for pod in pods:  # This build of vLLM cannot offload, so a file stands for its RAM tier.
        await in_sidecar(pod, "touch", "/dev/shm/vllm_offload_1.mmap", "/dev/shm/other")
    victims = []

    async def kill() -> None:
        victims.extend(await busy_workers(segue, 1))
        kill_container(await sidecar_status(segue, *victims))
        async for _ in poll("the stream runs on the other worker", TIMEOUT_S, interval_s=0.5):
            if await busy_workers(segue, 1) != victims:
                break

    await read_story(vllm_client, kill)
    (victim,) = victims
    async for _ in poll("the sidecar has restarted", TIMEOUT_S, interval_s=1):
        if (await sidecar_status(segue, victim))["restartCount"] == 1:
            break
    await segue.settle()
    assert (await segue.pods(SIDECARS)).keys() == pods.keys()
    left = (await in_sidecar(victim, "ls", "/dev/shm")).split()
    assert "other" in left and "vllm_offload_1.mmap" not in left


async def test_a_rollout_of_vllm_sidecars_fails_no_request(
    segue: Installation, vllm_client: AsyncOpenAI, report: Report
) -> None:
    async def answer() -> str:
        stream = await vllm_client.completions.create(**STORY, max_tokens=200, stream=True)
        return "".join([event.choices[0].text async for event in stream if event.choices])

    before = await segue.pods(SIDECARS)
    expected = await answer()
    arguments = sidecar_entry()["args"] + " --max-model-len 4096"
    rollout = asyncio.create_task(segue.upgrade({"models": {"remote": {"args": arguments}}}))
    answers = []
    while not rollout.done():
        answers.append(await answer())
    await rollout
    answers.append(await answer())
    report(f"{len(answers)} answers")
    assert expected.strip() and set(answers) == {expected}
    after = await segue.pods(SIDECARS)
    assert len(after) == 2 and not after.keys() & before.keys()
    assert all(pod["spec"]["initContainers"][0]["args"][-1] == "4096" for pod in after.values())


async def test_a_vanished_on_demand_node_breaks_only_connections_to_its_ingress(
    segue: Installation, nodes: Nodes, etcd: Etcd, report: Report
) -> None:
    """The node has an ingress, a router, a catalog and etcd's leader. That member never returns, so this is last."""
    victim = nodes.of_kind("on-demand")[1]
    await restart_on(segue, nodes, STORAGE_NODE, victim)
    for service in STATELESS:
        assert await nodes_of(segue, service) == sorted([STORAGE_NODE, victim])
    await etcd.move_leader(victim)
    ingresses = (await segue.pods("app.kubernetes.io/name=segue-ingress")).values()
    (survivor,) = (pod["status"]["podIP"] for pod in ingresses if pod["spec"]["nodeName"] == STORAGE_NODE)
    stateless = f"app.kubernetes.io/name in ({','.join(STATELESS)})"

    async with (
        arrivals(segue, stream_s=30) as through_service,
        arrivals(segue, stream_s=30, host=survivor) as through_survivor,
    ):
        nodes.vanish(victim)
        replaced_s = await time_until_replaced(segue, stateless, ready=2 * len(STATELESS), lost={victim})
    report(f"the pods were replaced after {replaced_s:.0f} s")
    report(f"through the surviving ingress: {through_survivor.summary()}")
    report(f"through the Service: {through_service.summary()}; {dict(through_service.errors())}")
    through_survivor.assert_no_failure()
    assert through_survivor.changed_router()
    # No chart can cure these. A connection to the lost ingress hangs until the client's own timeout.
    assert set(through_service.errors()) == {"ConnectTimeout", "ReadTimeout"}
    through_service.assert_exact()
    assert await etcd.leader(STORAGE_NODE) not in (victim, None)

    # New workers must register, which needs writes to the two members that are left.
    await nodes.replace_vanished()
    async with arrivals(segue, stream_s=10) as afterwards:
        await segue.kubectl("rollout", "restart", "deployment", f"segue-worker-{MODEL}")
        await segue.settle()
    report(f"a rollout of the workers afterwards: {afterwards.summary()}")
    afterwards.assert_no_failure()
