"""Fixtures for tests that run workers and a catalog as processes."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

import pytest

from segue.s3.settings import S3Config
from tests.services.worker.processes import Process, catalog_process


@pytest.fixture(scope="session")
def s3_settings(s3_server) -> dict[str, str]:
    """A bucket for `catalog` alone, which creates it. It would refuse uploads to one that other tests have used."""
    return s3_server.service_settings | {"s3_bucket": f"workers-{secrets.token_hex(6)}"}


@pytest.fixture(scope="session")
def s3_config(s3_server, s3_settings: dict[str, str]) -> S3Config:
    return S3Config(s3_server.endpoint, s3_settings["s3_bucket"], s3_server.access_key, s3_server.secret_key)


@pytest.fixture(scope="session")
def catalog(etcd_server, s3_settings: dict[str, str]) -> Iterator[Process]:
    """A shared catalog process. Tests must not stop it."""
    process = catalog_process(etcd_server.endpoint, s3_settings).start()
    try:
        yield process.wait_ready()
    finally:
        process.stop()


@pytest.fixture
def launch():
    """Start a process, wait until it is ready, and kill it after the test."""
    started: list[Process] = []

    async def start(process: Process) -> Process:
        started.append(process.start())
        return await process.until_ready()

    yield start
    for process in reversed(started):
        process.stop()
