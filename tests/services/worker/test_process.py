"""Worker processes against a real catalog: startup, signals, restarts and duplicate ids."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from segue.contracts.v1 import worker_pb2, worker_pb2_grpc
from segue.service.settings_loader import load
from segue_worker.settings import WorkerSettings
from tests.services.worker.harness import (
    DIRECT_NEW_TOKENS,
    TIMEOUT_S,
    generate_request,
)
from tests.services.worker.processes import Process, list_endpoints, wait_for_endpoint, worker_process
from tests.support.paths import REPO_ROOT


async def test_a_worker_registers_serves_and_deregisters_on_sigterm(catalog: Process, launch) -> None:
    worker = await launch(worker_process(catalog, served_model_name="parrot"))
    worker_id = worker.settings["worker_id"]
    endpoint = await wait_for_endpoint(catalog, worker_id)
    assert endpoint.address == worker.target
    async with grpc.aio.insecure_channel(worker.target) as channel:
        stub = worker_pb2_grpc.WorkerStub(channel)
        responses = [response async for response in stub.Generate(generate_request([1, 2, 3], tenant_salt=""))]
        assert responses[-1].result.usage.generated_tokens == DIRECT_NEW_TOKENS
        assert (await stub.Describe(worker_pb2.DescribeRequest())).endpoint.epoch == endpoint.epoch > 0
    metrics = await asyncio.to_thread(worker.http_get, "/metrics")
    for sample in ('results_total{status="completed"} 1', "prefilled_tokens_total 3", "registered 1", "pages{"):
        assert f"segue_worker_{sample}" in metrics
    assert await worker.exit_code(signal.SIGTERM) == 0, worker.output
    assert worker_id not in await list_endpoints(catalog)


@pytest.mark.slow
async def test_a_drained_worker_is_unready_and_keeps_running(catalog: Process, launch) -> None:
    worker = await launch(worker_process(catalog))
    async with grpc.aio.insecure_channel(worker.target) as channel:
        assert (await worker_pb2_grpc.WorkerStub(channel).Drain(worker_pb2.DrainRequest())).clean
        health = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
    assert health.status == health_pb2.HealthCheckResponse.NOT_SERVING
    assert not await asyncio.to_thread(worker.ready)
    assert await worker.exit_code(signal.SIGTERM) == 0, worker.output


@pytest.mark.slow
async def test_a_worker_killed_by_a_prompt_restarts_with_a_larger_epoch(
    catalog: Process, launch, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    crash_log = tmp_path / "crashes"
    monkeypatch.setenv("PYTHONPATH", str(REPO_ROOT / "tests/support/poison"), prepend=os.pathsep)
    monkeypatch.setenv("POISON_LOG", str(crash_log))
    kills_in_prefill = [400, 1, 0]  # The poison prefix and its mode 1, as tests/support/poison describes them.
    worker = await launch(worker_process(catalog, worker_id="crashing"))
    first_epoch = (await wait_for_endpoint(catalog, "crashing")).epoch
    async with grpc.aio.insecure_channel(worker.target) as channel:
        stub = worker_pb2_grpc.WorkerStub(channel)
        harmless = [response async for response in stub.Generate(generate_request([7, 8, 1, 9]))]
        assert harmless[-1].result.usage.generated_tokens == DIRECT_NEW_TOKENS
        with pytest.raises(grpc.aio.AioRpcError) as failure:
            async for response in stub.Generate(generate_request(kills_in_prefill)):
                assert not response.delta.tokens
    assert failure.value.code() is grpc.StatusCode.UNAVAILABLE
    assert await worker.exit_code() == -signal.SIGKILL
    assert len(crash_log.read_text().splitlines()) == 1
    await launch(worker)
    await wait_for_endpoint(catalog, "crashing", min_epoch=first_epoch + 1)


@pytest.mark.slow
async def test_a_duplicate_id_makes_the_older_process_exit(catalog: Process, launch) -> None:
    older = await launch(worker_process(catalog, worker_id="shared"))
    epoch = (await wait_for_endpoint(catalog, "shared")).epoch
    newer = await launch(worker_process(catalog, worker_id="shared"))
    assert await older.exit_code() == 1
    assert "duplicate worker id 'shared'" in older.output
    assert (await wait_for_endpoint(catalog, "shared", min_epoch=epoch + 1)).address == newer.target


@pytest.mark.slow
def test_an_echo_worker_does_not_import_torch_or_the_s3_client() -> None:
    program = """
import asyncio, sys
from tests.services.worker.harness import connect, running

async def main():
    async with running() as worker, connect(worker) as router:
        assert (await router.generate((1, 2, 3), 4)).usage.generated_tokens == 4

asyncio.run(main())
assert not {"torch", "transformers", "safetensors", "minio"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], cwd=REPO_ROOT, timeout=TIMEOUT_S, check=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"lanes": "0"}, ["SEGUE_WORKER_LANES", "0"]),
        ({"lanes": "8", "max_num_batched_tokens": "8"}, ["max_num_batched_tokens", "8 lanes"]),
        ({"kv_cache_byte": "1GiB"}, ["SEGUE_WORKER_KV_CACHE_BYTES"]),
        ({"s3_endpoint": "nonsense", "advertise": "no-port"}, ["http://HOST:PORT", "SEGUE_WORKER_ADVERTISE"]),
        (
            {"tool_call_parser": "qwen", "aliases": "gpt-*,claude-*-6", "tokenizer": "missing.json"},
            ["'qwen3_coder'", "'claude-*-6': expected", "SEGUE_WORKER_TOKENIZER"],
        ),
    ],
)
async def test_invalid_settings_fail_startup_with_a_remedy(settings: dict[str, str], expected: list[str]) -> None:
    process = Process("worker", {"engine": "echo", **settings}).start()
    assert await process.exit_code() == 2
    for text in expected:
        assert text in process.output


def test_page_size_can_be_given_as_text() -> None:
    assert load(WorkerSettings, ["--page-size", "32"], {}).page_size == 32
    assert load(WorkerSettings, [], {"SEGUE_WORKER_PAGE_SIZE": "64"}).page_size == 64
