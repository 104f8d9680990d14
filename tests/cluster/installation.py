"""Install a preset into a namespace of its own, and reach it as an operator or a client would."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import grpc
from openai import AsyncOpenAI

from k8s.render import CHART, PRESETS, helm
from segue.service.access import Role
from segue_cli.embedded.binaries import KUBECTL, ensure
from segue_cli.embedded.polling import poll
from tests.k8s.rendering import Object
from tests.support.processes import run_command, start_process

TIMEOUT_S = 900
_SERVERS = "app.kubernetes.io/part-of=segue,app.kubernetes.io/name!=segue-secrets"


@dataclass(frozen=True)
class Cluster:
    """A kubectl context, the file of chart values that its cluster needs, a scratch folder, and the images' tag."""

    context: str
    values: Path | None
    folder: Path
    tag: str = ""

    @asynccontextmanager
    async def installation(self, preset: str = "evaluation") -> AsyncIterator[Installation]:
        """Yield an empty installation, and delete its namespace afterwards."""
        installation = Installation(self, preset)
        await installation.kubectl("version")
        try:
            yield installation
        finally:
            try:
                # pytest shows this only after a failure.
                print(await installation.kubectl("get", "pods,events"))
                logs = ("logs", "--selector=app.kubernetes.io/part-of=segue", "--all-containers", "--ignore-errors")
                print(await installation.kubectl(*logs, "--prefix", "--tail=30"))
            finally:
                await installation.delete()


class Installation:
    """One namespace of a cluster. Every command names the context and the namespace."""

    def __init__(self, cluster: Cluster, preset: str) -> None:
        self.cluster = cluster
        self.namespace = f"segue-test-{secrets.token_hex(4)}"
        tag = self._write(json.dumps({"images": {"tag": cluster.tag}}))
        self._values_files = [path for path in (PRESETS[preset], tag, cluster.values) if path]

    async def kubectl(self, *arguments: str) -> str:
        result = await run_command(await self.kubectl_command(*arguments), TIMEOUT_S)
        assert result.code == 0, result.output
        return result.stdout

    async def install(self, values: Object) -> None:
        """Install with Helm, and wait until the pods are ready."""
        await self.create_namespace()
        await self._helm("install", values)
        await self.settle()

    async def create_namespace(self) -> None:
        """Create the namespace, unless it exists."""
        metadata = {"name": self.namespace, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        await self.create({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})

    async def create(self, *objects: Object) -> None:
        listing = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        await self.kubectl("apply", "--server-side", f"--filename={self._write(listing)}")

    async def apply(self) -> None:
        """Install with `kubectl apply`, and wait until the pods are ready."""
        manifests = await self._helm("template", {"createNamespace": True})
        await self.kubectl("apply", f"--filename={self._write(manifests)}")
        await self.settle()

    async def upgrade(self, values: Object) -> None:
        """Change some values of the Helm release, and wait for the rollouts."""
        await self.start_upgrade(values)
        await self.settle()

    async def start_upgrade(self, values: Object) -> None:
        """Like `upgrade`, but return while the rollouts are under way."""
        await self._helm("upgrade", values)

    async def delete(self) -> None:
        """Delete the namespace, and wait for its pods. The empty namespace takes some minutes longer."""
        await self.kubectl("delete", "namespace", self.namespace, "--ignore-not-found", "--wait=false")
        async for _ in poll("the pods are gone", TIMEOUT_S, interval_s=1):
            if not await self.pods():
                break

    async def settle(self) -> None:
        """Wait until every rollout is complete, and the old pods are gone."""
        for workload in (await self.kubectl("get", "deployments,statefulsets", "--output=name")).split():
            await self.kubectl("rollout", "status", workload)
        async for _ in poll("the pods are ready", TIMEOUT_S, interval_s=1):
            if all(map(is_ready, (await self.pods()).values())):
                break

    async def pods(self, selector: str = _SERVERS) -> dict[str, Object]:
        listing = json.loads(await self.kubectl("get", "pods", f"--selector={selector}", "--output=json"))
        return {pod["metadata"]["name"]: pod for pod in listing["items"]}

    async def containers(self) -> dict[tuple[str, str], Object]:
        """Return the status of each container, by its pod's name and its own."""
        pods = (await self.pods()).items()
        return {(name, status["name"]): status for name, pod in pods for status in pod["status"]["containerStatuses"]}

    async def secret(self, name: str) -> dict[str, str]:
        data = json.loads(await self.kubectl("get", "secret", name, "--output=json"))["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    @asynccontextmanager
    async def forward(self, target: str, port: int) -> AsyncIterator[str]:
        """Yield a local HOST:PORT that leads to one pod of `target`."""
        command = await self.kubectl_command("port-forward", "--address=127.0.0.1", target, f":{port}")
        async with start_process(command, show_stderr=True) as process:
            line = await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)
            address = re.search(r"127\.0\.0\.1:\d+", line.decode())
            assert address, f"cannot forward to {target}"
            yield address[0]

    @asynccontextmanager
    async def client(self) -> AsyncIterator[AsyncOpenAI]:
        """Yield a client of one ingress pod. It never retries, which would hide a failed request."""
        key = (await self.secret("segue-api-key"))["api-key"].strip()
        async with (
            self.forward("service/segue-ingress", 8000) as address,
            AsyncOpenAI(base_url=f"http://{address}/v1", api_key=key, max_retries=0, timeout=TIMEOUT_S) as client,
        ):
            yield client

    @asynccontextmanager
    async def operator_channel(self, target: str, server: Role) -> AsyncIterator[grpc.aio.Channel]:
        files = await self.secret("segue-operator-tls")
        credentials = grpc.ssl_channel_credentials(*(files[name].encode() for name in ("ca.crt", "tls.key", "tls.crt")))
        options = [("grpc.ssl_target_name_override", server.server_name), ("grpc.enable_http_proxy", 0)]
        async with (
            self.forward(target, 7000) as address,
            grpc.aio.secure_channel(address, credentials, options) as channel,
        ):
            yield channel

    async def kubectl_command(self, *arguments: str) -> list[str]:
        options = (f"--context={self.cluster.context}", f"--namespace={self.namespace}")
        return [str(await ensure(KUBECTL)), *options, *arguments]

    async def _helm(self, verb: str, values: Object) -> str:
        """Run Helm with these values on top of all earlier ones. `--reuse-values` could not remove a model."""
        self._values_files.append(self._write(json.dumps(values)))
        options = (f"--kube-context={self.cluster.context}", f"--namespace={self.namespace}")
        files = (f"--values={path}" for path in self._values_files)
        return await asyncio.to_thread(helm, verb, "segue", CHART, *options, *files)

    def _write(self, text: str) -> Path:
        path = self.cluster.folder / f"{secrets.token_hex(8)}.yaml"
        path.write_text(text)
        return path


async def wait_for_model(client: AsyncOpenAI, name: str) -> None:
    async for _ in poll(f"the ingress lists {name}", interval_s=1):
        if name in [model.id async for model in client.models.list()]:
            break


def is_ready(pod: Object) -> bool:
    """Return whether a pod, or a node, is ready and is not being deleted."""
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]
