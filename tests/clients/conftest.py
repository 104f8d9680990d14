"""Unmodified third-party clients against one live cluster. Run these tests with `make test-clients`."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.clients.scenarios import MODEL
from tests.clients.server import segue_up

# Keep the clients from contacting their makers' servers.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--segue", default="segue", help="The `segue` executable that starts the cluster.")
    parser.addoption("--server", help=f"Use a running server of {MODEL}, such as http://127.0.0.1:8000.")


@pytest.fixture(scope="session")
def server(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The cluster's URL, without `/v1`."""
    url = pytestconfig.getoption("--server")
    if url:
        yield url
        return
    with segue_up(pytestconfig.getoption("--segue"), MODEL, tmp_path_factory.mktemp("state")) as url:
        yield url


@pytest.fixture(autouse=True)
def point_clients_at_server(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The base URL and a placeholder key are all the configuration that the clients get."""
    monkeypatch.setenv("OPENAI_BASE_URL", f"{server}/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    monkeypatch.setenv("ANTHROPIC_BASE_URL", server)
    monkeypatch.setenv("ANTHROPIC_API_KEY", "none")
