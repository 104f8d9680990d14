"""Check that rendered Kubernetes manifests are consistent with each other and with the services' settings.

These are the mistakes that the API server accepts. Each rule in `RULES` receives all objects of one overlay
and yields a one-line message per problem.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from segue.models.reference import HubModel
from segue.service.settings import SERVICES, ServiceSettings, SettingsError, load

Object = dict[str, Any]
Problems = Iterator[str]

WORKLOADS = ("Deployment", "StatefulSet", "DaemonSet", "Job")
PROVIDED_SECRETS = {
    "segue-tenant": {"tenant-secret"},
    "segue-keys": {"keys.toml"},
    "segue-hub": {"token"},
    **{f"segue-{user}-s3": {"access-key", "secret-key"} for user in ("root", "catalog", "worker")},
    **{f"segue-{name}-tls": {"tls.crt", "tls.key", "ca.crt"} for name in (*SERVICES, "etcd", "etcd-client", "minio")},
}
"""The Secrets, with their keys, that come from `segue secrets`, cert-manager or the operator (docs/deploy.md)."""

_SECRET_PLACEHOLDER = "0" * 64
_FIELD_PLACEHOLDERS = {"status.podIP": "10.0.0.1", "metadata.name": "pod-0"}
_REFERENCE = re.compile(r"\$\(([A-Za-z_][\w.-]*)\)")
_SERVICE_ADDRESS = re.compile(r"\b(segue-[a-z0-9-]+):(\d+)")
_MIN_LIVENESS_TOLERANCE_S = 30
_PROBES = ("startupProbe", "readinessProbe", "livenessProbe")


@dataclass(frozen=True)
class Pod:
    """A workload's pod template."""

    workload: Object
    spec: Object
    labels: Mapping[str, str]

    @property
    def name(self) -> str:
        return object_name(self.workload)

    @property
    def containers(self) -> list[Object]:
        """The containers other than init containers."""
        return list(self.spec["containers"])

    @property
    def all_containers(self) -> list[Object]:
        return [*self.spec.get("initContainers", []), *self.containers]


class Rendering:
    """The output of one `kubectl kustomize`, indexed by kind and name."""

    def __init__(self, objects: list[Object]) -> None:
        self.objects = objects
        self._by_key = {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in objects}
        self.pods = [
            Pod(
                manifest,
                manifest["spec"]["template"]["spec"],
                manifest["spec"]["template"]["metadata"].get("labels", {}),
            )
            for manifest in objects
            if manifest["kind"] in WORKLOADS
        ]

    def of_kind(self, kind: str) -> list[Object]:
        return [manifest for manifest in self.objects if manifest["kind"] == kind]

    def find(self, kind: str, name: str) -> Object | None:
        return self._by_key.get((kind, name))

    def selected(self, selector: Mapping[str, str]) -> list[Pod]:
        return [pod for pod in self.pods if selector and selector.items() <= pod.labels.items()]


def object_name(manifest: Object) -> str:
    """Return `Kind/name`."""
    return f"{manifest['kind']}/{manifest['metadata']['name']}"


def check_selectors(rendering: Rendering) -> Problems:
    """A spread constraint must select its own pods, a Service one component, and a disruption budget at least one."""
    for pod in rendering.pods:
        for spread in pod.spec.get("topologySpreadConstraints", []):
            if not spread["labelSelector"]["matchLabels"].items() <= pod.labels.items():
                yield f"{pod.name}: a topology spread constraint does not select its own pods"
    for service in rendering.of_kind("Service"):
        matched = rendering.selected(service["spec"].get("selector", {}))
        if len({pod.labels.get("app.kubernetes.io/name") for pod in matched}) != 1:
            names = ", ".join(pod.name for pod in matched) or "nothing"
            yield f"{object_name(service)}: its selector matches {names}, not one component"
    for budget in rendering.of_kind("PodDisruptionBudget"):
        if not rendering.selected(budget["spec"]["selector"]["matchLabels"]):
            yield f"{object_name(budget)}: its selector matches nothing"


def check_service_ports(rendering: Rendering) -> Problems:
    """A Service's target ports must be declared by its pods."""
    for service in rendering.of_kind("Service"):
        for pod in rendering.selected(service["spec"].get("selector", {})):
            declared = {value for container in pod.containers for value in _ports(container)}
            for port in service["spec"]["ports"]:
                target = port.get("targetPort", port["port"])
                if target not in declared:
                    yield f"{object_name(service)}: port {port['port']} goes to {target!r}, which {pod.name} lacks"
                headless = service["spec"].get("clusterIP") == "None"
                port_numbers = {
                    name: value for container in pod.containers for name, value in _named_ports(container).items()
                }
                if headless and port_numbers.get(target, target) != port["port"]:
                    yield f"{object_name(service)}: headless, so port {port['port']} is not translated to {target!r}"


def check_references(rendering: Rendering) -> Problems:
    """Every referenced ConfigMap, Secret, volume claim and headless Service must exist."""
    for pod in rendering.pods:
        for volume in pod.spec.get("volumes", []):
            if "persistentVolumeClaim" in volume:
                yield from _must_exist(
                    rendering, pod, "PersistentVolumeClaim", volume["persistentVolumeClaim"]["claimName"]
                )
            if "configMap" in volume:
                yield from _must_exist(rendering, pod, "ConfigMap", volume["configMap"]["name"])
            if "secret" in volume:
                yield from _must_have_key(rendering, pod, "Secret", volume["secret"]["secretName"], None)
        for container in pod.all_containers:
            for source in container.get("envFrom", []):
                if "configMapRef" in source:
                    yield from _must_exist(rendering, pod, "ConfigMap", source["configMapRef"]["name"])
                if "secretRef" in source:
                    yield from _must_have_key(rendering, pod, "Secret", source["secretRef"]["name"], None)
            for variable in container.get("env", []):
                origin = variable.get("valueFrom", {})
                for field, kind in (("secretKeyRef", "Secret"), ("configMapKeyRef", "ConfigMap")):
                    if field in origin:
                        yield from _must_have_key(rendering, pod, kind, origin[field]["name"], origin[field]["key"])
        if pod.workload["kind"] == "StatefulSet":
            yield from _check_governing_service(rendering, pod)


def _check_governing_service(rendering: Rendering, pod: Pod) -> Problems:
    name = pod.workload["spec"]["serviceName"]
    service = rendering.find("Service", name)
    if service is None:
        yield f"{pod.name}: its serviceName {name} does not exist"
    elif service["spec"].get("clusterIP") != "None" or pod not in rendering.selected(
        service["spec"].get("selector", {})
    ):
        yield f"{pod.name}: its serviceName {name} is not a headless Service that selects it"


def _must_exist(rendering: Rendering, pod: Pod, kind: str, name: str) -> Problems:
    if rendering.find(kind, name) is None:
        yield f"{pod.name}: refers to {kind}/{name}, which does not exist"


def _must_have_key(rendering: Rendering, pod: Pod, kind: str, name: str, key: str | None) -> Problems:
    manifest = rendering.find(kind, name)
    if manifest is not None:
        keys = {*manifest.get("data", {}), *manifest.get("stringData", {})}
    elif kind == "Secret" and name in PROVIDED_SECRETS:
        keys = PROVIDED_SECRETS[name]
    else:
        yield f"{pod.name}: refers to {kind}/{name}, which is neither rendered nor created by the operator"
        return
    if key is not None and key not in keys:
        yield f"{pod.name}: refers to key {key!r} of {kind}/{name}, which has {', '.join(sorted(keys))}"


def check_probes(rendering: Rendering) -> Problems:
    """Servers need all three probes. Liveness must tolerate a stall and not depend on readiness."""
    for pod in rendering.pods:
        for container in filter(_ports, pod.containers):
            location = f"{pod.name}: {container['name']}"
            for kind in _PROBES:
                probe = container.get(kind, {})
                handler = probe.get("httpGet") or probe.get("tcpSocket")
                if handler is None:  # A gRPC probe cannot use TLS.
                    yield f"{location} has no {kind} over HTTP or TCP"
                elif handler["port"] not in _named_ports(container):
                    yield f"{location}: {kind} uses port {handler['port']!r}, which is not the name of a container port"
            liveness = container.get("livenessProbe", {})
            tolerance_s = liveness.get("periodSeconds", 10) * liveness.get("failureThreshold", 3)
            if tolerance_s < _MIN_LIVENESS_TOLERANCE_S:
                yield f"{location}: liveness fails after {tolerance_s} s: a short stall would restart it"
            if liveness.get("httpGet", {}).get("path") == "/readyz":
                yield f"{location}: liveness checks readiness: an unavailable dependency would restart it"


def check_hardening(rendering: Rendering) -> Problems:
    """Beyond Pod Security `restricted`, pods need a read-only root, resource limits and pinned images."""
    for pod in rendering.pods:
        if pod.spec.get("automountServiceAccountToken") is not False:
            yield f"{pod.name}: mounts a service account token that it does not need"
        if pod.spec.get("enableServiceLinks") is not False:
            yield f"{pod.name}: gets service links, which may look like settings"
        for container in pod.all_containers:
            location = f"{pod.name}: {container['name']}"
            if container.get("securityContext", {}).get("readOnlyRootFilesystem") is not True:
                yield f"{location} may write to its root file system"
            for part in ("requests", "limits"):
                for resource in ("cpu", "memory"):
                    if resource not in container.get("resources", {}).get(part, {}):
                        yield f"{location} has no {resource} among its {part}"
            if not re.search(r":(?!latest$)[\w.-]+$|@sha256:[0-9a-f]{64}$", container["image"]):
                yield f"{location}: image {container['image']} is not pinned to a version"


def check_settings(rendering: Rendering) -> Problems:
    """`SEGUE_*` variables must be valid settings that agree with the ports, Services and grace periods."""
    for pod in rendering.pods:
        for container in pod.all_containers:
            variables, unresolved = environment(rendering, container)
            yield from (f"{pod.name}: {container['name']}: {problem}" for problem in unresolved)
            yield from (f"{pod.name}: {problem}" for problem in _check_variable_names(variables))
            yield from (f"{pod.name}: {problem}" for problem in _check_service_addresses(rendering, variables))
            if container["name"] in SERVICES and container in pod.containers:
                yield from _check_service_settings(pod, container, variables)


def environment(
    rendering: Rendering,
    container: Object,
    secrets: Mapping[str, Mapping[str, bytes]] | None = None,
    fields: Mapping[str, str] = _FIELD_PLACEHOLDERS,
) -> tuple[dict[str, str], list[str]]:
    """Build a container's environment as the kubelet would. Also return a message for each unresolved reference.

    Args:
        rendering: Supplies the ConfigMaps.
        container: The container's manifest.
        secrets: The data of the Secrets, by name. Without it, every secret value is a placeholder.
        fields: The pod's fields, by paths such as `status.podIP`.
    """
    variables: dict[str, str] = {}
    unresolved: list[str] = []
    for source in container.get("envFrom", []):
        config_map = rendering.find("ConfigMap", source.get("configMapRef", {}).get("name", "")) or {}
        variables |= config_map.get("data", {})
    for variable in container.get("env", []):
        origin = variable.get("valueFrom", {})
        if "fieldRef" in origin:
            value = fields.get(origin["fieldRef"]["fieldPath"], "")
        elif source := origin.get("secretKeyRef"):
            if secrets is not None and source.get("optional") and source["name"] not in secrets:
                continue
            value = _SECRET_PLACEHOLDER if secrets is None else secrets[source["name"]][source["key"]].decode()
        elif "configMapKeyRef" in origin:
            config_map = rendering.find("ConfigMap", origin["configMapKeyRef"]["name"]) or {}
            value = config_map.get("data", {}).get(origin["configMapKeyRef"]["key"], "")
        else:
            value = variable.get("value", "")
            # Kubernetes leaves $(NAME) unexpanded unless NAME is defined earlier.
            missing = [name for name in _REFERENCE.findall(value) if name not in variables]
            unresolved += [
                f"{variable['name']} refers to $({name}), which is not defined before it" for name in missing
            ]
            value = _REFERENCE.sub(lambda match: variables.get(match[1], match[0]), value)
        variables[variable["name"]] = value
    return variables, unresolved


def settings_of(service: str) -> type[ServiceSettings]:
    """Return the settings class that `segue_<service>.settings` defines."""
    module = importlib.import_module(f"segue_{service}.settings")
    return next(
        value
        for value in vars(module).values()
        if isinstance(value, type) and issubclass(value, ServiceSettings) and value.service == service
    )


def known_variables(*services: str) -> set[str]:
    """Return the names of all environment variables that these services read."""
    names = {"SEGUE_CONFIG"}
    for settings_class in map(settings_of, services):
        names |= {settings_class.variable(name) for name in settings_class.model_fields}
        names |= {f"SEGUE_{name.upper()}" for name in settings_class.SHARED}
    return names


def _check_variable_names(variables: Mapping[str, str]) -> Problems:
    known = known_variables(*SERVICES)
    for name in variables:
        if name.startswith("SEGUE_") and name not in known:
            yield f"{name} is not a setting of any service"


def _check_service_addresses(rendering: Rendering, variables: Mapping[str, str]) -> Problems:
    for name, value in variables.items():
        for host, port in _SERVICE_ADDRESS.findall(value):
            service = rendering.find("Service", host)
            if service is None or int(port) not in {entry["port"] for entry in service["spec"]["ports"]}:
                yield f"{name}={value}: there is no Service {host} with port {port}"


def _check_service_settings(pod: Pod, container: Object, variables: Mapping[str, str]) -> Problems:
    """Load the variables with the service's own settings class, and compare the result with the pod spec."""
    try:
        loaded = load(settings_of(container["name"]), [], variables)
    except SettingsError as error:
        yield from (f"{pod.name}: {problem}" for problem in error.problems)
        return
    if (model := HubModel.parse(getattr(loaded, "model", ""))) and not model.is_pinned:
        yield f"{pod.name}: model {model} lacks @COMMIT, so pods may download different revisions"
    ports = _named_ports(container)
    for setting, names in (("listen", ("grpc", "http")), ("metrics_listen", ("metrics",))):
        host, _, port = str(getattr(loaded, setting)).rpartition(":")
        if int(port) not in {ports.get(name) for name in names}:
            yield f"{pod.name}: {setting} is port {port}, which is not the port called {' or '.join(names)}"
        if host not in ("0.0.0.0", "[::]"):
            yield f"{pod.name}: {setting} is on {host}, which other pods cannot reach"
    shutdown_s = loaded.shutdown_delay_s + loaded.shutdown_grace_s
    grace_period_s = pod.spec.get("terminationGracePeriodSeconds", 30)
    if grace_period_s <= shutdown_s:
        yield f"{pod.name}: is killed after {grace_period_s} s, but a graceful shutdown may take {shutdown_s:g} s"


def _named_ports(container: Object) -> dict[str, int]:
    return {port["name"]: port["containerPort"] for port in container.get("ports", []) if "name" in port}


def _ports(container: Object) -> set[str | int]:
    return {*_named_ports(container), *(port["containerPort"] for port in container.get("ports", []))}


RULES: tuple[Callable[[Rendering], Problems], ...] = (
    check_selectors,
    check_service_ports,
    check_references,
    check_probes,
    check_hardening,
    check_settings,
)


def find_problems(objects: list[Object]) -> list[str]:
    """Apply all rules, and return the distinct messages."""
    rendering = Rendering(objects)
    return list(dict.fromkeys(problem for rule in RULES for problem in rule(rendering)))
