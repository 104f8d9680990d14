"""One real cluster, with two workers on the tiny model, that the end-to-end tests share.

Tests may run in any order. A test that expects a cold prompt must therefore use a prompt seed of its own, and a test
that changes a setting must restore it. Killed processes are restarted before the next test begins.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from segue_cli.embedded import children
from segue_cli.embedded.models import default_cache, prepare
from segue_cli.exactness import ReferenceModel, reference_model
from tests.e2e.support import deploy_tiny
from tests.support.deployment import Deployment
from tests.support.fork_server import ForkServers
from tests.support.output_gate import OutputGate
from tests.support.short_intervals import with_short_intervals


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Raise the timeout in this folder, because any test may have to start a cluster or download a model first."""
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.timeout(600))


@pytest.fixture(scope="session")
def fork_servers() -> Iterator[ForkServers]:
    with closing(ForkServers()) as servers:
        yield servers


@pytest.fixture(scope="package", autouse=True)
def quick_services(fork_servers: ForkServers) -> Iterator[None]:
    """Fork the services, and shorten their intervals. The tests of `segue up` cover the unchanged start."""
    start_process = children._start_process

    async def start_quickly(spec: children.ChildSpec) -> object:
        spec = with_short_intervals(spec)
        fork_server = fork_servers.choose(spec.argv, spec.environment())
        if fork_server is not None:
            return await fork_server.run(spec.argv, spec.environment())
        return await start_process(spec)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(children, "_start_process", start_quickly)
        yield


@pytest.fixture(scope="package")
def shared_gate(tmp_path_factory: pytest.TempPathFactory) -> OutputGate:
    """The gate of the shared cluster's workers. It is opened after each test."""
    return OutputGate(tmp_path_factory.mktemp("shared") / "gate")


@pytest.fixture(scope="package")
async def shared_deployment(shared_gate: OutputGate) -> AsyncIterator[Deployment]:
    """The cluster stops when the process moves on to another folder, because even an idle one uses CPU time."""
    # Streams must outlast the restart of the only router, however busy the machine is.
    ingress_settings = {"router_wait_s": "120"}
    worker_settings = {"engine_timeout_s": "600"}  # A closed gate is not a hung engine.
    async with AsyncExitStack() as stack:
        with shared_gate.on_all_workers():
            starting = deploy_tiny(ingress_settings=ingress_settings, worker_settings=worker_settings)
            deployment = await stack.enter_async_context(starting)
        yield deployment


@pytest.fixture
async def deployment(shared_deployment: Deployment, shared_gate: OutputGate) -> AsyncIterator[Deployment]:
    """The shared cluster. The test fails if it leaves an assignment or a KV cache reservation behind."""
    await shared_deployment.wait_until_healthy()
    yield shared_deployment
    shared_gate.open()
    await shared_deployment.wait_until_healthy()
    await shared_deployment.assert_no_leaks()


@pytest.fixture(scope="session")
async def reference() -> AsyncIterator[ReferenceModel]:
    """The tiny model in transformers, as in `assert not await reference.errors([answer.generation])`."""
    folder = await prepare("tiny", default_cache(), lambda _step, _fraction: None)
    async with reference_model(folder) as model:
        yield model
