"""Unmodified third-party clients against one live cluster. Run these tests with `make test-clients`."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.clients.scenarios import MODEL

# Keep the clients from contacting their makers' servers.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--segue", default="segue", help="The `segue` executable that starts the cluster.")
    parser.addoption("--server", help=f"Use a running server of {MODEL}, such as http://127.0.0.1:8000.")


@pytest.fixture(scope="session")
def server(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The cluster's URL, without `/v1`."""
    if url := pytestconfig.getoption("--server"):
        yield url
        return
    flags = ["--model", MODEL, "--device", "cpu", "--workers", "1", "--port", "0"]
    command = [pytestconfig.getoption("--segue"), "up", *flags, "--state", tmp_path_factory.mktemp("state")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as up, ThreadPoolExecutor() as background:
        try:
            matches = (re.search(r"curl (http://\S+)/v1/", line) for line in up.stdout)
            match = next(filter(None, matches), None)
            assert match, "`segue up` exited before the cluster was ready"
            background.submit(up.stdout.read)  # A full pipe would block the command.
            yield match[1]
        finally:
            up.terminate()


@pytest.fixture(autouse=True)
def point_clients_at_server(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The base URL and a placeholder key are all the configuration that the clients get."""
    monkeypatch.setenv("OPENAI_BASE_URL", f"{server}/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    monkeypatch.setenv("ANTHROPIC_BASE_URL", server)
    monkeypatch.setenv("ANTHROPIC_API_KEY", "none")
