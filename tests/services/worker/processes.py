"""Run workers and catalogs as child processes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
import urllib.request
import uuid

import grpc
import pytest

from segue.contracts.v1 import catalog_pb2_grpc, registration_pb2
from segue_cli.embedded.ports import free_ports
from tests.services.worker.harness import TIMEOUT_S
from tests.support.paths import REPO_ROOT
from tests.support.polling import until


class Process:
    """A service process whose output is captured. `settings` are passed as environment variables."""

    def __init__(self, service: str, settings: dict[str, str]) -> None:
        self.service = service
        self.settings = settings
        self._lines: list[str] = []

    @property
    def output(self) -> str:
        return "".join(self._lines)

    @property
    def target(self) -> str:
        return self.settings["listen"]

    def start(self) -> Process:
        env = {name: value for name, value in os.environ.items() if not name.startswith("SEGUE_")}
        env |= {f"SEGUE_{self.service}_{name}".upper(): value for name, value in self.settings.items()}
        self._popen = subprocess.Popen(
            [sys.executable, "-m", f"segue_{self.service}"],
            env=env | {"OMP_NUM_THREADS": "1"},
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=REPO_ROOT,
        )
        self._reader = threading.Thread(target=self._read_output, daemon=True)
        self._reader.start()
        return self

    def _read_output(self) -> None:
        with self._popen.stdout as stdout:
            while line := stdout.readline():
                self._lines.append(line)

    def http_get(self, path: str) -> str:
        with urllib.request.urlopen(f"http://{self.settings['metrics_listen']}{path}", timeout=TIMEOUT_S) as response:
            return response.read().decode()

    def ready(self) -> bool:
        try:
            self.http_get("/readyz")
        except OSError:
            return False
        return True

    def wait_ready(self, timeout_s: float = 180.0) -> Process:
        deadline = time.monotonic() + timeout_s
        while not self.ready():
            assert self._popen.poll() is None, f"{self.service} exited:\n{self.output}"
            assert time.monotonic() < deadline, f"{self.service} did not become ready:\n{self.output}"
            time.sleep(0.05)
        return self

    async def until_ready(self) -> Process:
        return await asyncio.to_thread(self.wait_ready)

    async def exit_code(self, send: signal.Signals | None = None) -> int:
        """Optionally send a signal, then wait until the process has exited and all its output is read."""
        if send is not None:
            self._popen.send_signal(send)
        await until(lambda: self._popen.poll() is not None and not self._reader.is_alive())
        return self._popen.returncode

    def stop(self) -> None:
        self._popen.kill()
        self._popen.wait(TIMEOUT_S)


def _on_free_ports(service: str, settings: dict[str, str]) -> Process:
    api, metrics = free_ports(2)
    addresses = {"listen": f"127.0.0.1:{api}", "metrics_listen": f"127.0.0.1:{metrics}"}
    return Process(service, {**addresses, **settings})


def catalog_process(etcd_endpoint: str, s3_settings: dict[str, str], lease_ttl_s: int = 10) -> Process:
    """Configure a catalog with its own etcd key prefix."""
    pytest.importorskip("aetcd", reason="needs the catalog's extra")
    settings = {"etcd_endpoint": etcd_endpoint, "etcd_prefix": f"worker-tests-{uuid.uuid4().hex}/"}
    return _on_free_ports("catalog", {**settings, "lease_ttl_s": str(lease_ttl_s), **s3_settings})


def worker_process(catalog: Process, **settings: str) -> Process:
    """Configure a worker with a unique id, which by default runs the echo engine and uploads every tail."""
    defaults = {"worker_id": f"w-{uuid.uuid4().hex[:8]}", "catalog": catalog.target, "engine": "echo"}
    return _on_free_ports("worker", defaults | {"min_tail_prefill_ms": "0"} | settings)


async def list_endpoints(catalog: Process) -> dict[str, registration_pb2.Endpoint]:
    """Return the catalog's endpoint map, by worker id."""
    async with grpc.aio.insecure_channel(catalog.target) as channel:
        stub = catalog_pb2_grpc.CatalogStub(channel)
        snapshot = await stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest(), timeout=TIMEOUT_S).read()
    return {endpoint.worker: endpoint for endpoint in snapshot.endpoints}


async def wait_for_endpoint(catalog: Process, worker_id: str, min_epoch: int = 0) -> registration_pb2.Endpoint:
    """Return a worker's endpoint once the catalog's endpoint map lists it with an epoch of at least `min_epoch`.

    The map follows a watch on etcd, so it can lag behind a completed registration.
    """
    async with grpc.aio.insecure_channel(catalog.target) as channel:
        stub = catalog_pb2_grpc.CatalogStub(channel)
        maps = stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest(), timeout=TIMEOUT_S)
        try:
            while True:
                for endpoint in (await maps.read()).endpoints:
                    if endpoint.worker == worker_id and endpoint.epoch >= min_epoch:
                        return endpoint
        except grpc.aio.AioRpcError as error:
            raise AssertionError(f"{worker_id} was not listed with epoch {min_epoch} or later") from error
