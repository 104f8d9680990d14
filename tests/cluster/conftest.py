"""These tests install Segue into a real cluster, in namespaces that they create and delete.

`make test-k8s` names an existing cluster. `make test-nodes` starts its own, and can also take its nodes away.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

import pytest

from tests.cluster.installation import Cluster
from tests.cluster.nodes.cluster import Nodes, empty_cluster
from tests.k8s.control_plane import CONTEXT

Report = Callable[[str], None]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--context", help="The kubectl context of the cluster. There is no default.")
    parser.addoption("--nodes", action="store_true", help="Start a cluster instead. Only `make test-nodes` may.")
    parser.addoption("--tag", default="", help="The tag of the images, unless --values sets one.")
    parser.addoption("--values", type=Path, help="Chart values that this cluster needs, such as its registry.")
    parser.addoption("--segue", type=Path, help="A `segue` that is installed without extras, instead of a new one.")


@pytest.fixture(scope="session")
async def nodes(pytestconfig: pytest.Config) -> AsyncIterator[Nodes | None]:
    """With --nodes, a cluster of three on-demand nodes in two zones."""
    if not pytestconfig.getoption("--nodes"):
        yield None
        return
    with empty_cluster() as started:
        await started.add("on-demand", "a", "b", "b")
        started.add_volumes()
        yield started


@pytest.fixture(scope="session")
def cluster(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory, nodes: Nodes | None) -> Cluster:
    context = CONTEXT if nodes else pytestconfig.getoption("--context")
    if not context:
        pytest.exit("name the cluster with --context; the current context is never used", pytest.ExitCode.USAGE_ERROR)
    folder = tmp_path_factory.mktemp("values")
    return Cluster(context, pytestconfig.getoption("--values"), folder, tag=pytestconfig.getoption("--tag"))


@pytest.fixture
def report(record_property: Callable[[str, object], None]) -> Report:
    """Add a line to the end of the run's output. Times depend on the machine, so they are reported and not asserted."""
    return partial(record_property, "report")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for outcome in ("passed", "failed"):
        for test in terminalreporter.getreports(outcome):
            for _, line in test.user_properties:
                terminalreporter.write_line(f"{test.head_line}: {line}")
