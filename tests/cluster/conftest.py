"""These tests install Segue into a real cluster, in namespaces that they create and delete (`make test-k8s`)."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.installation import Cluster


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--context", help="The kubectl context of the cluster. There is no default.")
    parser.addoption("--values", type=Path, help="Chart values that this cluster needs, such as its registry.")
    parser.addoption("--segue", type=Path, help="A `segue` that is installed without extras, instead of a new one.")


@pytest.fixture(scope="session")
def cluster(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    context = pytestconfig.getoption("--context")
    if not context:
        pytest.exit("name the cluster with --context; the current context is never used", pytest.ExitCode.USAGE_ERROR)
    return Cluster(context, pytestconfig.getoption("--values"), tmp_path_factory.mktemp("values"))
