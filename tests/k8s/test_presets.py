"""The presets fit their machines, keep secrets apart, and allow only the connections that Segue needs."""

import re
from itertools import product
from pathlib import Path

import pytest
from pydantic import ByteSize, TypeAdapter

from k8s.render import CHART, PRESETS, generated_files, helm
from segue.secrets import SECRET_NAMES
from segue.service.access import SERVER_ROLES, Role
from segue.service.settings import SERVICES
from segue_catalog.chunks.budget import ETCD_BYTES_PER_CHUNK
from segue_worker.engines.vllm.factory import vllm_arguments
from tests.k8s.rendering import allows, environment, preset
from tests.k8s.test_images import arguments_of

# The GPU presets' model of 8 billion parameters, in 16 bits.
WEIGHT_BYTES = 16 << 30
CHUNK_BYTES = 36 << 20
CONTEXT_CHUNKS = 131_072 // 256

ETCD_LOG_BYTES = 512 << 20
OVERSHOOT = 1.1  # The bucket may exceed its budget by a tenth.


def size(quantity: str) -> int:
    return TypeAdapter(ByteSize).validate_python(quantity + "B")


@pytest.mark.slow
def test_the_generated_files_are_current() -> None:
    stale = [path.name for path, text in generated_files() if path.read_text() != text]
    assert not stale, "run `make manifests`"


@pytest.mark.parametrize("name", PRESETS)
class TestEveryPreset:
    @pytest.mark.slow
    def test_passes_helm_lint(self, name: str) -> None:
        helm("lint", "--strict", CHART, f"--values={PRESETS[name]}")

    def test_begins_with_the_namespace_of_all_its_objects(self, name: str) -> None:
        first, *others = preset(name).objects
        assert first["kind"] == "Namespace"
        assert {manifest["metadata"]["namespace"] for manifest in others} == {first["metadata"]["name"]} == {"segue"}

    def test_has_no_key_or_password(self, name: str) -> None:
        assert not preset(name).of_kind("Secret") and "PRIVATE KEY" not in str(preset(name).objects)
        variables = [each for pod in preset(name).pods for entry in pod.containers for each in entry.get("env", [])]
        secret = [each for each in variables if each["name"].endswith(("_KEY", "_SECRET", "_PASSWORD", "_TOKEN"))]
        assert {each["valueFrom"]["secretKeyRef"]["name"] for each in secret} - set(SECRET_NAMES) == {"segue-hub"}

    def test_confines_its_pods_beyond_pod_security(self, name: str) -> None:
        for pod in preset(name).pods:
            assert pod.spec.get("automountServiceAccountToken", True) == (pod.role == "secrets")
            assert pod.spec["enableServiceLinks"] is False
            for container in pod.containers + pod.spec.get("initContainers", []):
                assert container["securityContext"]["readOnlyRootFilesystem"]
                assert container["resources"]["limits"].keys() >= {"cpu", "memory"}

    def test_pins_its_model(self, name: str) -> None:
        assert re.fullmatch(r".+@[0-9a-f]{40}", preset(name).pod("worker").settings().model)

    @pytest.mark.parametrize("service", SERVICES)
    def test_gives_a_service_time_to_start_and_to_drain(self, name: str, service: str) -> None:
        pod = preset(name).pod(service)
        settings = pod.settings()
        (container,) = pod.containers
        assert pod.spec["terminationGracePeriodSeconds"] > settings.shutdown_delay_s + settings.shutdown_grace_s
        assert settings.startup_wait_s >= 3_600
        for probe in (container["startupProbe"], container["livenessProbe"]):
            assert probe["httpGet"] == {"path": "/healthz", "port": "metrics"}
            assert probe["periodSeconds"] * probe["failureThreshold"] >= 60
        ports = [f"0.0.0.0:{port['containerPort']}" for port in container["ports"]]
        expected = [settings.listen, settings.metrics_listen]
        if service == "worker":
            expected.append(f"0.0.0.0:{settings.peer_port}")
        assert ports == expected

    def test_has_a_pod_behind_every_address(self, name: str) -> None:
        rendering = preset(name)
        reachable = set()
        for service in rendering.of_kind("Service"):
            (pod,) = (pod for pod in rendering.pods if service["spec"]["selector"].items() <= pod.labels.items())
            (port,) = service["spec"]["ports"]
            assert {"name": port["targetPort"], "containerPort": port["port"]} in pod.containers[0]["ports"]
            reachable.add(f"{service['metadata']['name']}:{port['port']}")
        dialed = re.findall(r"segue-\w+:\d+", str([environment(pod.containers[0]) for pod in rendering.pods]))
        assert reachable == {*dialed, "segue-ingress:8000", "segue-router:7000"}

    def test_ties_no_worker_to_a_node(self, name: str) -> None:
        pod = preset(name).pod("worker")
        assert pod.workload["kind"] == "Deployment" and {"name": "data", "emptyDir": {}} in pod.spec["volumes"]

    def test_gives_a_rollout_time_or_a_spare_worker(self, name: str) -> None:
        pod = preset(name).pod("worker")
        assert pod.settings().shutdown_grace_s == (25 if name == "production" else 300)
        unavailable = 0 if name == "production" else 1
        assert pod.workload["spec"]["strategy"]["rollingUpdate"] == {"maxSurge": 1, "maxUnavailable": unavailable}

    def test_shows_the_log_of_a_failed_container_in_its_status(self, name: str) -> None:
        policies = {each["terminationMessagePolicy"] for pod in preset(name).pods for each in pod.containers}
        assert policies == {"FallbackToLogsOnError"}

    def test_replaces_a_broken_pod_of_a_stateful_set_once_the_values_are_corrected(self, name: str) -> None:
        assert all(each["spec"]["podManagementPolicy"] == "Parallel" for each in preset(name).of_kind("StatefulSet"))

    def test_lets_a_request_wait_while_a_worker_or_its_node_starts(self, name: str) -> None:
        router, ingress = (preset(name).pod(role).settings() for role in ("router", "ingress"))
        wait_s = router.pool.no_coverage_wait_s
        assert wait_s == (30 * 60 if name == "production" else 15 * 60)
        assert ingress.background_deadline_s >= ingress.request_deadline_s >= wait_s + 600, "time for the answer"
        worker = preset(name).pod("worker")
        assert worker.workload["spec"]["progressDeadlineSeconds"] > wait_s
        assert worker.settings().startup_wait_s > wait_s
        assert wait_s >= worker.settings().shutdown_grace_s + 600, "time for the last worker's drain and restart"
        for probe in ("startupProbe", "livenessProbe"):
            assert worker.containers[0][probe]["httpGet"]["path"] == "/healthz", "which answers during the start"


@pytest.mark.parametrize("name", PRESETS)
def test_the_catalog_and_etcds_quota_have_space_for_the_budgets_chunks(name: str) -> None:
    pod = preset(name).pod("catalog")
    chunks = pod.settings().cache_budget_chunks
    # The catalog's memory is a base of 100 MiB, and 120 bytes for each chunk.
    assert size(pod.containers[0]["resources"]["limits"]["memory"]) >= (100 << 20) + 120 * OVERSHOOT * chunks
    assert pod.settings().etcd_quota_bytes >= ETCD_BYTES_PER_CHUNK * chunks


@pytest.mark.parametrize("name", ["evaluation", "gpu", "stock-vllm"])
def test_the_bundled_stores_have_space_for_the_budget(name: str) -> None:
    catalog, ingress = (preset(name).pod(role).settings() for role in ("catalog", "ingress"))
    etcd = preset(name).pod("etcd")
    minio = preset(name).pod("minio")
    etcd_volume, minio_volume = (
        size(pod.workload["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"])
        for pod in (etcd, minio)
    )
    stored_bytes = OVERSHOOT * catalog.cache_budget_bytes + catalog.decision_bytes + ingress.stored_response_bytes
    stored_bytes += catalog.temporary_image_bytes
    assert stored_bytes <= 0.8 * minio_volume, "bundles, MinIO's trash and reserve, and the file system need the rest"

    (container,) = etcd.containers
    assert f"--quota-backend-bytes={catalog.etcd_quota_bytes:d}" in container["args"]
    assert 2 * catalog.etcd_quota_bytes + ETCD_LOG_BYTES <= etcd_volume, "defragmentation copies the database"
    records_bytes = 1_700 * OVERSHOOT * catalog.cache_budget_chunks  # As measured by the benchmark `catalog`.
    assert size(container["resources"]["limits"]["memory"]) >= (128 << 20) + records_bytes
    assert catalog.etcd_compaction and "compaction" not in str(container["args"])


def test_production_has_the_recommended_budget_for_its_gpus() -> None:
    (autoscaler,) = preset("production").of_kind("ScaledObject")
    gpus = autoscaler["spec"]["maxReplicaCount"]
    catalog = preset("production").pod("catalog").settings()
    # docs/sizing.md recommends 1 TiB and 32,768 chunks for each GPU.
    assert (catalog.cache_budget_bytes, catalog.cache_budget_chunks) == (gpus << 40, gpus * 32_768)


def test_the_job_can_only_create_secrets_and_read_its_own() -> None:
    create, get = preset("evaluation").find("Role", "segue-secrets")["rules"]
    assert (create["verbs"], get["verbs"]) == (["create"], ["get"])
    assert sorted(get["resourceNames"]) == sorted(SECRET_NAMES)
    assert not preset("production").of_kind("Role")


def test_gpu_worker_has_space_for_an_8b_model() -> None:
    rendering = preset("gpu")
    settings = rendering.pod("worker").settings()
    assert (settings.engine, settings.device, settings.threads) == ("vllm", "cuda", 12)
    assert not vllm_arguments(settings), "sizes for a CPU must not reach vLLM"

    pod = rendering.pod("worker")
    (container,) = pod.containers
    mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
    (shm,) = (volume["emptyDir"] for volume in pod.spec["volumes"] if volume["name"] == mounts["/dev/shm"])
    limits = container["resources"]["limits"]
    assert shm["medium"] == "Memory" and limits["nvidia.com/gpu"] == 1
    # Even if the engine kept its weights in host memory, half of the rest would hold the RAM tier and half /dev/shm.
    half_of_free = (size(limits["memory"]) - WEIGHT_BYTES) // 2
    assert half_of_free >= max(CHUNK_BYTES * CONTEXT_CHUNKS, size(shm["sizeLimit"]))

    assert size(container["resources"]["requests"]["ephemeral-storage"]) >= settings.chunk_dir_cap + 2 * WEIGHT_BYTES


@pytest.mark.parametrize("name", PRESETS)
def test_the_ram_tier_follows_the_workers_memory_limit(name: str) -> None:
    rendering = preset(name)
    assert rendering.pod("worker").settings().ram_bytes is None
    resources = rendering.pod("worker").containers[0]["resources"]
    assert "memory" in resources["limits"].keys() - resources["requests"].keys(), "the request must follow the limit"


@pytest.mark.parametrize("name", ["gpu", "production"])
def test_vllms_kernel_caches_are_on_writable_volumes(name: str) -> None:
    pod = preset(name).pod("worker")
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


def test_evaluation_preset_leaves_memory_for_kubernetes_in_8_gib() -> None:
    limits = [
        pod.workload["spec"]["replicas"] * size(container["resources"]["limits"]["memory"])
        for pod in preset("evaluation").servers
        for container in pod.containers
    ]
    assert sum(limits) <= 7 << 30


@pytest.mark.parametrize("name", PRESETS)
def test_no_volume_is_shared_and_nothing_is_insecure(name: str) -> None:
    rendering = preset(name)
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
    for secret, holders in (dict.fromkeys(SECRET_NAMES, frozenset()) | expected).items():
        assert {pod.role for pod in preset("evaluation").pods if repr(secret) in str(pod.spec)} == holders


@pytest.mark.parametrize("role", Role)
def test_cert_manager_issues_the_certificate_of_each_role(role: Role) -> None:
    spec = preset("production").find("Certificate", f"segue-{role.value}")["spec"]
    assert (spec["commonName"], spec["secretName"]) == (role.value, f"segue-{role.value}-tls")
    assert "client auth" in spec["usages"]
    if role in SERVER_ROLES:
        assert spec["dnsNames"] == [role.server_name] and "server auth" in spec["usages"]


@pytest.mark.parametrize("name", PRESETS)
def test_network_policies_between_pods(name: str) -> None:
    rendering = preset(name)
    allowed = {
        f"{source.role} {target.role}:{port}"
        for source, target in product(rendering.pods, rendering.servers)
        for port in (entry["containerPort"] for entry in target.containers[0]["ports"])
        if allows(rendering, source, "Egress", target, port) and allows(rendering, target, "Ingress", source, port)
    }
    expected = {"ingress router:7000", "router worker:7000", "worker worker:7001"}
    expected |= {"ingress catalog:7000", "router catalog:7000", "worker catalog:7000"}
    if name != "production":
        expected |= {"catalog etcd:2379", "catalog minio:9000", "worker minio:9000"}
    assert allowed == expected


@pytest.mark.parametrize("name", PRESETS)
def test_network_policies_to_the_outside(name: str) -> None:
    rendering = preset(name)

    def allowed(direction: str, port: int, namespace: str = "other") -> set[str]:
        return {pod.role for pod in rendering.pods if allows(rendering, pod, direction, namespace, port)}

    assert allowed("Ingress", 8000) == {"ingress"}
    assert not any(allowed("Ingress", port) for port in (2379, 7000, 7001, 9000, 9100))
    assert allowed("Ingress", 9100, "monitoring") & allowed("Egress", 53) & allowed("Egress", 4317) >= set(SERVICES)
    external = {"catalog"} if name == "production" else set()
    assert allowed("Egress", 443) == {"worker"} | (external or {"secrets"})
    assert allowed("Egress", 2379) == external
    assert not allowed("Egress", 80)
    assert allowed("Egress", 5353, "openshift-dns") >= set(SERVICES) and not allowed("Egress", 5353)
