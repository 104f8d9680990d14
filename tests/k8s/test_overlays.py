"""The overlays fit their machines, keep secrets apart, and allow only the connections that Segue needs."""

from functools import cache
from itertools import product
from pathlib import Path

import pytest
from pydantic import ByteSize, TypeAdapter

from k8s.check import ROOT, render
from k8s.rules import Object, Pod, Rendering, environment
from segue.service.access import SERVER_ROLES, Role
from segue.service.settings import SERVICES, load
from segue_worker.engines.vllm.factory import vllm_arguments
from segue_worker.settings import WorkerSettings
from tests.k8s.test_images import arguments_of

OVERLAYS = ("embedded", "cuda", "production")
WEIGHT_BYTES = 16 << 30
CHUNK_BYTES = 36 << 20


def size(quantity: str) -> int:
    return TypeAdapter(ByteSize).validate_python(quantity + "B")


@cache
def overlay(name: str) -> Rendering:
    return Rendering(render(ROOT / "k8s/overlays" / name))


def pods(rendering: Rendering) -> dict[str, Pod]:
    return {pod.containers[0]["name"]: pod for pod in rendering.pods}


def variables(rendering: Rendering, service: str) -> dict[str, str]:
    return environment(rendering, pods(rendering)[service].containers[0])[0]


def test_cuda_worker_has_room_for_an_8b_model() -> None:
    rendering = overlay("cuda")
    settings = load(WorkerSettings, [], variables(rendering, "worker"))
    assert (settings.engine, settings.device) == ("vllm", "cuda")
    assert not vllm_arguments(settings), "the base's sizes for a CPU must not reach vLLM"

    (pod,) = rendering.selected({"app.kubernetes.io/name": "segue-worker"})
    (container,) = pod.containers
    mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
    (shm,) = (volume["emptyDir"] for volume in pod.spec["volumes"] if volume["name"] == mounts["/dev/shm"])
    limits = container["resources"]["limits"]
    assert shm["medium"] == "Memory" and limits["nvidia.com/gpu"] == 1
    # Even if the engine kept its weights in host memory, half of the rest would hold the RAM tier and half /dev/shm.
    half_of_free = (size(limits["memory"]) - WEIGHT_BYTES) // 2
    assert half_of_free >= max(CHUNK_BYTES * 131_072 // 256, size(shm["sizeLimit"]))

    (volume,) = pod.workload["spec"]["volumeClaimTemplates"]
    assert size(volume["spec"]["resources"]["requests"]["storage"]) * 0.9 >= settings.chunk_dir_cap + 2 * WEIGHT_BYTES


@pytest.mark.parametrize("name", OVERLAYS)
def test_the_ram_tier_follows_the_workers_memory_limit(name: str) -> None:
    rendering = overlay(name)
    assert load(WorkerSettings, [], variables(rendering, "worker")).ram_bytes is None
    resources = pods(rendering)["worker"].containers[0]["resources"]
    assert resources["requests"]["memory"] == resources["limits"]["memory"], "the node must have what the tier takes"


@pytest.mark.parametrize("name", ["cuda", "production"])
def test_vllms_kernel_caches_are_on_writable_volumes(name: str) -> None:
    (pod,) = overlay(name).selected({"app.kubernetes.io/name": "segue-worker"})
    (container,) = pod.containers
    assert container["securityContext"]["readOnlyRootFilesystem"]
    writable = [mount["mountPath"] for mount in container["volumeMounts"] if not mount.get("readOnly")]
    image = dict(entry.split("=", 1) for line in arguments_of("vllm", "ENV") for entry in line.split())
    in_pod = image | {variable["name"]: variable.get("value") for variable in container["env"]}
    for variable in ("HOME", "FLASHINFER_WORKSPACE_BASE", "FLASHINFER_CUBIN_DIR"):
        assert Path(image[variable]).is_relative_to("/tmp"), "the image must also work with only /tmp writable"
    for variable in (
        "HOME",
        "FLASHINFER_WORKSPACE_BASE",
        "FLASHINFER_CUBIN_DIR",
        "TRITON_CACHE_DIR",
        "VLLM_CACHE_ROOT",
    ):
        assert any(map(Path(in_pod[variable]).is_relative_to, writable)), variable


def test_embedded_overlay_leaves_room_for_kubernetes_in_8_gib() -> None:
    limits = [
        pod.workload["spec"]["replicas"] * size(container["resources"]["limits"]["memory"])
        for pod in overlay("embedded").pods
        for container in pod.containers
    ]
    assert sum(limits) <= 7 << 30


@pytest.mark.parametrize("name", OVERLAYS)
def test_no_volume_is_shared_and_nothing_is_insecure(name: str) -> None:
    rendering = overlay(name)
    assert not rendering.of_kind("PersistentVolumeClaim") and "ReadWriteMany" not in str(rendering.objects)
    assert "INSECURE" not in str(rendering.objects)


def test_each_secret_reaches_only_the_pods_that_need_it() -> None:
    expected = {f"segue-{name}-tls": {name} for name in (*SERVICES, "etcd", "minio")} | {
        "segue-etcd-client-tls": {"catalog"},
        "segue-root-s3": {"minio"},
        "segue-catalog-s3": {"catalog", "minio"},
        "segue-worker-s3": {"worker", "minio"},
        "segue-tenant": {"ingress"},
        "segue-keys": {"ingress"},
        "segue-hub": {"worker"},
    }
    for secret, holders in expected.items():
        assert {name for name, pod in pods(overlay("embedded")).items() if secret in str(pod.spec)} == holders


@pytest.mark.parametrize("role", Role)
def test_cert_manager_issues_the_certificate_of_each_role(role: Role) -> None:
    spec = overlay("production").find("Certificate", f"segue-{role.value}")["spec"]
    assert (spec["commonName"], spec["secretName"]) == (role.value, f"segue-{role.value}-tls")
    assert "client auth" in spec["usages"]
    if role in SERVER_ROLES:
        assert spec["dnsNames"] == [role.server_name] and "server auth" in spec["usages"]


def selects(selector: Object, labels: Object) -> bool:
    expressions = selector.get("matchExpressions", [])
    assert all(expression["operator"] == "In" for expression in expressions)
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        labels.get(expression["key"]) in expression["values"] for expression in expressions
    )


def allows(rendering: Rendering, pod: Pod, direction: str, peer: Pod | str, port: int) -> bool:
    """Evaluate the NetworkPolicies at one end of a connection. `peer` is one of Segue's pods, or another namespace."""
    kind = "podSelector" if isinstance(peer, Pod) else "namespaceSelector"
    labels = peer.labels if isinstance(peer, Pod) else {"kubernetes.io/metadata.name": peer}
    specs = [policy["spec"] for policy in rendering.of_kind("NetworkPolicy")]
    specs = [spec for spec in specs if direction in spec["policyTypes"] and selects(spec["podSelector"], pod.labels)]
    for rule in (rule for spec in specs for rule in spec.get(direction.lower(), [])):
        peers = rule.get("from") or rule.get("to") or [{kind: {}}]
        ports = [entry["port"] for entry in rule["ports"]]
        if port in ports and any(kind in entry and selects(entry[kind], labels) for entry in peers):
            return True
    return not specs


@pytest.mark.parametrize("name", OVERLAYS)
def test_network_policies_between_pods(name: str) -> None:
    rendering = overlay(name)
    allowed = {
        f"{client} {server}:{port}"
        for (client, source), (server, target) in product(pods(rendering).items(), repeat=2)
        for port in (entry["containerPort"] for entry in target.containers[0]["ports"])
        if allows(rendering, source, "Egress", target, port) and allows(rendering, target, "Ingress", source, port)
    }
    expected = {"ingress router:7000", "router worker:7000", "worker worker:7000"}
    expected |= {"ingress catalog:7000", "router catalog:7000", "worker catalog:7000"}
    if name != "production":
        expected |= {"catalog etcd:2379", "catalog minio:9000", "worker minio:9000"}
    assert allowed == expected


@pytest.mark.parametrize("name", OVERLAYS)
def test_network_policies_to_the_outside(name: str) -> None:
    rendering = overlay(name)

    def allowed(direction: str, port: int, namespace: str = "other") -> set[str]:
        return {key for key, pod in pods(rendering).items() if allows(rendering, pod, direction, namespace, port)}

    assert allowed("Ingress", 8000) == {"ingress"}
    assert not any(allowed("Ingress", port) for port in (2379, 7000, 9000, 9100))
    assert allowed("Ingress", 9100, "monitoring") & allowed("Egress", 53) & allowed("Egress", 4317) >= set(SERVICES)
    external = {"catalog"} if name == "production" else set()
    assert allowed("Egress", 443) == {"worker"} | external
    assert allowed("Egress", 2379) == external
    assert not allowed("Egress", 80)
