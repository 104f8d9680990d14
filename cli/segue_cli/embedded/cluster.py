"""Start etcd, MinIO, the catalog, routers, workers and the ingress on one machine, each as its own process.

These are the same programs as in a Kubernetes deployment. Only the HTTP API can listen beyond loopback. Ports and GPUs
are chosen once per run, so a restarted process keeps its port and its GPUs.

`segue up`, the demo and the end-to-end tests call `run_cluster` with a `ClusterSpec`. `Cluster.start` shows the order
of the steps. A `children.Supervisor` runs each process as a `Child`, and restarts it after a crash.
"""

from __future__ import annotations

import asyncio
import os
import urllib.request
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

import grpc.aio
from prometheus_client.parser import text_string_to_metric_families

from segue.contracts.v1 import catalog_pb2_grpc, registration_pb2, router_pb2, router_pb2_grpc
from segue.service import machine
from segue.service.access import Role
from segue.service.channel import open_channel
from segue.service.transport import IGNORE_PROXY, Transport
from segue_cli.embedded.binaries import BinaryNotFoundError, ensure
from segue_cli.embedded.children import Child, ChildFailedError, Sink, Supervisor
from segue_cli.embedded.etcd import ETCD, EtcdServer
from segue_cli.embedded.minio import MINIO, MinioServer
from segue_cli.embedded.model_options import settings_by_model
from segue_cli.embedded.models import (
    DEFAULT_MODEL,
    ModelUnavailableError,
    Progress,
    default_cache,
    prepare,
    served_name,
)
from segue_cli.embedded.placement import Gpu, place
from segue_cli.embedded.polling import WaitTimeoutError, poll
from segue_cli.embedded.ports import LOOPBACK, HostError, NoFreePortError, PortTakenError, port_is_free
from segue_cli.embedded.remote import RemoteServer
from segue_cli.embedded.services import ServiceAddress, service_spec
from segue_cli.embedded.state import (
    StateFolderError,
    cache_budget_bytes,
    empty_unused_ssd_tiers,
    load_tenant_secret,
    lock_state,
)

EngineName = Literal["native", "vllm", "remote", "echo"]

START_ERRORS = (
    BinaryNotFoundError,
    ChildFailedError,
    HostError,
    ModelUnavailableError,
    NoFreePortError,
    PortTakenError,
    StateFolderError,
    WaitTimeoutError,
)
"""The expected reasons why a cluster fails to start. Their messages can be shown without a traceback."""

_RAM_SHARE = 0.1
"""Fraction of the memory that the workers' RAM tiers split equally."""
_SSD_SHARE = 0.35
"""Fraction of the disk budget that the workers' SSD tiers split equally.

The disk budget is the space for all of the cluster's caches together, which `state.cache_budget_bytes` chooses.
"""
_BUCKET_SHARES = {"cache_budget_bytes": 0.45, "temporary_image_bytes": 0.1, "decision_bytes": 0.02}
"""Fractions of the disk budget, by catalog setting. The rest allows for metadata, and for eviction lagging behind."""
_TLS_FILES = {"tls_cert_file": "tls.crt", "tls_key_file": "tls.key", "tls_ca_file": "ca.crt"}
"""The file that each TLS setting names, in a role's folder within `ClusterSpec.tls_dir`."""
_CALL_TIMEOUT_S = 30.0
_CHANNEL_OPTIONS = [
    IGNORE_PROXY,
    # Services restart at the same address, and gRPC's default backoff would delay reconnecting by many seconds.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
]


@dataclass(frozen=True)
class ClusterSpec:
    """The configuration of a local cluster.

    Attributes:
        state: Folder for all data that outlives the run.
        models: Hugging Face ids, S3 URLs, model folders, or `tiny`.
        workers: Number of workers per model.
        routers: Number of routers.
        ingresses: Number of ingresses. Only the first listens on `host` and `port`.
        device: The workers' `device` setting: `auto`, `cpu` or `cuda`.
        gpus: The GPUs to divide among the workers. Without any, all workers share `device`.
        gpus_per_worker: The number of GPUs over which the engine splits a model.
        threads: Compute threads per worker. None divides the available cores equally.
        host: Address of the HTTP API. Beyond loopback, `ingress_settings` must have a `keys_file`.
        port: Port of the HTTP API. 0 chooses a free one.
        engine: The workers' engine. The echo engine needs no weights and ignores `models`.
        servers: The remote engine's servers, which replace `models` and `workers`.
        model_cache: Folder for the test model, and for downloads or links to them.
        otlp_endpoint: URL of a trace collector.
        model_options: The options that apply to a single model, such as `{"--alias": ["NAME=ALIAS"]}`.
        worker_settings: Further worker settings by name, such as `{"lanes": "4"}`.
        router_settings: Further router settings by name.
        ingress_settings: Further ingress settings by name.
        restart: Whether crashed processes are restarted.
        tls_dir: Enables mutual TLS. It holds one folder per role, as `segue.secrets.certificates.Issued` writes them.
    """

    state: Path
    models: tuple[str, ...] = (DEFAULT_MODEL,)
    workers: int = 2
    routers: int = 1
    ingresses: int = 1
    device: str = "auto"
    gpus: tuple[Gpu, ...] = ()
    gpus_per_worker: int = 1
    threads: int | None = None
    host: str = LOOPBACK
    port: int = 0
    engine: EngineName = "native"
    servers: tuple[RemoteServer, ...] = ()
    model_cache: Path = field(default_factory=default_cache)
    otlp_endpoint: str | None = None
    model_options: Mapping[str, Sequence[str]] = field(default_factory=dict)
    worker_settings: Mapping[str, str] = field(default_factory=dict)
    router_settings: Mapping[str, str] = field(default_factory=dict)
    ingress_settings: Mapping[str, str] = field(default_factory=dict)
    restart: bool = True
    tls_dir: Path | None = None


@dataclass(eq=False)
class WorkerHandle:
    """A worker's process, with its served model, gRPC address (`target`) and SSD tier (`chunk_dir`)."""

    name: str
    model: str
    target: str
    metrics_url: str
    chunk_dir: Path
    child: Child


class _PlannedWorker(NamedTuple):
    """The name of the model that a worker will serve, and the settings that only this worker has."""

    model: str
    own_settings: dict[str, str]


class Cluster:
    """The processes and addresses of a running cluster. A `target` is a gRPC address of the form HOST:PORT.

    Attributes:
        etcd_server, s3_server: The addresses and credentials of the two stores. `start` sets them.
        etcd, s3, catalog, routers, ingresses: The processes. `start` creates them.
        workers: The workers, by name.
        model_folders: The folder of each model, by served name.
        placements: The GPUs of each worker, by its name. If several workers share GPUs, their placements also give
            each one's fraction of the memory, and the index of the previous worker on the same GPUs.
        context_lengths: The tokens of context that each worker reported at the start, by its name.
        tenant_secret: The secret from which tenant salts are derived, in hex.
    """

    etcd_server: EtcdServer
    s3_server: MinioServer
    etcd: Child
    s3: Child
    catalog: Child

    def __init__(self, spec: ClusterSpec, supervisor: Supervisor, progress: Progress) -> None:
        self.spec = spec
        self.routers: list[Child] = []
        self.ingresses: list[Child] = []
        self.workers: dict[str, WorkerHandle] = {}
        self.model_folders: dict[str, Path] = {}
        self.context_lengths: dict[str, int] = {}
        self.tenant_secret = load_tenant_secret(spec.state)
        self._supervisor = supervisor
        self._progress = progress

        self._models = _model_sources(spec)
        self._model_settings = settings_by_model(spec.model_options, self._models)

        # The remote engine has one worker for each server.
        num_workers = len(spec.servers) or spec.workers * len(self._models)
        self._worker_names = [f"worker-{index}" for index in range(num_workers)]
        placements = place(num_workers, spec.gpus, spec.gpus_per_worker)
        self.placements = dict(zip(self._worker_names, placements, strict=True))
        # The size of each worker's RAM tier. A worker's own default assumes that it has its container to itself.
        self._ram_bytes = int(_RAM_SHARE * host_memory_bytes() / max(1, num_workers))

        self._catalog_address = ServiceAddress.allocate()
        self._ingress_addresses = [
            ServiceAddress.allocate(spec.port, spec.host) if index == 0 else ServiceAddress.allocate()
            for index in range(spec.ingresses)
        ]
        self._router_addresses = [ServiceAddress.allocate() for _ in range(spec.routers)]

    @property
    def ingress(self) -> Child:
        """The first ingress."""
        return self.ingresses[0]

    @property
    def base_url(self) -> str:
        """The URL of the OpenAI-compatible API on the first ingress, for clients on this machine. It ends in `/v1`."""
        return self.base_urls[0]

    @property
    def base_urls(self) -> list[str]:
        return [f"http://{address.local_target}/v1" for address in self._ingress_addresses]

    @property
    def ingress_metrics_urls(self) -> list[str]:
        return [address.metrics_url for address in self._ingress_addresses]

    @property
    def catalog_target(self) -> str:
        return self._catalog_address.target

    @property
    def router_target(self) -> str:
        """The address of the first router."""
        return self.router_targets[0]

    @property
    def router_targets(self) -> list[str]:
        return [address.target for address in self._router_addresses]

    @property
    def router_metrics_urls(self) -> list[str]:
        return [address.metrics_url for address in self._router_addresses]

    @property
    def metrics_urls(self) -> dict[str, str]:
        """The `/metrics` URLs of the catalog, the first router and the first ingress."""
        return {
            "catalog": self._catalog_address.metrics_url,
            "router": self.router_metrics_urls[0],
            "ingress": self.ingress_metrics_urls[0],
        }

    @property
    def workers_start_sequentially(self) -> bool:
        """Whether some workers must start one at a time, because vLLM sizes its KV cache from a GPU's free memory."""
        is_shared = any(placement.is_shared for placement in self.placements.values())
        return is_shared and self.spec.engine == "vllm" and self.spec.device != "cpu"

    @property
    def children(self) -> tuple[Child, ...]:
        """Every process, including etcd and the object store."""
        return self._supervisor.children

    def open_channel(self, target: str, server: Role) -> grpc.aio.Channel:
        """Open a channel to one of the services, as an operator. The caller must close it."""
        if self.spec.tls_dir is None:
            return grpc.aio.insecure_channel(target, _CHANNEL_OPTIONS)
        folder = self.spec.tls_dir / Role.OPERATOR
        transport = Transport(cert_file=folder / "tls.crt", key_file=folder / "tls.key", ca_file=folder / "ca.crt")
        return open_channel(target, transport, server)

    async def start(self) -> None:
        """Start all processes in dependency order, and wait until requests can reach every worker."""
        disk_bytes = await asyncio.to_thread(cache_budget_bytes, self.spec.state, len(self.spec.gpus))
        await self._start_stores_and_fetch_models()
        # Empty the SSD tiers of workers that only an earlier run had. The models are checked first, so that a mistyped
        # command deletes nothing.
        workers_with_ssd = self._worker_names if self.spec.engine in ("native", "vllm") else []
        await asyncio.to_thread(empty_unused_ssd_tiers, self.spec.state, workers_with_ssd)

        self._progress("starting the catalog", 0.4)
        await self._start_catalog(disk_bytes)
        await self._remove_earlier_names()

        # The workers are spawned before the routers, so that they stop after them. A draining worker that still had a
        # router would wait for the next turns of its conversations.
        self._progress("starting the router and the ingress, loading the workers", 0.5)
        await self._spawn_workers(disk_bytes)
        self._spawn_routers()
        self._spawn_ingresses()
        for count, worker in enumerate(self.workers.values(), 1):
            await worker.child.wait_started()
            self._progress(f"{worker.name} is ready", 0.5 + 0.4 * count / len(self.workers))

        self._progress("waiting for the API", 0.95)
        for child in (*self.routers, *self.ingresses):
            await child.wait_started()
        await self._wait_for_discovery()
        self._progress("ready", 1.0)

    async def kill_all(self) -> None:
        """Send SIGKILL to every process at once, and wait until all have restarted and found each other.

        The caller should check `etcd_server.safe_to_kill` first.

        Raises:
            RuntimeError: One of `START_ERRORS`, if the cluster does not come back.
        """
        restarts = {child: child.restarts for child in self.children}
        for child in restarts:
            child.kill()
        for child, count in restarts.items():
            await child.wait_restarted(count + 1, child.spec.ready_timeout_s)
        await self._wait_for_discovery()

    async def remove_worker(self, name: str) -> None:
        """Stop a worker gracefully and for good."""
        await self._supervisor.stop(self.workers.pop(name).child)

    @asynccontextmanager
    async def without_worker(self, worker: WorkerHandle) -> AsyncIterator[None]:
        """Stop a worker gracefully. After the block, start it again with the same address and SSD, without waiting."""
        await self._supervisor.stop(worker.child)
        try:
            yield
        finally:
            worker.child = self._supervisor.spawn(worker.child.spec)

    async def _start_stores_and_fetch_models(self) -> None:
        spec = self.spec
        for program in (ETCD, MINIO):
            await ensure(program, self._progress)

        self._progress("starting etcd and the object store", 0.0)
        self.etcd_server = EtcdServer.in_dir(spec.state / "etcd")
        self.s3_server = MinioServer.in_dir(spec.state / "s3")
        try:
            async with asyncio.TaskGroup() as tasks:
                etcd = tasks.create_task(self._supervisor.start(self.etcd_server.spec(restart=spec.restart)))
                s3 = tasks.create_task(self._supervisor.start(self.s3_server.spec(restart=spec.restart)))
                folders = {name: tasks.create_task(self._prepare(name)) for name in self._models}
        except ExceptionGroup as group:
            # Callers expect a plain error. Before Python 3.11.4, `except*` would wrap it in a group again.
            raise group.exceptions[0] from None

        self.etcd = etcd.result()
        self.s3 = s3.result()
        self.model_folders = {name: task.result() for name, task in folders.items()}

    async def _prepare(self, name: str) -> Path:
        """Download and check the model that is served as `name`, and return its folder."""
        settings = {**self._model_settings[name], **self.spec.worker_settings}
        tokenizer = settings.get("tokenizer") or os.environ.get("SEGUE_WORKER_TOKENIZER")
        return await prepare(
            self._models[name], self.spec.model_cache, self._progress, self.spec.engine, tokenizer, settings
        )

    async def _start_catalog(self, disk_bytes: int) -> None:
        """Start the catalog, whose limits on the bucket are shares of `disk_bytes` unless the user has set them."""
        settings = {"etcd_endpoint": self.etcd_server.endpoint, **self.s3_server.service_settings}
        for setting, share in _BUCKET_SHARES.items():
            settings[setting] = os.environ.get(f"SEGUE_CATALOG_{setting.upper()}") or str(int(share * disk_bytes))
        self.catalog = self._spawn("catalog", self._catalog_address, settings)
        await self.catalog.wait_started()

    async def _remove_earlier_names(self) -> None:
        """Remove the served model names that an earlier run left in the catalog. Their KV cache stays.

        The API would otherwise list those models, and use their chat templates.
        """
        async with self.open_channel(self.catalog_target, Role.CATALOG) as channel:
            catalog = catalog_pb2_grpc.CatalogStub(channel)
            listing = await catalog.ListModels(registration_pb2.ListModelsRequest(), timeout=_CALL_TIMEOUT_S)
            for served in listing.names:  # Setting a name without any variant removes it.
                await catalog.SetName(registration_pb2.SetNameRequest(name=served.name), timeout=_CALL_TIMEOUT_S)

    async def _spawn_workers(self, disk_bytes: int) -> None:
        """Spawn all workers. Wait for a worker only if the next one on its GPUs cannot start before it is ready."""
        ssd_bytes = int(_SSD_SHARE * disk_bytes / max(1, len(self._worker_names)))
        for index, planned in enumerate(self._planned_workers()):
            name = self._worker_names[index]
            previous_index = self.placements[name].previous_worker
            if self.workers_start_sequentially and previous_index is not None:
                previous = self.workers[self._worker_names[previous_index]]
                await previous.child.wait_started()

            self._spawn_worker(name, planned.model, ssd_bytes, planned.own_settings)
            if self.spec.engine == "vllm":
                self._progress(f"{name} is starting vLLM, which can take minutes", 0.5)

    def _planned_workers(self) -> list[_PlannedWorker]:
        planned = []
        if self.spec.engine == "remote":
            for server in self.spec.servers:
                own_settings = {"engine_url": server.url, "engine_model": server.engine_model}
                planned.append(_PlannedWorker(server.name, own_settings))
        else:
            for model in self.model_folders:
                planned += [_PlannedWorker(model, own_settings={}) for _ in range(self.spec.workers)]
        return planned

    def _spawn_worker(self, name: str, model: str, ssd_bytes: int, own_settings: Mapping[str, str]) -> None:
        spec = self.spec
        address = ServiceAddress.allocate()
        placement = self.placements[name]
        chunk_dir = spec.state / "workers" / name

        # Most workers get the folder that `_prepare` returned. A vLLM worker gets the user's own hub id or path, since
        # it must tell the two apart: it may run model code from the user's folder, but not from a download.
        source = self._models[model]
        keeps_source = spec.engine == "vllm" and not source.startswith("s3://")

        # These settings override the variables that the process inherits, so a user's variable is checked first.
        settings = {
            "worker_id": name,
            "engine": spec.engine,
            "model": source if keeps_source else str(self.model_folders[model]),
            "served_model_name": model,
            "cache_dir": str(spec.model_cache),
            "catalog": self.catalog_target,
            "chunk_dir": str(chunk_dir),
            "chunk_dir_cap": os.environ.get("SEGUE_WORKER_CHUNK_DIR_CAP") or str(ssd_bytes),
            # Unlike S3, MinIO charges nothing for a PUT, so even the shortest tail is worth storing.
            "min_tail_prefill_ms": os.environ.get("SEGUE_WORKER_MIN_TAIL_PREFILL_MS") or "0",
            "ram_bytes": os.environ.get("SEGUE_WORKER_RAM_BYTES") or str(self._ram_bytes),
            **self.s3_server.service_settings,
            **self._model_settings[model],
            **own_settings,
        }
        if spec.engine in ("native", "vllm"):
            num_workers = spec.workers * len(self.model_folders)
            cores_per_worker = max(1, machine.usable_cores() // num_workers)
            settings |= {"device": spec.device, "threads": str(spec.threads or cores_per_worker)}
            fraction = os.environ.get("SEGUE_WORKER_GPU_MEMORY_UTILIZATION") or placement.memory_fraction
            if fraction:
                settings["gpu_memory_utilization"] = str(fraction)
        settings |= spec.worker_settings

        child = self._spawn("worker", address, settings, name, placement.gpus)
        self.workers[name] = WorkerHandle(name, model, address.target, address.metrics_url, chunk_dir, child)

    def _spawn_routers(self) -> None:
        settings = {"catalog": self.catalog_target, **self.spec.router_settings}
        for index, address in enumerate(self._router_addresses):
            name = f"router-{index}" if index else "router"
            self.routers.append(self._spawn("router", address, settings, name))

    def _spawn_ingresses(self) -> None:
        settings = {
            "routers": ",".join(self.router_targets),
            "catalog": self.catalog_target,
            "tenant_secret": self.tenant_secret,
            **self.spec.ingress_settings,
        }
        for index, address in enumerate(self._ingress_addresses):
            name = f"ingress-{index}" if index else "ingress"
            self.ingresses.append(self._spawn("ingress", address, settings, name))

    def _spawn(
        self,
        service: str,
        address: ServiceAddress,
        settings: Mapping[str, str],
        name: str = "",
        gpus: Sequence[Gpu] = (),
    ) -> Child:
        """Spawn a service without waiting. The tracing and TLS settings apply unless `settings` has its own."""
        if self.spec.otlp_endpoint:
            settings = {"otlp_endpoint": self.spec.otlp_endpoint, **settings}
        if self.spec.tls_dir:
            folder = self.spec.tls_dir / service
            tls_settings = {setting: str(folder / file) for setting, file in _TLS_FILES.items()}
            settings = {**tls_settings, **settings}
        child_spec = service_spec(service, address, settings, name=name, restart=self.spec.restart, gpus=gpus)
        return self._supervisor.spawn(child_spec)

    async def _wait_for_discovery(self) -> None:
        """Wait until every router knows all workers and every ingress all models, which `/readyz` does not imply."""
        for target in self.router_targets:
            async for _ in poll(f"the router at {target} receives heartbeats from {', '.join(self.workers)}"):
                with suppress(grpc.aio.AioRpcError):  # The supervisor reports a crash, with its cause.
                    self.context_lengths = await _connected_workers(self, target)
                    if self.context_lengths.keys() >= set(self.workers):
                        break

        for url in self.ingress_metrics_urls:
            async for _ in poll(f"the API lists {', '.join(self.model_folders)}"):
                with suppress(OSError):
                    if await asyncio.to_thread(_count_served_models, url) >= len(self.model_folders):
                        break


def _model_sources(spec: ClusterSpec) -> dict[str, str]:
    """Return the hub id, S3 URL or folder of each model, by the name under which it is served."""
    if spec.engine == "echo":
        return {"echo": "tiny"}  # Echo workers publish the tiny model's tokenizer.
    if spec.engine == "remote":
        return {server.name: server.model for server in spec.servers}
    return {served_name(model): model for model in spec.models}


def host_memory_bytes() -> int:
    """Return the memory that a cluster's processes share: what the container's limit leaves, or else the machine's."""
    return machine.memory_below_limit() or machine.physical_memory()


@asynccontextmanager
async def run_cluster(
    spec: ClusterSpec, sink: Sink | None = None, progress: Progress | None = None
) -> AsyncIterator[Cluster]:
    """Yield a ready cluster, and stop all its processes when the context ends.

    Args:
        spec: The cluster to run.
        sink: Receives the output of every process.
        progress: Receives the steps of the start.

    Raises:
        RuntimeError: One of `START_ERRORS`, if the cluster cannot start.
    """
    with lock_state(spec.state):
        if spec.port and not port_is_free(spec.port, spec.host):
            raise PortTakenError(spec.port)
        async with Supervisor(sink) as supervisor:
            cluster = Cluster(spec, supervisor, progress or (lambda _step, _fraction: None))
            await supervisor.run_first_start(cluster.start())
            yield cluster


async def _connected_workers(cluster: Cluster, router_target: str) -> dict[str, int]:
    """Return the context length of each worker from which the router has a heartbeat."""
    async with cluster.open_channel(router_target, Role.ROUTER) as channel:
        router = router_pb2_grpc.RouterStub(channel)
        response = await router.ListWorkers(router_pb2.ListWorkersRequest(), timeout=_CALL_TIMEOUT_S)
    # A listed worker is in the endpoint map. The sequence number is 0 until its first heartbeat has arrived.
    connected = [status for status in response.workers if status.listed and status.heartbeat.sequence > 0]
    return {status.endpoint.worker: status.heartbeat.max_context for status in connected}


def _count_served_models(ingress_metrics_url: str) -> int:
    """Return how many models an ingress serves. This reads its metrics, because `/v1/models` may require a key."""
    with urllib.request.urlopen(ingress_metrics_url, timeout=_CALL_TIMEOUT_S) as response:  # noqa: S310
        families = {family.name: family for family in text_string_to_metric_families(response.read().decode())}
    return int(families["segue_ingress_models_served"].samples[0].value)
