"""The liveness probe of the chart's vLLM sidecar, run as rendered against stand-ins for the server and the worker."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from tests.k8s.rendering import Object
from tests.k8s.test_stock_vllm import pod_of, server

pytestmark = pytest.mark.slow

NO_RESPONSE = 0
LOADED_FILE = "/dev/shm/segue_loaded"


@cache
def sidecar() -> Object:
    return server(pod_of({"name": "a/b", "args": "-dp 2"}))


@contextmanager
def stand_in(*statuses: int) -> Iterator[tuple[str, list[Object]]]:
    """Yield the port of a server that answers with these statuses in turn, and the requests that it gets."""
    remaining = list(statuses)
    requests: list[Object] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
            requests.append({"path": self.path, "rank": self.headers["X-data-parallel-rank"], **body})
            status = remaining.pop(0)
            if status != NO_RESPONSE:
                self.send_response(status)
                self.end_headers()

        def do_POST(self) -> None:
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        thread = threading.Thread(target=http.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield str(http.server_port), requests
        finally:
            http.shutdown()
            thread.join()


@pytest.fixture
def loaded(tmp_path: Path) -> Path:
    """The file which records that the server has loaded."""
    (tmp_path / "segue_loaded").touch()
    return tmp_path / "segue_loaded"


def passes(loaded: Path, vllm_port: str, worker_port: str) -> bool:
    replacements = {"python3": sys.executable, LOADED_FILE: str(loaded), "8000": vllm_port, "9100": worker_port}
    command = [replacements.get(word, word) for word in sidecar()["livenessProbe"]["exec"]["command"]]
    assert str(loaded) in command
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert "Traceback" not in result.stderr
    return result.returncode == 0


def test_a_ready_workers_server_is_alive_without_waiting_in_its_queue(loaded: Path) -> None:
    with stand_in() as (vllm, completions), stand_in(200) as (worker, checks):
        assert passes(loaded, vllm, worker)
    assert not completions and checks == [{"path": "/readyz", "rank": None}]


@pytest.mark.parametrize("readiness", [503, NO_RESPONSE])
@pytest.mark.parametrize(("last_rank", "is_alive"), [(200, True), (400, True), (500, False), (NO_RESPONSE, False)])
def test_without_a_ready_worker_every_rank_must_answer(
    loaded: Path, readiness: int, last_rank: int, is_alive: bool
) -> None:
    with stand_in(200, last_rank) as (vllm, completions), stand_in(readiness) as (worker, _):
        assert passes(loaded, vllm, worker) == is_alive
    request = {"path": "/v1/completions", "model": "a/b", "prompt": [1], "max_tokens": 1, "temperature": 0}
    assert completions == [request | {"rank": "0"}, request | {"rank": "1"}]


def test_a_restarted_server_has_no_time_limit_until_it_has_loaded(loaded: Path) -> None:
    cleanup, _, _ = sidecar()["command"][2].replace("/dev/shm", str(loaded.parent)).partition("exec vllm")
    subprocess.run(["sh", "-c", cleanup], check=True)
    with stand_in(NO_RESPONSE, 503, 200, NO_RESPONSE) as (vllm, requests), stand_in(503) as (worker, _):
        assert [passes(loaded, vllm, worker) for _ in range(4)] == [True, True, True, False]
    assert [request["path"] for request in requests] == ["/health", "/health", "/health", "/v1/completions"]
    assert "startupProbe" not in sidecar(), "the worker must answer Prometheus while the server loads"


@pytest.mark.parametrize(("settings", "limit_s"), [({}, 600), ({"engine_timeout_s": 900}, 1_800)])
def test_a_server_gets_more_time_than_its_worker_allows_for_a_test_prompt(settings: Object, limit_s: int) -> None:
    pod = pod_of({"settings": settings})
    probe = server(pod)["livenessProbe"]
    assert probe["periodSeconds"] * probe["failureThreshold"] == limit_s > pod.settings().effective_engine_timeout_s
    assert probe["terminationGracePeriodSeconds"] == 30, "a hung server ignores SIGTERM"
