"""Run rendered workloads with podman, as the kubelet of a single node would.

Each pod has a network namespace with an address on a private bridge, so its manifest runs unchanged and nothing listens
on the host. slirp4netns gives it access to the hub, and a hosts file takes the place of the cluster's DNS.
Resource limits and NetworkPolicies are not enforced, and a container that exits is not restarted.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx

from k8s.rules import Object, Pod, Rendering, environment
from segue.secrets.definitions import Secret
from segue_cli.embedded.children import Child, ChildSpec, Supervisor
from segue_cli.embedded.polling import poll
from tests.images.builds import CA_BUNDLE, PODMAN, TRUST_HOST_CAS, run
from tests.k8s.volumes import volume_files
from tests.support.processes import run_command

_BRIDGE = "segue-pods"
_SUBNET = "198.18.77"  # RFC 2544 reserves this range for tests.
_SLIRP_DNS = "10.0.2.3"
_START_TIMEOUT_S = 900


@dataclass(frozen=True)
class Replica:
    """One pod of a workload. Its name is also that of its network namespace."""

    name: str
    address: str
    template: Pod
    folder: Path


class Container:
    """One container of a pod.

    Attributes:
        peak_rss_bytes: The highest sum so far of its processes' peak resident set sizes.
    """

    child: Child

    def __init__(self, pod: Replica, manifest: Object) -> None:
        self.pod, self.manifest = pod, manifest
        self.name = f"{pod.name}.{manifest['name']}"
        self.pid_file = pod.folder / f"{manifest['name']}.pid"
        self.peak_rss_bytes = 0

    @property
    def proc(self) -> Path:
        """The container's own /proc, as the host sees it."""
        return Path(f"/proc/{int(self.pid_file.read_text())}/root/proc")

    def port(self, name: str) -> int:
        return next(port["containerPort"] for port in self.manifest["ports"] if port["name"] == name)

    async def passes(self, kind: str) -> bool:
        """Run a probe such as `readinessProbe` once. As in Kubernetes, an undeclared probe passes."""
        if not (probe := self.manifest.get(kind)):
            return True
        try:
            if "exec" in probe:
                return (await run_command([*PODMAN, "exec", self.name, *probe["exec"]["command"]], 60)).code == 0
            if "tcpSocket" in probe:
                _, writer = await asyncio.open_connection(self.pod.address, self.port(probe["tcpSocket"]["port"]))
                writer.close()
                return True
            get = probe["httpGet"]
            url = f"{get.get('scheme', 'http')}://{self.pod.address}:{self.port(get['port'])}{get['path']}"
            async with httpx.AsyncClient(verify=False, trust_env=False, timeout=60) as http:
                return (await http.get(url)).is_success
        except (OSError, httpx.TransportError):
            return False

    async def wait_ready(self) -> None:
        for kind in ("startupProbe", "readinessProbe"):
            async for _ in poll(f"{self.name} passes its {kind}", _START_TIMEOUT_S, interval_s=2):
                assert self.child.exit_code is None, "\n".join([f"{self.name} exited:", *self.child.tail])
                if await self.passes(kind):
                    break

    async def watch_memory(self) -> None:
        while self.child.exit_code is None:
            with suppress(OSError, ValueError):  # The container is starting, or one of its processes has just exited.
                statuses = "".join(path.read_text() for path in self.proc.glob("[0-9]*/status"))
                total_kib = sum(map(int, re.findall(r"VmHWM:\s*(\d+)", statuses)))
                self.peak_rss_bytes = max(self.peak_rss_bytes, total_kib * 1024)
            await asyncio.sleep(0.2)


class Node:
    """All pods of a rendering. Their volumes and logs are kept in `folder`."""

    def __init__(self, rendering: Rendering, secrets: Mapping[str, Secret], folder: Path) -> None:
        self.rendering, self.secrets, self.folder = rendering, secrets, folder
        self.pods: list[Replica] = []
        for template in rendering.pods:
            assert "initContainers" not in template.spec, f"{template.name}: init containers are not implemented"
            for ordinal in range(template.workload["spec"]["replicas"]):
                name = f"{template.workload['metadata']['name']}-{ordinal}"
                self.pods.append(Replica(name, f"{_SUBNET}.{len(self.pods) + 2}", template, folder / name))
        self.containers = [Container(pod, manifest) for pod in self.pods for manifest in pod.template.containers]

    def named(self, name: str) -> list[Container]:
        """Return all replicas of a container."""
        return [container for container in self.containers if container.manifest["name"] == name]

    def log_path(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start all pods at once, and wait until they are ready."""
        self._remove_pods()  # An interrupted run may have left some behind.
        watchers = []
        try:
            run("ip", "link", "add", _BRIDGE, "up", "type", "bridge")
            run("ip", "address", "add", f"{_SUBNET}.1/24", "dev", _BRIDGE)
            (self.folder / "hosts").write_text("127.0.0.1 localhost\n")
            async with Supervisor(self._log) as supervisor:
                for pod in self.pods:
                    self._create_volumes(pod)
                    await supervisor.start(self._connect(pod))
                    self._publish(pod, ready=False)
                for container in self.containers:
                    container.child = supervisor.spawn(self._container_spec(container))
                    watchers.append(asyncio.create_task(container.watch_memory()))
                async with asyncio.TaskGroup() as tasks:
                    for pod in self.pods:
                        tasks.create_task(self._publish_when_ready(pod))
                yield
        finally:
            for watcher in watchers:
                watcher.cancel()
            self._remove_pods()

    def _log(self, name: str, line: str) -> None:
        with self.log_path(name).open("a") as log:
            print(line, file=log)

    def _remove_pods(self) -> None:
        run(*PODMAN, "rm", "--all", "--force", "--time=0")
        for pod in self.pods:
            subprocess.run(["ip", "netns", "delete", pod.name], capture_output=True, check=False)
        subprocess.run(["ip", "link", "delete", _BRIDGE], capture_output=True, check=False)

    def _connect(self, pod: Replica) -> ChildSpec:
        """Create the pod's network namespace, and return the process that connects it to the outside."""
        link, inside = f"segue-pod{self.pods.index(pod)}", ("ip", "-netns", pod.name)
        run("ip", "netns", "add", pod.name)
        run("ip", "link", "add", link, "up", "master", _BRIDGE, "type", "veth", "peer", "eth0", "netns", pod.name)
        run(*inside, "address", "add", f"{pod.address}/24", "dev", "eth0")
        run(*inside, "link", "set", "eth0", "up")

        async def has_route() -> bool:
            return bool((await run_command([*inside, "route", "show", "default"], 60)).stdout)

        options = ("--configure", "--mtu=65520", "--disable-host-loopback", "--netns-type=path")
        command = ("slirp4netns", *options, f"/run/netns/{pod.name}", "tap0")
        return ChildSpec(f"{pod.name}.network", command, probe=has_route, restart=False)

    async def _publish_when_ready(self, pod: Replica) -> None:
        for container in self.containers:
            if container.pod is pod:
                await container.wait_ready()
        self._publish(pod, ready=True)

    def _publish(self, pod: Replica, *, ready: bool) -> None:
        """Add the Service names that start to resolve to this pod. Most headless Services wait for its readiness."""
        with (self.folder / "hosts").open("a") as hosts:
            for service in self.rendering.of_kind("Service"):
                spec = service["spec"]
                waits = spec.get("clusterIP") == "None" and not spec.get("publishNotReadyAddresses")
                if waits == ready and pod.template in self.rendering.selected(spec["selector"]):
                    print(pod.address, service["metadata"]["name"], file=hosts)

    def _create_volumes(self, pod: Replica) -> None:
        """Create the volumes with the kubelet's layout: owned by root and `fsGroup`, and with files behind `..data`."""
        claims = [claim["metadata"] for claim in pod.template.workload["spec"].get("volumeClaimTemplates", [])]
        for volume in [*pod.template.spec["volumes"], *claims]:
            folder = pod.folder / volume["name"]
            folder.mkdir(parents=True)
            os.chown(folder, 0, pod.template.spec["securityContext"]["fsGroup"])
            folder.chmod(0o2775)
            if files := volume_files(self.rendering, self.secrets, volume):
                (folder / "..data").symlink_to("..version")
                for name, content in files.items():
                    path = folder / "..version" / name
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.write_bytes(content)
                    path.chmod((volume.get("secret") or volume["configMap"]).get("defaultMode", 0o644))
                for entry in (folder / "..version").iterdir():
                    (folder / entry.name).symlink_to(f"..data/{entry.name}")

    def _container_spec(self, container: Container) -> ChildSpec:
        pod, manifest = container.pod, container.manifest
        security = pod.template.spec["securityContext"] | manifest["securityContext"]
        fields = {"metadata.name": pod.name, "status.podIP": pod.address}
        variables = _hub_variables() | environment(self.rendering, manifest, self.secrets, fields)[0]
        options = [
            f"--name={container.name}",
            f"--pidfile={container.pid_file}",
            f"--hostname={pod.name}",
            f"--network=ns:/run/netns/{pod.name}",
            f"--dns={_SLIRP_DNS}",
            f"--user={security['runAsUser']}:{security['runAsGroup']}",
            f"--group-add={security['fsGroup']}",
            f"--read-only={security['readOnlyRootFilesystem']}",
            f"--security-opt=no-new-privileges={not security['allowPrivilegeEscalation']}",
            *(f"--cap-drop={name}" for name in security["capabilities"]["drop"]),
            # Unlike the kubelet, podman would add a writable /tmp, a passwd entry and the host's proxy variables.
            *("--read-only-tmpfs=false", "--passwd=false", "--http-proxy=false"),
            # podman's defaults would fail on a host that is itself a container.
            *("--cgroups=disabled", "--ulimit=nofile=4096", "--ulimit=nproc=4096"),
            *("--pull=never", "--log-driver=none", "--no-hosts", f"--volume={self.folder}/hosts:/etc/hosts:ro"),
            TRUST_HOST_CAS,
            *(f"--env={name}={value}" for name, value in variables.items()),
        ]
        for mount in manifest["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            options.append(f"--volume={pod.folder / mount['name']}:{mount['mountPath']}:{mode}")
        if "command" in manifest:
            options.append(f"--entrypoint={json.dumps(manifest['command'])}")
        # podman forwards SIGTERM to the container, and exits with the container's code.
        command = (*PODMAN, "run", *options, f"docker.io/library/{manifest['image']}", *manifest.get("args", []))
        grace_s = pod.template.spec["terminationGracePeriodSeconds"]
        return ChildSpec(container.name, command, stop_timeout_s=grace_s, restart=False)


def _hub_variables() -> dict[str, str]:
    """Return the variables with which a container reaches the hub as this host does."""
    pattern = re.compile(r"HF_ENDPOINT|HF_HUB_(\w+_TIMEOUT|DISABLE_\w+)")
    return {name: value for name, value in os.environ.items() if pattern.fullmatch(name)} | {"SSL_CERT_FILE": CA_BUNDLE}
