"""Start etcd, MinIO, the catalog, routers, workers and the ingress on one machine, each as its own process.

These are the same programs as in a Kubernetes deployment. Only the HTTP API can listen beyond loopback. Ports and GPUs
are chosen once per run, so a restarted process keeps its port and its GPUs.

`Cluster.start` shows the order of the steps. A model's source is what the user gave: a Hugging Face id, an S3 URL, a
folder or `tiny`.

The services inherit the user's `SEGUE_*` variables, but a setting that this module passes overrides its variable. So
where a value is meant only as a default, this module reads the user's variable itself, and prefers that.
"""

from __future__ import annotations

import asyncio
import os
import signal
import urllib.request
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import grpc.aio
from prometheus_client.parser import text_string_to_metric_families

from segue.contracts.v1 import catalog_pb2_grpc, registration_pb2, router_pb2, router_pb2_grpc
from segue.service import machine
from segue.service.access import Role
from segue.service.channel import open_channel
from segue.service.transport import IGNORE_PROXY
from segue_cli.embedded.binaries import BinaryNotFoundError, ensure
from segue_cli.embedded.children import Child, ChildFailedError, Sink, Supervisor
from segue_cli.embedded.etcd import ETCD, EtcdServer
from segue_cli.embedded.memory import NotEnoughMemoryError, check_workers_fit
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
from segue_cli.embedded.placement import Gpu, Placement, place
from segue_cli.embedded.polling import WaitTimeoutError, poll
from segue_cli.embedded.ports import (
    LOOPBACK,
    HostError,
    NoFreePortError,
    PortTakenError,
    free_ports,
    lock_shared_port,
    port_is_free,
)
from segue_cli.embedded.remote import RemoteServer
from segue_cli.embedded.services import ServiceAddress, service_spec
from segue_cli.embedded.state import (
    StateFolderError,
    cache_budget_bytes,
    empty_unused_ssd_tiers,
    load_tenant_secret,
    lock_state,
)
from segue_cli.embedded.tls import ETCD_FOLDER, file_settings, operator_transport

EngineName = Literal["native", "vllm", "remote", "echo"]

START_ERRORS = (
    BinaryNotFoundError,
    ChildFailedError,
    HostError,
    ModelUnavailableError,
    NoFreePortError,
    NotEnoughMemoryError,
    PortTakenError,
    StateFolderError,
    WaitTimeoutError,
)
"""The expected reasons why a cluster fails to start. Their messages can be shown without a traceback."""

_RAM_SHARE = 0.1
"""Fraction of the memory that the workers' RAM tiers split equally."""

# The disk budget, which `cache_budget_bytes` chooses, is the space for all of the cluster's caches together. The shares
# below add up to 0.92 of it. The remainder allows for metadata, and for eviction lagging behind.
_SSD_SHARE = 0.35
"""Fraction of the disk budget that the workers' SSD tiers split equally."""
_BUCKET_SHARES = {"cache_budget_bytes": 0.45, "temporary_image_bytes": 0.1, "decision_bytes": 0.02}
"""Fraction of the disk budget for each catalog setting that limits a part of the bucket."""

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
        share_port: Whether all ingresses listen on `host` and `port`. Otherwise only the first does, and the others
            get loopback ports, so that a test can choose among them.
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
        tls_dir: Enables mutual TLS, for etcd too. `issue_certificates` fills it.
    """

    state: Path
    models: tuple[str, ...] = (DEFAULT_MODEL,)
    workers: int = 2
    routers: int = 1
    ingresses: int = 1
    share_port: bool = False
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

    @property
    def total_workers(self) -> int:
        """The number of workers of all models together."""
        return len(_plan_workers(self))

    @property
    def workers_run_model(self) -> bool:
        """Whether the workers hold the model and its KV cache themselves, and so use a device and an SSD tier."""
        return self.engine in ("native", "vllm")

    @property
    def requires_api_key(self) -> bool:
        return "keys_file" in self.ingress_settings

    @property
    def etcd_certificate(self) -> Path | None:
        return self.tls_dir / ETCD_FOLDER if self.tls_dir else None


@dataclass(eq=False)
class WorkerHandle:
    """A worker's process, with its model's served name, gRPC address (`target`) and SSD tier (`chunk_dir`)."""

    name: str
    model: str
    target: str
    metrics_url: str
    chunk_dir: Path
    child: Child


@dataclass(frozen=True)
class _PlannedWorker:
    """What is decided about a worker before anything starts.

    Attributes:
        name: The worker's id, such as `worker-0`.
        model: The served name of its model.
        placement: Its GPUs, and its fraction of their memory.
        server: With the remote engine, the server that it uses.
    """

    name: str
    model: str
    placement: Placement
    server: RemoteServer | None


class Cluster:
    """The processes and addresses of a running cluster.

    Attributes:
        etcd_server, s3_server: The addresses and credentials of the two stores. `start` sets them.
        etcd, s3, catalog, routers, ingresses: The processes. `start` creates them.
        workers: The workers, by name.
        model_folders: The folder of each model, by served name.
        placements: The GPUs of each worker, by its name.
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

        self._model_sources = _sources_by_served_name(spec)
        self._model_settings = settings_by_model(spec.model_options, self._model_sources)  # Also by served name.

        self._planned_workers = _plan_workers(spec)
        self.placements = {planned.name: planned.placement for planned in self._planned_workers}
        self._ram_tier_size = ram_tier_size(len(self._planned_workers))

        self._catalog_address = ServiceAddress.allocate()
        self.api_port = spec.port or free_ports(1)[0]
        self._ingress_addresses = [
            ServiceAddress.allocate(self.api_port, spec.host)
            if index == 0 or spec.share_port
            else ServiceAddress.allocate()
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
        has_fixed_cache = "kv_cache_bytes" in self.spec.worker_settings
        return is_shared and self.spec.engine == "vllm" and self.spec.device != "cpu" and not has_fixed_cache

    @property
    def children(self) -> tuple[Child, ...]:
        """Every process, including etcd and the object store."""
        return self._supervisor.children

    def open_channel(self, target: str, server: Role) -> grpc.aio.Channel:
        """Open a channel to one of the services, as an operator. The caller must close it."""
        if self.spec.tls_dir is None:
            return grpc.aio.insecure_channel(target, _CHANNEL_OPTIONS)
        return open_channel(target, operator_transport(self.spec.tls_dir), server)

    async def start(self) -> None:
        """Start all processes in dependency order, and wait until requests can reach every worker.

        Each call of `_progress` names the next step, and gives a rough fraction for the progress bar.
        """
        disk_budget_bytes = await asyncio.to_thread(cache_budget_bytes, self.spec.state, len(self.spec.gpus))
        await self._start_stores_and_fetch_models()
        if self.spec.engine == "native" and self.spec.device == "cpu":
            folders = self.model_folders.values()
            await asyncio.to_thread(
                check_workers_fit, folders, self.spec.workers, self.spec.worker_settings, host_memory_bytes()
            )

        # An earlier run may have had more workers, whose SSD tiers would now waste space. They are emptied only after
        # the models have been found, so that a mistyped command deletes nothing.
        workers_with_ssd = [planned.name for planned in self._planned_workers] if self.spec.workers_run_model else []
        await asyncio.to_thread(empty_unused_ssd_tiers, self.spec.state, workers_with_ssd)

        self._progress("starting the catalog", 0.4)
        await self._start_catalog(disk_budget_bytes)
        await self._remove_stale_model_names()

        # The workers are spawned before the routers, so that they stop after them. A draining worker that still had a
        # router would wait for the next turns of its conversations.
        self._progress("starting the router and the ingress, loading the workers", 0.5)
        await self._spawn_workers(disk_budget_bytes)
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

        Raises:
            RuntimeError: One of `START_ERRORS`, if the cluster does not come back.
        """
        restarts_before = {child: child.restarts for child in self.children}
        for child in restarts_before:
            child.kill(signal.SIGKILL)
        for child, count in restarts_before.items():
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
        """Start etcd and MinIO while the models download. This sets the stores' attributes and `model_folders`."""
        spec = self.spec
        for program in (ETCD, MINIO):
            await ensure(program, self._progress)  # This installs the program if it is missing.

        self._progress("starting etcd and the object store", 0.0)
        self.etcd_server = EtcdServer.in_dir(spec.state / "etcd", spec.etcd_certificate)
        self.s3_server = MinioServer.in_dir(spec.state / "s3")
        try:
            async with asyncio.TaskGroup() as tasks:
                etcd = tasks.create_task(self._supervisor.start(self.etcd_server.spec(restart=spec.restart)))
                s3 = tasks.create_task(self._supervisor.start(self.s3_server.spec(restart=spec.restart)))
                folders = {name: tasks.create_task(self._fetch_model(name)) for name in self._model_sources}
        except ExceptionGroup as group:
            # Callers expect a plain error.
            raise group.exceptions[0] from None

        self.etcd = etcd.result()
        self.s3 = s3.result()
        self.model_folders = {name: task.result() for name, task in folders.items()}

    async def _fetch_model(self, model: str) -> Path:
        """Download and check the model with this served name, and return its folder."""
        settings = {**self._model_settings[model], **self.spec.worker_settings}
        tokenizer = settings.get("tokenizer") or os.environ.get("SEGUE_WORKER_TOKENIZER")
        return await prepare(
            self._model_sources[model], self.spec.model_cache, self._progress, self.spec.engine, tokenizer, settings
        )

    async def _start_catalog(self, disk_budget_bytes: int) -> None:
        """Start the catalog, whose limits on the bucket are shares of the disk budget unless the user has set them."""
        settings = {**self.etcd_server.service_settings, **self.s3_server.service_settings}
        for setting, share in _BUCKET_SHARES.items():
            default = int(share * disk_budget_bytes)
            settings[setting] = os.environ.get(f"SEGUE_CATALOG_{setting.upper()}") or str(default)
        self.catalog = self._spawn("catalog", self._catalog_address, settings)
        await self.catalog.wait_started()

    async def _remove_stale_model_names(self) -> None:
        """Remove the served model names that an earlier run left in the catalog. Their KV cache stays.

        The API would otherwise list those models, and use their chat templates.
        """
        async with self.open_channel(self.catalog_target, Role.CATALOG) as channel:
            catalog = catalog_pb2_grpc.CatalogStub(channel)
            listing = await catalog.ListModels(registration_pb2.ListModelsRequest(), timeout=_CALL_TIMEOUT_S)
            for served in listing.names:  # Setting a name without any variant removes it.
                await catalog.SetName(registration_pb2.SetNameRequest(name=served.name), timeout=_CALL_TIMEOUT_S)

    async def _spawn_workers(self, disk_budget_bytes: int) -> None:
        """Spawn all workers. Wait for a worker only if the next one on its GPUs cannot start before it is ready."""
        ssd_bytes = int(_SSD_SHARE * disk_budget_bytes / max(1, len(self._planned_workers)))
        for planned in self._planned_workers:
            previous_index = planned.placement.previous_worker  # The last worker before it on the same GPUs.
            if self.workers_start_sequentially and previous_index is not None:
                previous = self.workers[self._planned_workers[previous_index].name]
                await previous.child.wait_started()

            self._spawn_worker(planned, ssd_bytes)
            if self.spec.engine == "vllm":
                self._progress(f"{planned.name} is starting vLLM, which can take minutes", 0.5)

    def _spawn_worker(self, planned: _PlannedWorker, ssd_bytes: int) -> None:
        address = ServiceAddress.allocate()
        chunk_dir = self.spec.state / "workers" / planned.name

        # Later entries override earlier ones, and the spec's `worker_settings` override all others.
        settings = {
            "worker_id": planned.name,
            "peer_port": "0",  # The workers could not share a port from the user's config file.
            "engine": self.spec.engine,
            "model": self._model_to_load(planned.model),
            "served_model_name": planned.model,
            "cache_dir": str(self.spec.model_cache),
            "catalog": self.catalog_target,
            "chunk_dir": str(chunk_dir),
            "chunk_dir_cap": os.environ.get("SEGUE_WORKER_CHUNK_DIR_CAP") or str(ssd_bytes),
            "ram_bytes": self._ram_tier_size,
            **self.s3_server.service_settings,
            **self._model_settings[planned.model],
        }
        if planned.server is not None:
            settings |= {"engine_url": planned.server.url, "engine_model": planned.server.engine_model}
        if self.spec.workers_run_model:
            settings |= self._device_settings(planned.placement)
        settings |= self.spec.worker_settings

        child = self._spawn("worker", address, settings, planned.name, planned.placement.gpus)
        self.workers[planned.name] = WorkerHandle(
            planned.name, planned.model, address.target, address.metrics_url, chunk_dir, child
        )

    def _model_to_load(self, model: str) -> str:
        """Return a worker's `model` setting, which is usually the downloaded folder of the model with this served name.

        A vLLM worker gets the user's own hub id or path instead, since it must tell the two apart: it may run model
        code from the user's folder, but not from a download.
        """
        source = self._model_sources[model]
        if self.spec.engine == "vllm" and not source.startswith("s3://"):
            return source
        return str(self.model_folders[model])

    def _device_settings(self, placement: Placement) -> dict[str, str]:
        """Return the settings that give a worker its device, and its part of the cores and of the GPU memory."""
        cores_per_worker = max(1, machine.usable_cores() // len(self._planned_workers))
        settings = {"device": self.spec.device, "threads": str(self.spec.threads or cores_per_worker)}
        fraction = os.environ.get("SEGUE_WORKER_GPU_MEMORY_UTILIZATION") or placement.memory_fraction
        if fraction:
            settings["gpu_memory_utilization"] = str(fraction)
        return settings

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
            "reuse_port": str(self.spec.share_port),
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
            settings = {**file_settings(self.spec.tls_dir / service, "tls"), **settings}
        child_spec = service_spec(service, address, settings, name=name, restart=self.spec.restart, gpus=gpus)
        return self._supervisor.spawn(child_spec)

    async def _wait_for_discovery(self) -> None:
        """Wait until every router knows all workers and every ingress all models, which `/readyz` does not imply.

        This sets `context_lengths`, which the routers learn from the workers' heartbeats.
        """
        for target in self.router_targets:
            async for _ in poll(f"the router at {target} receives heartbeats from {', '.join(self.workers)}"):
                with suppress(grpc.aio.AioRpcError):  # The supervisor reports a crash, with its cause.
                    self.context_lengths = await _read_context_lengths(self, target)
                    if self.context_lengths.keys() >= set(self.workers):
                        break

        for url in self.ingress_metrics_urls:
            async for _ in poll(f"the API lists {', '.join(self.model_folders)}"):
                with suppress(OSError):
                    if await asyncio.to_thread(_count_served_models, url) >= len(self.model_folders):
                        break


def _sources_by_served_name(spec: ClusterSpec) -> dict[str, str]:
    """Return the hub id, S3 URL or folder of each model, by the name under which it is served."""
    if spec.engine == "echo":
        return {"echo": "tiny"}  # Echo workers publish the tiny model's tokenizer.
    if spec.engine == "remote":
        return {server.name: server.model for server in spec.servers}
    return {served_name(model): model for model in spec.models}


def _plan_workers(spec: ClusterSpec) -> list[_PlannedWorker]:
    """Plan one worker for each server of the remote engine, or else `spec.workers` for each model."""
    is_remote = spec.engine == "remote"
    if is_remote:
        model_of_worker = [server.name for server in spec.servers]
    else:
        model_of_worker = [model for model in _sources_by_served_name(spec) for _ in range(spec.workers)]

    placements = place(len(model_of_worker), spec.gpus, spec.gpus_per_worker)
    return [
        _PlannedWorker(f"worker-{index}", model, placements[index], server=spec.servers[index] if is_remote else None)
        for index, model in enumerate(model_of_worker)
    ]


def host_memory_bytes() -> int:
    """Return the memory that a cluster's processes share: what the container's limit leaves, or else the machine's."""
    return machine.memory_below_limit() or machine.physical_memory()


def ram_tier_size(workers: int) -> str:
    """Return the `ram_bytes` of each worker. A worker's own default assumes that it has its container to itself."""
    default = int(_RAM_SHARE * host_memory_bytes() / max(1, workers))
    return os.environ.get("SEGUE_WORKER_RAM_BYTES") or str(default)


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
            with lock_shared_port(cluster.api_port) if spec.share_port else nullcontext():
                await supervisor.run_first_start(cluster.start())
                yield cluster

            # The supervisor stops one process at a time, so an ingress would take new requests while another drains.
            for ingress in cluster.ingresses:
                ingress.request_stop()


async def _read_context_lengths(cluster: Cluster, router_target: str) -> dict[str, int]:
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
