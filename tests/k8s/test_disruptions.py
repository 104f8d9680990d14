"""The chart's rules for rollouts, evictions and lost nodes. `tests/cluster` checks their effect on real nodes."""

from __future__ import annotations

import pytest
import yaml

from k8s.render import CHART, PRESETS, HelmError, helm, render
from segue.service.settings import SERVICES
from segue_ingress.upstream import router_tunnels
from tests.k8s.rendering import Object, Pod, Rendering, preset, selects

DNS_CACHE_S = 30
HOST = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
UNREACHABLE = "node.kubernetes.io/unreachable"
NOT_READY = "node.kubernetes.io/not-ready"


def rendered(values: str) -> Rendering:
    return Rendering(render("evaluation", yaml.safe_load(values)))


@pytest.mark.parametrize("name", PRESETS)
def test_an_old_router_serves_until_the_ingresses_know_the_new_one(name: str) -> None:
    rendering = preset(name)
    router = rendering.pod("router")
    sleep_s = router.containers[0]["lifecycle"]["preStop"]["sleep"]["seconds"]
    assert sleep_s >= DNS_CACHE_S + router_tunnels._DNS_REFRESH_S + 10, "the new router also needs time to start"
    assert router.spec["terminationGracePeriodSeconds"] > sleep_s + router.settings().shutdown_grace_s
    assert rendering.find("Service", "segue-routers")["spec"]["publishNotReadyAddresses"]
    assert "lifecycle" not in rendering.pod("worker").containers[0], "a hook would use up a spot node's notice"


@pytest.mark.slow
def test_the_chart_needs_a_kubernetes_that_has_the_sleep_hook() -> None:
    for version in ("v1.30.0", "v1.30.4-eks-a737599", "v1.31.1-gke.1678000", "v1.34.3+k3s1"):
        helm("template", "segue", CHART, f"--kube-version={version}")
    with pytest.raises(HelmError, match="requires kubeVersion"):
        helm("template", "segue", CHART, "--kube-version=v1.29.9")


@pytest.mark.parametrize("name", PRESETS)
def test_a_stopping_ingress_gives_its_streams_30_minutes(name: str) -> None:
    ingress = preset(name).pod("ingress")
    settings = ingress.settings()
    assert settings.shutdown_grace_s == 30 * 60
    assert ingress.spec["terminationGracePeriodSeconds"] > settings.shutdown_delay_s + settings.shutdown_grace_s


@pytest.mark.parametrize("name", PRESETS)
def test_a_stopping_catalog_answers_until_its_service_has_dropped_it(name: str) -> None:
    catalog = preset(name).pod("catalog")
    settings = catalog.settings()
    assert settings.shutdown_delay_s >= 10
    assert catalog.spec["terminationGracePeriodSeconds"] > settings.shutdown_delay_s + settings.shutdown_grace_s


@pytest.mark.parametrize("service", SERVICES)
def test_the_restart_of_a_frozen_process_does_not_wait_for_its_pods_grace(service: str) -> None:
    (container,) = preset("production").pod(service).containers
    for probe in ("startupProbe", "livenessProbe"):
        assert container[probe]["terminationGracePeriodSeconds"] == 30


def budget(rendering: Rendering, key: str) -> Object:
    spec = rendering.find("PodDisruptionBudget", f"segue-worker-{key}")["spec"]
    return {field: spec[field] for field in ("minAvailable", "maxUnavailable") if field in spec}


@pytest.mark.slow
def test_a_budget_on_spot_nodes_ignores_pending_pods_and_blocks_no_lone_worker() -> None:
    rendering = rendered("""
        spotNodeLabels: {a: spot}
        models:
          pair: {source: tiny, scaling: {min: 2}}
          single: {source: tiny, spot: required}
          from-zero: {source: tiny, scaling: {min: 0, max: 4}}
          protected: {source: tiny, disruptionBudget: {minAvailable: 1}}
          on-demand: {source: tiny, scaling: {min: 2}, spot: never}
    """)
    assert budget(rendering, "pair") == budget(rendering, "protected") == {"minAvailable": 1}
    assert budget(rendering, "single") == budget(rendering, "from-zero") == {"minAvailable": 0}
    assert budget(rendering, "on-demand") == {"maxUnavailable": 1}
    assert budget(preset("production"), "qwen") == {"minAvailable": 1}


@pytest.mark.slow
def test_a_models_budget_replaces_that_of_all_workers() -> None:
    rendering = rendered("""
        worker: {disruptionBudget: {maxUnavailable: 50%}}
        models:
          other-field: {source: tiny, disruptionBudget: {minAvailable: 0}}
          same-field: {source: tiny, disruptionBudget: {maxUnavailable: 0}}
          with-null: {source: tiny, disruptionBudget: {minAvailable: 3, maxUnavailable: null}}
          empty: {source: tiny, disruptionBudget: {}}
    """)
    assert budget(rendering, "smollm") == budget(rendering, "empty") == {"maxUnavailable": "50%"}
    assert budget(rendering, "other-field") == {"minAvailable": 0}
    assert budget(rendering, "same-field") == {"maxUnavailable": 0}
    assert budget(rendering, "with-null") == {"minAvailable": 3}


def tolerated_seconds(pod: Pod, taint: str) -> list[int | None]:
    """Return the limit of each toleration that matches a NoExecute taint. None stands for no limit."""
    return [
        toleration.get("tolerationSeconds")
        for toleration in pod.spec.get("tolerations", [])
        if toleration.get("key", taint) == taint and toleration.get("effect", "NoExecute") == "NoExecute"
    ]


@pytest.mark.parametrize("taint", [UNREACHABLE, NOT_READY])
def test_a_lost_nodes_pods_are_replaced_soon_unless_they_have_data(taint: str) -> None:
    limits = {pod.role: tolerated_seconds(pod, taint) for pod in preset("evaluation").servers}
    assert limits == {"ingress": [10], "router": [10], "catalog": [10], "worker": [30], "etcd": [], "minio": []}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("toleration", "limits"),
    [
        ({"key": UNREACHABLE, "effect": "NoExecute", "tolerationSeconds": 600}, {UNREACHABLE: 600}),
        ({"key": NOT_READY}, {NOT_READY: None}),
        ({}, {UNREACHABLE: None, NOT_READY: None}),
        ({"key": UNREACHABLE, "effect": "NoSchedule"}, {}),
        ({"key": "dedicated"}, {}),
    ],
)
def test_a_users_toleration_wins_for_the_taints_that_it_matches(toleration: Object, limits: Object) -> None:
    own = {"tolerations": [toleration | {"operator": "Exists"}]}
    rendering = Rendering(render("evaluation", {"placement": own, "worker": own}))
    for service in SERVICES:
        pod = rendering.pod(service)
        assert pod.spec["tolerations"].count(own["tolerations"][0]) == 1
        default_s = 30 if service == "worker" else 10
        for taint in (UNREACHABLE, NOT_READY):
            assert tolerated_seconds(pod, taint) == [limits.get(taint, default_s)]


def max_skews(pod: Pod) -> dict[str, int]:
    return {constraint["topologyKey"]: constraint["maxSkew"] for constraint in pod.spec["topologySpreadConstraints"]}


@pytest.mark.parametrize("service", SERVICES)
def test_a_spread_is_soft_and_counts_only_the_pods_own_revision(service: str) -> None:
    rendering = preset("production")
    pod = rendering.pod(service)
    assert HOST in max_skews(pod)
    for constraint in pod.spec["topologySpreadConstraints"]:
        assert constraint["whenUnsatisfiable"] == "ScheduleAnyway"
        assert constraint["matchLabelKeys"] == ["pod-template-hash"]
        assert [each for each in rendering.pods if selects(constraint["labelSelector"], each.labels)] == [pod]


@pytest.mark.slow
def test_only_workers_that_may_use_spot_nodes_spread_over_zones() -> None:
    rendering = rendered("{spotNodeLabels: {a: spot}, models: {on-demand: {source: tiny, spot: never}}}")
    # With a maxSkew of 1, an on-demand node in an empty zone would score as high as a spot node in a used one.
    assert max_skews(rendering.pod("smollm")) == {HOST: 1, ZONE: 2}
    for name in ("on-demand", "ingress", "router", "catalog"):
        assert max_skews(rendering.pod(name)) == {HOST: 1}
    assert max_skews(preset("evaluation").pod("worker")) == {HOST: 1}


@pytest.mark.slow
def test_workers_on_large_nodes_may_share_a_node() -> None:
    rendering = rendered("{worker: {maxSkew: 8}, models: {large: {source: tiny, maxSkew: 2}}}")
    skews = {name: max_skews(rendering.pod(name))[HOST] for name in ("smollm", "large", "router")}
    assert skews == {"smollm": 8, "large": 2, "router": 1}
