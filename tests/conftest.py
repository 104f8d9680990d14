"""Options and fixtures for all tests.

One real etcd and one real MinIO are shared by a whole test session, so each test must use its own key prefix. A test
that kills a server starts a private one, with `await supervisor.start(EtcdServer.in_dir(folder).spec())`.
"""

from __future__ import annotations

import os

# Tests start processes while gRPC channels are open, and gRPC's fork handlers can crash them between fork and exec.
# This must be set before gRPC is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

import gc
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from hypothesis import settings

if TYPE_CHECKING:
    from xdist.remote import Producer
    from xdist.scheduler import Scheduling

    from segue_cli.embedded.etcd import EtcdServer
    from segue_cli.embedded.minio import MinioServer
    from tests.support.servers import BackgroundSupervisor

# Fixed examples keep the suite repeatable; `--hypothesis-profile=default` searches for new ones.
# There is no deadline, because an example's duration depends on the machine's load.
settings.register_profile("repeatable", derandomize=True, print_blob=True, deadline=None)
settings.load_profile("repeatable")

pytest.register_assert_rewrite(
    "tests.support", "tests.e2e.support", "tests.e2e.workload", "tests.services.worker.exactness.vllm_worker"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--soak", action="store_true", help="Run randomized and repeated tests at their full size.")
    parser.addoption("--stall", action="store_true", help="Stall event loops and threads at random, to expose races.")
    parser.addoption("--seaweedfs", action="store_true", help="Use SeaweedFS instead of MinIO as the shared S3 server.")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    from tests.support.scheduling import process_count

    return process_count(has_slow_tests=not config.getoption("markexpr").startswith("not slow"))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> Scheduling | None:
    from tests.support.scheduling import SharedClusterScheduling

    return SharedClusterScheduling(config, log) if config.getoption("dist") == "loadfile" else None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Import the tests without garbage collection, which would take a fifth of that time and free little.

    Afterwards, no collection visits the imported objects, and collections are as rare as in a router.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # `-m` must see the marks that this adds.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    from tests.support.engines import VLLM_INSTALLED
    from tests.support.sampling import mark_matrices

    for item in items:
        if item.get_closest_marker("long"):
            item.add_marker(pytest.mark.slow)
    mark_matrices(items)
    for item in items:
        if item.get_closest_marker("vllm"):
            item.add_marker(pytest.mark.timeout(900))
            if not VLLM_INSTALLED:
                item.add_marker(pytest.mark.skip("unsupported here: vLLM is not installed; run `make test-vllm`"))
        # A timeout only ends a hang, so it must leave room for a machine that is many times slower.
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(600))
        if config.getoption("--soak"):
            item.add_marker(pytest.mark.timeout(2 * 3_600), append=False)


def pytest_runtest_setup() -> None:
    """Exclude the objects that outlive a test from garbage collection, as a service does with those of its startup.

    A full collection of this process takes over a second, which would expire the timeouts of a random test.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session")
def soak(pytestconfig: pytest.Config) -> bool:
    """Whether `--soak` was given, as in `seeds = 20_000 if soak else 200`."""
    return pytestconfig.getoption("--soak")


@pytest.fixture(scope="session", autouse=True)
def stalls(pytestconfig: pytest.Config) -> Iterator[None]:
    from tests.support.stalls import random_stalls

    with random_stalls() if pytestconfig.getoption("--stall") else nullcontext():
        yield


@pytest.fixture(scope="session")
def background_servers() -> Iterator[BackgroundSupervisor]:
    from tests.support.servers import BackgroundSupervisor

    with BackgroundSupervisor() as supervisor:
        yield supervisor


@pytest.fixture(scope="session")
def etcd_server(background_servers: BackgroundSupervisor, tmp_path_factory: pytest.TempPathFactory) -> EtcdServer:
    """The shared etcd server."""
    from segue_cli.embedded.etcd import EtcdServer

    server = EtcdServer.in_dir(tmp_path_factory.mktemp("etcd"))
    background_servers.start(server.spec())
    return server


@pytest.fixture(scope="session")
def s3_server(
    background_servers: BackgroundSupervisor, tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> MinioServer:
    """The shared S3 server, which is MinIO unless `--seaweedfs` is given. Its bucket already exists."""
    from segue_cli.embedded.minio import MinioServer
    from tests.support.seaweedfs import SeaweedServer

    server = (SeaweedServer if pytestconfig.getoption("--seaweedfs") else MinioServer).in_dir(
        tmp_path_factory.mktemp("s3")
    )
    spec = server.spec()
    # By default, MinIO would scan the hundreds of buckets that tests leave behind once a minute.
    background_servers.start(replace(spec, env={**spec.env, "MINIO_SCANNER_SPEED": "slowest"}))
    return server


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the tests that this machine could not run, so that a green run does not hide them."""
    skips = (report.longrepr for report in terminalreporter.stats.get("skipped", ()))
    counts = Counter(message.removeprefix("Skipped: ") for _path, _line, message in skips)
    for reason, count in counts.items():
        if reason.startswith("unsupported here: "):
            terminalreporter.write_line(f"{reason} ({count})")


@pytest.fixture(scope="session", autouse=True)
def no_shutdown_watchdog() -> Iterator[None]:
    """A service that stops inside the test process would otherwise end that process a minute later."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("segue.service.lifecycle._exit_after", lambda *_: None)
        yield


@pytest.fixture
def spread_routes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make tunnel pools treat every tunnel as full, so that a few routes spread over all of them."""
    monkeypatch.setattr("segue_router.tunnel_pool.core.selection.FULL_LOAD", 0)
