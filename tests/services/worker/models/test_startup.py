"""A starting worker outlasts an outage of the hub, and answers probes and signals meanwhile."""

from __future__ import annotations

import asyncio
import signal
import socket
from pathlib import Path
from unittest.mock import Mock

import httpx2
import pytest
from huggingface_hub.errors import HfHubHTTPError, OfflineModeIsEnabled

from segue.backoff import Backoff
from segue.models.errors import ModelError
from segue_worker.models.startup import fetch_metadata
from segue_worker.settings import WorkerSettings
from tests.services.worker.harness import TIMEOUT_S
from tests.services.worker.processes import worker_process
from tests.support.hub import COMMIT, MODEL

# A repository without files. Its error about config.json shows that the lookup has succeeded.
EMPTY = Mock(sha=COMMIT, siblings=[])


def http_error(status: int) -> HfHubHTTPError:
    return HfHubHTTPError("failed", response=httpx2.Response(status, request=httpx2.Request("GET", "http://hub")))


@pytest.fixture
def look_up(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr("segue_worker.models.repository._BACKOFF", Backoff(initial_s=0, max_s=0))
    mock = Mock()
    monkeypatch.setattr("segue_worker.models.hub.HfApi.model_info", mock)
    return mock


async def test_an_outage_is_retried(look_up: Mock, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    look_up.side_effect = [*[httpx2.ConnectError("refused"), http_error(503), http_error(429)] * 5, EMPTY]
    with pytest.raises(ModelError, match=r"has no config\.json"):
        await fetch_metadata(WorkerSettings(model=MODEL, cache_dir=tmp_path, startup_wait_s=86_400))
    assert "waiting for the model's source" in caplog.text


async def test_the_wait_ends_after_startup_wait_s(look_up: Mock, tmp_path: Path) -> None:
    look_up.side_effect = http_error(503)
    with pytest.raises(ModelError, match="HTTP 503"):
        await fetch_metadata(WorkerSettings(model=MODEL, cache_dir=tmp_path, startup_wait_s=0.01))


@pytest.mark.parametrize("error", [*map(http_error, (400, 401, 404)), OfflineModeIsEnabled()])
async def test_other_errors_fail_at_once(look_up: Mock, tmp_path: Path, error: Exception) -> None:
    look_up.side_effect = [error, EMPTY]
    with pytest.raises(ModelError):
        await fetch_metadata(WorkerSettings(model=MODEL, cache_dir=tmp_path, startup_wait_s=86_400))
    assert look_up.call_count == 1


@pytest.mark.slow
async def test_a_silent_hub_delays_neither_probes_nor_sigterm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = tmp_path / "python"  # A stand-in for vLLM spares the import of PyTorch.
    python.write_text("#!/bin/sh\nexec sleep 600\n")
    python.chmod(0o755)
    settings = {"engine": "vllm", "vllm_python": str(python), "model": MODEL, "cache_dir": str(tmp_path)}
    # A lookup that outlives the test stands for a long download.
    (tmp_path / "sitecustomize.py").write_text("from segue_worker.models import hub\nhub._LOOKUP_TIMEOUT_S = 3_600\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    with socket.create_server(("127.0.0.1", 0)) as hub:
        hub.settimeout(TIMEOUT_S)
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.getsockname()[1]}")
        worker = worker_process(Mock(target="127.0.0.1:9"), **settings).start()
        try:
            with (await asyncio.to_thread(hub.accept))[0]:
                assert await asyncio.to_thread(worker.http_get, "/healthz") == "ok\n"
                assert await worker.exit_code(signal.SIGTERM) == 0, worker.output
        finally:
            worker.stop()
