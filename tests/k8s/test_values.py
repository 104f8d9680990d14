"""The chart's values change what they should and nothing else, and mistakes in them are refused."""

from __future__ import annotations

import re

import pytest
import yaml

from k8s.render import CHART, VERSION, HelmError, helm, render
from segue.service.settings import SERVICES
from segue_worker.engines.vllm.factory import vllm_arguments
from segue_worker.engines.vllm.serve_command import adopt_serve_command
from tests.k8s.rendering import Object, Pod, Rendering, allows, environment, preset, selects
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.slow


def rendered(values: str, base: str = "evaluation") -> Rendering:
    return Rendering(render(base, yaml.safe_load(values)))


@pytest.mark.parametrize(
    ("values", "affected"),
    [
        ("models: {new: {source: tiny, gpus: 1, settings: {lanes: 2}, env: {A: b}}}", "worker-new"),
        ("models: {smollm: {name: other}}", "worker-smollm"),
        ("models: {smollm: null}", "worker-smollm"),
        ("ingress: {settings: {max_requests: 7}}", "ingress"),
        ("router: {pool: {floor_mode: static}}", "router"),
        ("catalog: {settings: {gc_idle_hours: 7}, image: 'other:1'}", "catalog"),
        ("settings: {log_level: debug}", "ingress router catalog worker-smollm"),
    ],
)
def test_a_change_touches_only_its_own_objects(values: str, affected: str) -> None:
    before = preset("evaluation").objects
    after = rendered(values).objects
    changed = {each["metadata"]["name"] for each in before + after if each not in before or each not in after}
    assert changed == {f"segue-{name}" for name in affected.split()}


def test_scaling_restarts_no_worker() -> None:
    pod = rendered("models: {smollm: {scaling: {min: 0, otherNames: [sql]}}}").pod("worker")
    assert (pod.workload["spec"]["replicas"], pod.template) == (0, preset("evaluation").pod("worker").template)


@pytest.mark.parametrize(
    ("base", "values", "expected"),
    [
        ("evaluation", "worker: {scaling: {min: 1}}", {"smollm": (1, 1)}),
        ("gpu", "worker: {scaling: {min: 0, max: 3}}", {"qwen": (0, 3)}),
        ("production", "worker: {scaling: {min: 3}}", {"qwen": (3, 8)}),
        ("production", "worker: {scaling: {max: null}}", {"qwen": (2, 2)}),
        ("production", "{worker: {scaling: {min: 3, max: 4}}, models: {qwen: {scaling: {min: 0}}}}", {"qwen": (0, 4)}),
        ("production", "models: {own: {source: tiny}}", {"qwen": (2, 8), "own": (1, 1)}),
    ],
)
def test_a_teams_scaling_wins_over_the_presets(base: str, values: str, expected: dict[str, tuple[int, int]]) -> None:
    rendering = rendered(values, base)
    found = {key: (rendering.pod(key).workload["spec"].get("replicas"),) * 2 for key in expected}
    for scaler in rendering.of_kind("ScaledObject"):
        key = scaler["metadata"]["labels"]["segue/model"]
        found[key] = (scaler["spec"]["minReplicaCount"], scaler["spec"]["maxReplicaCount"])
    assert found == expected


@pytest.fixture(scope="module")
def rollout_values() -> Object:
    models = yaml.safe_load("""
        single: {gpus: 1}
        from-zero: {scaling: {min: 0, max: 4}}
        from-one: {scaling: {min: 1, max: 4}}
        pair: {scaling: {min: 2}}
        no-spare: {rollout: {maxUnavailable: 1}}
        no-surge: {rollout: {maxSurge: 0%}}
        spare: {scaling: {min: 4}, rollout: {maxSurge: 50%, maxUnavailable: 0}}
        persistent: {disk: {persistent: true}}
        persistent-pair: {disk: {persistent: true}, scaling: {min: 2}}
    """)
    return {"models": {key: model | {"source": "tiny"} for key, model in models.items()}}


def test_a_rollout_keeps_a_models_last_worker_unless_the_values_say_otherwise(rollout_values: Object) -> None:
    rendering = Rendering(render("evaluation", rollout_values))
    expected = {
        "single": (1, 0),
        "from-zero": (1, 0),
        "from-one": (1, 0),
        "pair": (1, 1),
        "no-spare": (1, 1),
        "no-surge": ("0%", 1),
        "spare": ("50%", 0),
    }
    for key, (surge, unavailable) in expected.items():
        strategy = rendering.pod(key).workload["spec"]["strategy"]["rollingUpdate"]
        assert strategy == {"maxSurge": surge, "maxUnavailable": unavailable}, key
        budget = rendering.find("PodDisruptionBudget", f"segue-worker-{key}")
        assert budget["spec"]["maxUnavailable"] == 1, "a single worker must not block the drain of its node"


@pytest.mark.parametrize(
    ("values", "grace_s"),
    [
        ("spotNodeLabels: null", 300),
        ("spotNodeLabels: {a: null}", 300),
        ("spotNodeLabels: {a: spot}", 25),
        ("{spotNodeLabels: {a: spot}, worker: {spot: required}}", 25),
        ("{spotNodeLabels: {a: spot}, models: {smollm: {spot: never}, other: {source: tiny}}}", 300),
        ("{spotNodeLabels: {a: spot}, worker: {settings: {shutdown_grace_s: 3000}}}", 3_000),
        ("models: {smollm: {settings: {shutdown_grace_s: 0}}}", 0),
    ],
)
def test_a_workers_grace_is_short_by_default_only_if_it_may_run_on_a_spot_node(values: str, grace_s: int) -> None:
    pod = rendered(values).pod("smollm")
    assert pod.settings().shutdown_grace_s == grace_s
    assert pod.spec["terminationGracePeriodSeconds"] == grace_s + 5
    assert pod.workload["spec"]["progressDeadlineSeconds"] > grace_s + 1_800, "time for a drain and then a start"
    assert pod.containers[0]["livenessProbe"]["terminationGracePeriodSeconds"] == 30, "a frozen worker cannot drain"


def test_the_notes_name_the_value_to_set_only_where_it_applies(rollout_values: Object) -> None:
    notes = helm("install", "segue", CHART, "--dry-run=client", values=rollout_values).partition("\nNOTES:\n")[2]
    may_stall = re.findall(r"models\.(\S+)\.rollout\.maxUnavailable=1", notes)
    assert sorted(may_stall) == ["from-one", "from-zero", "single", "spare"]
    assert notes.count("Without a spare GPU") == 1
    assert re.findall(r"models\.(\S+)\.disk\.persistent=false", notes) == ["persistent"]


@pytest.mark.parametrize(
    ("values", "wait_s", "deadline_s"),
    [
        # Unless it is set, a request's deadline is the wait for a worker plus 900 s.
        ("models: {other: {source: tiny, scaling: {max: 2}}}", 1_800, 2_700),
        ("spotNodeLabels: {a: spot}", 1_800, 2_700),
        ("{spotNodeLabels: {a: spot}, worker: {spot: never}}", 900, 1_800),
        ("router: {pool: {no_coverage_wait_s: 3600.5}}", 3_600.5, 4_500.5),
        ("{router: {pool: {no_coverage_wait_s: 0}}, ingress: {settings: {request_deadline_s: 60}}}", 0, 60),
    ],
)
def test_the_wait_is_long_only_if_a_worker_may_need_a_new_node(values: str, wait_s: float, deadline_s: float) -> None:
    rendering = rendered(values)
    assert rendering.pod("router").settings().pool.no_coverage_wait_s == wait_s
    assert rendering.pod("ingress").settings().request_deadline_s == deadline_s
    assert rendering.pod("smollm").workload["spec"]["progressDeadlineSeconds"] > wait_s


def test_the_api_can_have_a_load_balancer() -> None:
    given = "{type: LoadBalancer, nodePort: 30800, annotations: {a/b: 'true'}, loadBalancerSourceRanges: [10.0.0.0/8]}"
    service = rendered(f"ingress: {{service: {given}}}").find("Service", "segue-ingress")
    assert service["metadata"]["annotations"] == {"a/b": "true"}
    assert (service["spec"]["type"], service["spec"]["loadBalancerSourceRanges"]) == ("LoadBalancer", ["10.0.0.0/8"])
    assert service["spec"]["ports"] == [{"name": "http", "port": 8000, "targetPort": "http", "nodePort": 30800}]


@pytest.mark.parametrize(
    "ids",
    [
        {"runAsUser": 1_000_680_000, "runAsGroup": 0, "fsGroup": 1_000_680_000},
        {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    ],
)
def test_every_pod_takes_the_given_ids_or_none(ids: Object) -> None:
    for pod in Rendering(render("evaluation", {"podSecurityContext": ids})).pods:
        context = pod.spec["securityContext"]
        assert {name: context.get(name) for name in ids} == ids
        assert context["runAsNonRoot"] and None not in context.values()


def test_an_init_container_shows_its_log_after_a_failure() -> None:
    given = [{"name": "a", "args": ["one\ntwo\n"]}, {"name": "b", "terminationMessagePolicy": "File"}]
    pod = Rendering(render("evaluation", {"worker": {"initContainers": given}})).pod("worker")
    assert pod.spec["initContainers"] == [given[0] | {"terminationMessagePolicy": "FallbackToLogsOnError"}, given[1]]


def test_a_model_comes_from_a_bucket_and_its_worker_knows_the_limit_on_its_disk() -> None:
    model = "{source: 's3://segue-models/qwen/v2/', resources: {limits: {ephemeral-storage: '9000000000'}}}"
    settings = rendered(f"models: {{smollm: {model}}}").pod("worker").settings()
    assert (settings.model, settings.model_name) == ("s3://segue-models/qwen/v2/", "v2")
    assert settings.disk_limit_bytes == 9_000_000_000
    assert preset("evaluation").pod("worker").settings().disk_limit_bytes is None


@pytest.mark.parametrize(
    ("values", "cpu", "memory", "storage", "ssd_gib"),
    [
        # Each GPU brings 12 cores, 144 GiB of memory, and 128 GiB of disk for the model and 160 for the SSD tier.
        ("models: {qwen: {gpus: 8, args: -tp 8}}", 96, "1152Gi", "2304Gi", 1_280),
        ("models: {qwen: {gpus: 0, engine: native}}", 4, "6Gi", "20Gi", 16),
        (
            "worker: {gpus: 2, args: -tp 2, resources: {limits: {memory: 64Gi}}, disk: {modelGiB: 40}}",
            24,
            "64Gi",
            "360Gi",
            320,
        ),
        (
            "{worker: {gpus: 2, args: -tp 2, resources: {limits: {cpu: null}}}, "
            "models: {qwen: {disk: {ssdTierGiB: 0}}}}",
            0,
            "288Gi",
            "256Gi",
            0,
        ),
    ],
)
def test_sizes_follow_the_gpus_unless_they_are_set(
    values: str, cpu: int, memory: str, storage: str, ssd_gib: int
) -> None:
    pod = rendered(values, "gpu").pod("worker")
    resources = pod.containers[0]["resources"]
    settings = pod.settings()
    assert (resources["limits"].get("cpu", 0), resources["limits"]["memory"]) == (cpu, memory)
    assert resources["requests"]["ephemeral-storage"] == storage
    assert (settings.chunk_dir_cap if settings.chunk_dir else 0) == ssd_gib << 30


def test_arguments_may_be_a_pasted_command() -> None:
    command = "vllm serve Qwen/Qwen3-8B \\\n  --tool-call-parser hermes \\\n  --hf-overrides '{\"a\": 1}'\n"
    settings = Rendering(render("gpu", {"models": {"qwen": {"args": command}}})).pod("worker").settings()
    assert vllm_arguments(adopt_serve_command(settings)) == ("--hf-overrides", '{"a": 1}')


def test_null_removes_an_inherited_limit() -> None:
    rendering = rendered("models: {qwen: {scaling: {max: null}, resources: {limits: {cpu: null}}}}", "production")
    assert "cpu" not in rendering.pod("worker").containers[0]["resources"]["limits"]
    assert rendering.pod("worker").workload["spec"]["replicas"] == 2 and not rendering.of_kind("ScaledObject")


@pytest.mark.parametrize(
    ("values", "budget", "quota"),
    [
        # The budget is 60 % of MinIO's volume. The quota is a quarter of etcd's, but at most 8 GiB.
        ("{minio: {storage: 5Ti}, etcd: {storage: 4G}}", 3 << 40, 10**9),
        ("{minio: {storage: 100G}, etcd: {storage: 1Ti}}", 60 * 10**9, 8 << 30),
        ("catalog: {settings: {cache_budget_bytes: 1GiB, etcd_quota_bytes: 700MiB}}", 1 << 30, 700 << 20),
        ("catalog: {settings: {etcd_quota_bytes: 700000000}}", 6 << 30, 700_000_000),
    ],
)
def test_the_budget_and_the_quota_follow_the_volumes_unless_they_are_set(values: str, budget: int, quota: int) -> None:
    rendering = rendered(values)
    settings = rendering.pod("catalog").settings()
    assert (settings.cache_budget_bytes, settings.etcd_quota_bytes) == (budget, quota)
    assert f"--quota-backend-bytes={quota}" in rendering.pod("etcd").containers[0]["args"]


def test_a_pod_takes_further_labels_and_variables() -> None:
    pod = rendered("worker: {podLabels: {team: a, segue/model: b}, env: {HOST: $(POD_IP)}}").pod("worker")
    assert (pod.labels["team"], pod.labels["segue/model"]) == ("a", "smollm")
    assert environment(pod.containers[0])["HOST"] == "10.0.0.1"


def test_settings_and_arguments_arrive_unchanged() -> None:
    arguments = ["--speculative-config", '{"method": "it\'s"}', "--max-model-len", 1_048_576]
    settings = {"aliases": ["a", "b-*"], "ram_bytes": 1 << 40, "shutdown_grace_s": 89.5, "log_level": "error"}
    values = {
        "settings": {"log_level": "debug"},
        "router": {"pool": {"serve_partial": False, "max_connections": 2_000_000, "floor_mode": "static"}},
        "models": {"qwen": {"args": arguments, "settings": settings | {"fetch_concurrency": None}}},
    }
    rendering = Rendering(render("gpu", values))
    worker = rendering.pod("worker").settings()
    router = rendering.pod("router").settings()
    assert vllm_arguments(worker) == tuple(map(str, arguments))
    assert worker.model_dump(mode="json", include=set(settings)) == settings
    assert (worker.model_name, worker.upload_concurrency, worker.fetch_concurrency) == ("Qwen/Qwen3-8B", 24, None)
    # The grace period of 89.5 s, rounded up, and 5 s for the exit.
    assert rendering.pod("worker").spec["terminationGracePeriodSeconds"] == 95
    assert (router.log_level, router.pool.serve_partial, router.pool.max_connections) == ("debug", False, 2_000_000)


@pytest.mark.parametrize("given", ["{enable_thinking: false}", """'{"enable_thinking":false}'"""])
def test_template_variables_may_be_a_map_or_text(given: str) -> None:
    pod = rendered("models: {smollm: {settings: {default_chat_template_kwargs: " + given + "}}}").pod("worker")
    assert pod.settings().default_chat_template_kwargs == '{"enable_thinking":false}'


def test_sampling_defaults_may_be_a_map() -> None:
    pod = rendered("models: {smollm: {settings: {override_generation_config: {temperature: 0.5}}}}").pod("worker")
    assert pod.settings().override_generation_config == '{"temperature":0.5}'


def test_each_model_has_its_own_image_and_disruption_budget() -> None:
    models = "{cpu: {source: tiny, engine: native, gpus: 0}, cuda: {source: tiny, engine: native}}"
    rendering = rendered(f"{{models: {models}, images: {{registry: example.org/a, tag: b}}}}", "gpu")
    for key, image in {"cpu": "worker", "cuda": "worker-cuda", "qwen": "worker-vllm"}.items():
        pod = rendering.pod(key)
        assert pod.containers[0]["image"] == f"example.org/a/segue-{image}:b"
        assert ("nvidia.com/gpu" in str(pod.spec)) == (pod.settings().device == "cuda") == (key != "cpu")
        for owner in (pod.workload, rendering.find("PodDisruptionBudget", f"segue-worker-{key}")):
            assert [each for each in rendering.pods if selects(owner["spec"]["selector"], each.labels)] == [pod]


@pytest.mark.parametrize("persistent", [False, True])
def test_a_purge_waits_only_for_a_disk_that_outlives_its_pod(persistent: bool) -> None:
    pod = rendered(f"worker: {{disk: {{storageClass: nvme, persistent: {persistent}}}}}").pod("worker")
    assert ("volumeClaimTemplates" in pod.workload["spec"]) == persistent
    assert any("ephemeral" in volume for volume in pod.spec["volumes"]) != persistent
    assert pod.settings().chunk_dir_ephemeral != persistent


def can_run(pod: Pod, node_labels: Object) -> bool:
    required = (
        pod.spec.get("affinity", {}).get("nodeAffinity", {}).get("requiredDuringSchedulingIgnoredDuringExecution")
    )
    return not required or any(selects(term, node_labels) for term in required["nodeSelectorTerms"])


def test_only_workers_run_on_spot_nodes() -> None:
    rendering = rendered("""
        spotNodeLabels: {a: spot, b: spot}
        models: {required: {source: tiny, spot: required}, never: {source: tiny, spot: never}}
        worker: &zone
          affinity:
            nodeAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: NotIn, values: [far]}]}]
        placement: *zone
    """)
    on_spot = {rendering.pod("smollm"), rendering.pod("required")}
    for pod in rendering.pods:
        assert can_run(pod, {"a": "spot"}) == can_run(pod, {"b": "spot"}) == (pod in on_spot)
        assert ({"a", "b"} <= {each["key"] for each in pod.spec.get("tolerations", [])}) == (pod in on_spot)
        assert can_run(pod, {}) == (pod is not rendering.pod("required"))
        assert not can_run(pod, {"zone": "far"}) and not can_run(pod, {"zone": "far", "a": "spot"})
    assert not any(pod.spec.keys() & {"affinity", "nodeSelector"} for pod in preset("evaluation").pods)


def test_null_removes_a_presets_spot_label() -> None:
    removed = ["karpenter.sh/capacity-type", "eks.amazonaws.com/capacityType", "kubernetes.azure.com/scalesetpriority"]
    rendering = Rendering(render("production", {"spotNodeLabels": dict.fromkeys(removed)}))
    for pod in rendering.pods:
        assert "cloud.google.com/gke-spot" in str(pod.spec)
        assert not any(label in str(pod.spec) for label in removed)


def test_network_policies_follow_the_stores_ports() -> None:
    stores = "{etcd: {endpoint: 'dns:///etcd:12379,other:22379', tls: false}, s3: {endpoint: 'http://s3:9001'}}"
    rendering = rendered(stores, "production")
    for port, roles in {12379: {"catalog"}, 22379: {"catalog"}, 9001: {"catalog", "worker"}, 2379: set()}.items():
        assert {pod.role for pod in rendering.pods if allows(rendering, pod, "Egress", "stores", port)} == roles
    assert "segue-etcd-client-tls" not in str(rendering.objects)


def test_the_http_route_does_not_cut_streams() -> None:
    route = rendered("httpRoute: {parentRefs: [{name: public}]}").find("HTTPRoute", "segue")["spec"]
    assert route["parentRefs"] == [{"name": "public"}]
    assert [rule["timeouts"] for rule in route["rules"]] == [{"request": "0s", "backendRequest": "0s"}]
    assert set(route) == {"parentRefs", "hostnames", "rules"}


@pytest.mark.parametrize(
    ("timeouts", "fields"),
    [("null", {}), ("{request: 1h, backendRequest: null}", {"timeouts": {"request": "1h"}})],
)
def test_the_http_route_can_leave_out_timeouts_that_a_gateway_rejects(timeouts: str, fields: Object) -> None:
    route = rendered(f"httpRoute: {{parentRefs: [{{name: public}}], timeouts: {timeouts}}}").find("HTTPRoute", "segue")
    assert route["spec"]["rules"] == [{"backendRefs": [{"name": "segue-ingress", "port": 8000}], **fields}]


def test_the_stores_region_and_addressing_reach_both_services() -> None:
    given = rendered("s3: {region: auto, virtualHosted: true}", "production")
    for service in ("catalog", "worker"):
        default = preset("production").pod(service).settings()
        assert (default.s3_region, default.s3_virtual_hosted) == ("", False), "the endpoint's own region must apply"
        settings = given.pod(service).settings()
        assert (settings.s3_region, settings.s3_virtual_hosted) == ("auto", True)


def test_the_pod_identity_agent_is_reachable_over_both_families() -> None:
    rules = preset("production").find("NetworkPolicy", "segue-s3-clients")["spec"]["egress"]
    blocks = {peer["ipBlock"]["cidr"] for rule in rules for peer in rule.get("to", [])}
    assert blocks == {"169.254.170.23/32", "fd00:ec2::23/128"}


@pytest.mark.parametrize(
    "template",
    [
        "{% for m in messages %}<|{{ m.role }}|>\n{{ m['content'] }}\n{% endfor %}\n",
        '  {{ "\\n" }} # $(POD_IP) & <｜é🙂｜>\r\n---\n\t{#- a: b -#} \n\n',
        "{{ messages }}\n\n---\n\n",
    ],
    ids=["plain", "special characters", "blank lines"],
)
def test_a_chat_template_reaches_only_its_models_workers_unchanged(template: str) -> None:
    rendering = Rendering(render("evaluation", {"models": {"own": {"source": "tiny", "chatTemplate": template}}}))
    pod = rendering.pod("own")
    assert pod.downward_files() == {environment(pod.containers[0])["SEGUE_WORKER_CHAT_TEMPLATE"]: template}
    assert rendering.pod("smollm").template == preset("evaluation").pod("smollm").template


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("model: {}", "model"),
        ("models: {Big_One: {source: tiny}}", "Big_One"),
        ("models: {a: {gpus: 1}}", "source"),
        ("models: {a: {source: 's3://other/qwen'}}", "has its models under s3://segue-models/"),
        ("{s3: {endpoint: 'https://s3'}, models: {a: {source: 's3://segue/qwen'}}}", "use another bucket"),
        ("models: {a: {source: 's3://'}}", "s3://BUCKET/PREFIX"),
        ("models: {a: {source: Qwen/Qwen3-8B}}", "models.a: source is Qwen/Qwen3-8B; give"),
        ("models: {smollm: {scaling: {max: 1}}}", "at least scaling.min, which is 2"),
        ("worker: {rollout: {maxSurge: 0, maxUnavailable: 0%}}", "are both 0"),
        ("ingress: {service: {type: Loadbalancer}}", "LoadBalancer"),
        ("ingress: {service: {nodePort: 30800}}", "set `type: NodePort`"),
        ("worker: {env: {SEGUE_WORKER_SHUTDOWN_GRACE_S: '90'}}", "set it under `settings`"),
        ("ingress: {service: {type: NodePort, loadBalancerSourceRanges: [10.0.0.0/8]}}", "cannot enforce"),
        ("podSecurityContext: {runAsUser: 0}", "runAsUser"),
        ("worker: {args: [--x]}", "use `settings`"),
        ("worker: {engine: vllm}", "needs a GPU"),
        ("worker: {engine: remote}", "engine_url"),
        ("worker: {resources: {limits: {nvidia.com/gpu: 1}}}", "set `gpus` instead"),
        ("worker: {engine: remote, gpus: 1}", "set `gpus: 0`"),
        ("worker: {engine: vllm, gpus: 1, args: [--a, --max-model-len 4096]}", "write --flag=value"),
        ("worker: {disruptionBudget: 1}", "disruptionBudget"),
        ("worker: {disruptionBudget: {minAvailable: 1, maxUnavailable: 1}}", "disruptionBudget"),
        ("models: {smollm: {disruptionBudget: {minAvailable: -1}}}", "minAvailable"),
        ("models: {smollm: {scaling: {otherNames: [two words]}}}", "otherNames"),
        ("worker: {scaling: {up: {workers: 0%}}}", "workers"),
        ("worker: {scaling: {down: {seconds: 1801}}}", "seconds"),
        ("worker: {spot: required}", "spotNodeLabels is empty"),
        ("worker: {maxSkew: 0}", "maxSkew"),
        ("worker: {chatTemplate: templates/chat.jinja}", "pass its file with --set-file"),
        ("worker: {chatTemplate: '{{ a }}', settings: {chat_template: /t.jinja}}", "remove one of them"),
        ("httpRoute: {timeouts: {request: 30}}", "request"),
        ("s3: {virtualHosted: true}", "the bundled MinIO does not support it"),
        ("worker: {settings: {lane: 4}}", "lane"),
        ("worker: {settings: {lanes: 0}}", "lanes"),
        ("router: {pool: {floor_mode: none}}", "floor_mode"),
        ("catalog: {settings: {etcd_password: x}}", "etcd_password"),
        ("s3: {endpoint: 'https://s3.example.org'}", "only for the bundled stores"),
        ("catalog: {settings: {etcd_quota_bytes: 0.5GiB}}", "the size 0.5GiB is not understood"),
        ("catalog: {settings: {etcd_quota_bytes: 4Gi}}", "etcd_quota_bytes"),
        ("catalog: {settings: {cache_budget_bytes: 60%}}", "cache_budget_bytes"),
        ("catalog: {settings: {cache_budget_bytes: 0}}", "cache_budget_bytes"),
        ("secrets: cert-manager", "does not cover the bundled stores"),
    ],
)
def test_a_mistake_is_refused(values: str, message: str) -> None:
    with pytest.raises(HelmError, match=re.escape(message)):
        rendered(values)


YAML_BLOCK = re.compile(r"(?s)```yaml\n(.*?)```")


def yaml_examples(page: str) -> list[str]:
    return YAML_BLOCK.findall((REPO_ROOT / page).read_text())


@pytest.mark.parametrize("page", ["docs/deploy.md", "docs/install.md"])
def test_documented_values_render_valid_settings(page: str) -> None:
    examples = yaml_examples(page)
    assert examples
    for example in examples:
        if example.startswith("apiVersion:"):  # It is a manifest for kubectl, not a values file.
            assert all(manifest["metadata"]["namespace"] == "segue" for manifest in yaml.safe_load_all(example))
            continue
        for pod in rendered(example, "production").servers:
            pod.settings()


def test_the_k3s_guides_values_do_what_its_text_says() -> None:
    sections = (REPO_ROOT / "docs/deploy.md").read_text().split("\n## ")
    (page,) = (section for section in sections if section.startswith("A few GPU machines with k3s\n"))
    values, single_worker = YAML_BLOCK.findall(page)
    rendering = rendered(values, "gpu")
    worker = rendering.pod("worker")
    settings = {service: rendering.pod(service).settings() for service in SERVICES}
    assert f'"model": "{settings["worker"].model_name}"' in page
    assert settings["router"].pool.no_coverage_wait_s == 900

    (copied,) = re.findall(r'(?m)^IMAGES="(.+)"$', page)
    images = {(each["image"], each["imagePullPolicy"]) for pod in rendering.pods for each in pod.containers}
    assert images == {(f"segue-{name}:{VERSION}", "Never") for name in copied.split()}
    for pod in rendering.pods:
        assert (pod.spec.get("runtimeClassName") == "nvidia") == (pod is worker)
        assert ("nodeSelector" in pod.spec) == (pod is not worker)
    (port,) = rendering.find("Service", "segue-ingress")["spec"]["ports"]
    assert f"http://10.0.0.1:{port['nodePort']}/v1" in page

    for pod in (worker, rendered(single_worker, "gpu").pod("worker")):
        assert pod.workload["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"] == 1, "there is no spare GPU"
