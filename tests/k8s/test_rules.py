"""Each manifest rule reports the mistake it is meant to find, when that mistake is added to a valid overlay."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest

from k8s.check import ROOT, render
from k8s.rules import find_problems

Objects = list[dict[str, Any]]


@pytest.fixture(scope="module")
def embedded() -> Objects:
    objects = render(ROOT / "k8s" / "overlays" / "embedded")
    assert find_problems(objects) == []
    return objects


def find(objects: Objects, kind: str, name: str) -> dict[str, Any]:
    """Find an object by kind and name prefix, since kustomize appends a hash to ConfigMap names."""
    return next(entry for entry in objects if entry["kind"] == kind and entry["metadata"]["name"].startswith(name))


def pod(objects: Objects, name: str) -> dict[str, Any]:
    kind = "StatefulSet" if name in ("worker", "etcd", "minio") else "Deployment"
    spec: dict[str, Any] = find(objects, kind, f"segue-{name}")["spec"]["template"]["spec"]
    return spec


def container(objects: Objects, name: str) -> dict[str, Any]:
    first: dict[str, Any] = pod(objects, name)["containers"][0]
    return first


def setting(name: str, value: str) -> Callable[[Objects], None]:
    def mutate(objects: Objects) -> None:
        find(objects, "ConfigMap", "segue-settings")["data"][name] = value

    return mutate


def misspelt_pod_label(objects: Objects) -> None:
    find(objects, "StatefulSet", "segue-worker")["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] = (
        "segue-wrker"
    )


def broad_service_selector(objects: Objects) -> None:
    find(objects, "Service", "segue-ingress")["spec"]["selector"] = {"app.kubernetes.io/part-of": "segue"}


def unmatched_budget_selector(objects: Objects) -> None:
    budget = find(objects, "PodDisruptionBudget", "segue-router")
    budget["spec"]["selector"]["matchLabels"] = {"app.kubernetes.io/name": "segue-routers"}


def unmatched_spread_selector(objects: Objects) -> None:
    spread = pod(objects, "router")["topologySpreadConstraints"][0]
    spread["labelSelector"]["matchLabels"] = {"app.kubernetes.io/name": "router"}


def undeclared_target_port(objects: Objects) -> None:
    find(objects, "Service", "segue-catalog")["spec"]["ports"][0]["targetPort"] = "http"


def translated_headless_port(objects: Objects) -> None:
    find(objects, "Service", "segue-routers")["spec"]["ports"][0]["port"] = 80


def missing_volume_claim(objects: Objects) -> None:
    pod(objects, "worker")["volumes"].append({"name": "models", "persistentVolumeClaim": {"claimName": "models"}})


def missing_config_map(objects: Objects) -> None:
    container(objects, "router")["envFrom"][0]["configMapRef"]["name"] = "segue-settings"


def missing_secret(objects: Objects) -> None:
    container(objects, "minio")["env"][-1]["valueFrom"]["secretKeyRef"]["name"] = "minio"


def missing_secret_key(objects: Objects) -> None:
    container(objects, "ingress")["env"][-1]["valueFrom"]["secretKeyRef"]["key"] = "secret"


def governing_service_not_headless(objects: Objects) -> None:
    del find(objects, "Service", "segue-workers")["spec"]["clusterIP"]


def missing_governing_service(objects: Objects) -> None:
    find(objects, "StatefulSet", "segue-worker")["spec"]["serviceName"] = "segue-worker"


def no_startup_probe(objects: Objects) -> None:
    del container(objects, "worker")["startupProbe"]


def unknown_probe_port_name(objects: Objects) -> None:
    container(objects, "router")["livenessProbe"]["httpGet"]["port"] = "prometheus"


def numeric_probe_port(objects: Objects) -> None:
    container(objects, "router")["livenessProbe"]["httpGet"]["port"] = 9100


def strict_liveness(objects: Objects) -> None:
    container(objects, "worker")["livenessProbe"]["failureThreshold"] = 1


def liveness_as_readiness(objects: Objects) -> None:
    probe = container(objects, "router")
    probe["livenessProbe"] = {**probe["readinessProbe"], "failureThreshold": 12}


def mounted_token(objects: Objects) -> None:
    del pod(objects, "catalog")["automountServiceAccountToken"]


def service_links(objects: Objects) -> None:
    pod(objects, "catalog")["enableServiceLinks"] = True


def writable_root(objects: Objects) -> None:
    pod(objects, "minio")["containers"][1]["securityContext"]["readOnlyRootFilesystem"] = False


def no_memory_limit(objects: Objects) -> None:
    del container(objects, "worker")["resources"]["limits"]["memory"]


def latest_tag(objects: Objects) -> None:
    container(objects, "router")["image"] = "segue-router:latest"


def untagged_image(objects: Objects) -> None:
    container(objects, "router")["image"] = "registry.test:5000/segue-router"


def undefined_reference(objects: Objects) -> None:
    names = [entry["name"] for entry in container(objects, "worker")["env"]]
    container(objects, "worker")["env"].pop(names.index("POD_IP"))


def short_grace_period(objects: Objects) -> None:
    pod(objects, "worker")["terminationGracePeriodSeconds"] = 120


def no_tenant_secret(objects: Objects) -> None:
    container(objects, "ingress")["env"] = []


MISTAKES: list[tuple[Callable[[Objects], None], str]] = [
    (misspelt_pod_label, "Service/segue-workers: its selector matches nothing"),
    (broad_service_selector, "Service/segue-ingress: its selector matches"),
    (unmatched_budget_selector, "PodDisruptionBudget/segue-router: its selector matches nothing"),
    (unmatched_spread_selector, "Deployment/segue-router: a topology spread"),
    (undeclared_target_port, "Service/segue-catalog: port 7000 goes to 'http'"),
    (translated_headless_port, "Service/segue-routers: headless"),
    (missing_volume_claim, "PersistentVolumeClaim/models, which does not exist"),
    (missing_config_map, "ConfigMap/segue-settings, which does not exist"),
    (missing_secret, "Secret/minio, which is neither"),
    (missing_secret_key, "key 'secret' of Secret/segue-tenant"),
    (governing_service_not_headless, "its serviceName segue-workers is not a headless"),
    (missing_governing_service, "its serviceName segue-worker does not exist"),
    (no_startup_probe, "worker has no startupProbe"),
    (unknown_probe_port_name, "livenessProbe uses port 'prometheus'"),
    (numeric_probe_port, "livenessProbe uses port 9100"),
    (strict_liveness, "liveness fails after 10 s"),
    (liveness_as_readiness, "liveness checks readiness"),
    (mounted_token, "Deployment/segue-catalog: mounts a service account token"),
    (service_links, "Deployment/segue-catalog: gets service links"),
    (writable_root, "setup may write to its root"),
    (no_memory_limit, "worker has no memory among its limits"),
    (latest_tag, "image segue-router:latest is not pinned to a version"),
    (untagged_image, "image registry.test:5000/segue-router is not pinned to a version"),
    (undefined_reference, "SEGUE_WORKER_ADVERTISE refers to $(POD_IP)"),
    (short_grace_period, "is killed after 120 s, but a graceful shutdown may take 120 s"),
    (no_tenant_secret, "SEGUE_INGRESS_TENANT_SECRET: required"),
    (setting("SEGUE_ROUTER_CATALOGUE", "segue-catalog:7000"), "SEGUE_ROUTER_CATALOGUE is not a setting of any service"),
    (setting("SEGUE_WORKER_MODEL", "owner/name@main"), "model owner/name@main lacks @COMMIT"),
    (setting("SEGUE_WORKR_LANES", "4"), "SEGUE_WORKR_LANES is not a setting of any service"),
    (setting("SEGUE_WORKER_LANES", "many"), "SEGUE_WORKER_LANES=many"),
    (setting("SEGUE_ROUTER_CATALOG", "segue-catalogue:7000"), "there is no Service segue-catalogue with port 7000"),
    (setting("SEGUE_ROUTER_CATALOG", "segue-catalog:7001"), "there is no Service segue-catalog with port 7001"),
    (setting("SEGUE_CATALOG_LISTEN", "127.0.0.1:7000"), "listen is on 127.0.0.1"),
    (setting("SEGUE_CATALOG_LISTEN", "0.0.0.0:7004"), "listen is port 7004"),
    (setting("SEGUE_WORKER_METRICS_LISTEN", "0.0.0.0:9000"), "metrics_listen is port 9000"),
]


@pytest.mark.parametrize(("mutate", "message"), MISTAKES, ids=[message for _, message in MISTAKES])
def test_mistake_is_reported(embedded: Objects, mutate: Callable[[Objects], None], message: str) -> None:
    broken = copy.deepcopy(embedded)
    mutate(broken)
    problems = find_problems(broken)
    assert any(message in problem for problem in problems), problems
