"""Workers in front of stock `vllm serve` processes: the API, tenants, long answers, a drain and a server's death."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from segue_cli.embedded.models import default_cache, prepare
from segue_cli.embedded.polling import poll
from segue_router.controller.handovers import CAUGHT_UP_TOKENS
from tests.e2e.support import print_log, random_prompt, run_segue
from tests.support.api_cases import CASES, MODEL, check_case
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, Deployment, deploy
from tests.support.engines import VLLM_032_V1, VLLM_036, VLLM_BLOCK_SIZE, VllmBuild, distinct
from tests.support.handovers import assert_arrived_warm, record_handed_over_stream
from tests.support.output_gate import OutputGate
from tests.support.random_models import write_random_model
from tests.support.router_client import Tenant, generate
from tests.support.streams import RecordedStream, StreamCallback, record_stream
from tests.support.vllm_server import VllmServer, vllm_servers

pytestmark = pytest.mark.vllm

REPORT_HITS = "--enable-prompt-tokens-details"
KILL_AFTER_DELTAS = 5


def deploy_remote(model: str, servers: Sequence[VllmServer]) -> AbstractAsyncContextManager[Deployment]:
    return deploy(
        model,
        engine="remote",
        engine_urls=[server.url for server in servers],
        worker_settings={"engine_timeout_s": "900", "startup_wait_s": "900"},
        router_settings=RELAXED_ROUTER_SETTINGS,
        sink=print_log,
    )


def numbers(count: int) -> dict[str, object]:
    """Return the request fields for a JSON array of `count` numbers."""
    schema = {"type": "array", "items": {"enum": list(range(100, 200))}, "minItems": count, "maxItems": count}
    response_format = {"type": "json_schema", "json_schema": {"name": "numbers", "schema": schema}}
    return {"max_tokens": 3_000, "response_format": response_format}


def kill_busy_server(deployment: Deployment, servers: Sequence[VllmServer]) -> StreamCallback:
    async def kill_once(stream: RecordedStream) -> None:
        if stream.deltas == KILL_AFTER_DELTAS:
            workers = list(deployment.cluster.workers.values())
            async for _ in poll("the answer is running"):
                if held := await deployment.held_resources():
                    break
            servers[[worker.name for worker in workers].index(held[0].partition(":")[0])].child.kill()

    return kill_once


async def assert_json_is_one_attempt(deployment: Deployment) -> None:
    stream = await record_stream(deployment, random_prompt(20, seed=1), numbers(10))
    stream.assert_complete()
    assert stream.served["attempts"] == 1
    assert (len(json.loads(stream.text)), stream.finish_reasons) == (10, ["stop"])


async def assert_tenants_share_no_cache(deployment: Deployment) -> None:
    """With several servers, the second request also shows that routing returns to the same one."""
    prompt = random_prompt(300, seed=2)
    for name in ("first", "second"):
        tenant = Tenant(name, deployment.cluster.tenant_secret)
        answers = [await generate(deployment.admin.router, deployment.model, tenant, prompt) for _ in range(2)]
        assert [answer.usage.cached_tokens for answer in answers] == [0, 300 // VLLM_BLOCK_SIZE * VLLM_BLOCK_SIZE]


async def assert_json_fails_clearly(deployment: Deployment, on_delta: StreamCallback) -> None:
    stream = await record_stream(deployment, random_prompt(20, seed=3), numbers(500), on_delta)
    (error,) = stream.errors
    assert "cannot resume its grammar" in error and not stream.finish_reasons
    assert stream.text.count("[") == 1


async def test_one_server(tmp_path: Path) -> None:
    folder = write_random_model(tmp_path / "model")
    async with (
        vllm_servers(VLLM_032_V1, folder, 1, REPORT_HITS, sink=print_log) as servers,
        deploy_remote(str(folder), servers) as deployment,
    ):
        await assert_json_is_one_attempt(deployment)
        await assert_tenants_share_no_cache(deployment)
        await assert_json_fails_clearly(deployment, kill_busy_server(deployment, servers))


@pytest.mark.slow
class TestSmolLM2:
    @pytest.fixture(scope="class")
    @staticmethod
    async def smollm2() -> AsyncIterator[Deployment]:
        folder = await prepare(MODEL, default_cache(), lambda _step, _fraction: None)
        arguments = (REPORT_HITS, f"--served-model-name={MODEL}")
        async with (
            vllm_servers(VLLM_032_V1, folder, 1, *arguments, sink=print_log) as servers,
            deploy_remote(MODEL, servers) as deployment,
        ):
            yield deployment

    @pytest.mark.parametrize("name", CASES)
    async def test_api_case(self, smollm2: Deployment, name: str) -> None:
        await check_case(smollm2, name, VLLM_BLOCK_SIZE)
        await smollm2.assert_no_leaks()

    async def test_purge_names_the_cache_that_it_cannot_reach(self, smollm2: Deployment) -> None:
        result = await run_segue(smollm2, "cache", "purge", "ab" * 16, "--yes")
        assert result.code == 0 and "cannot reach vLLM's own cache" in " ".join(result.output.split())


@pytest.mark.slow
@pytest.mark.parametrize("build", distinct(VLLM_032_V1, VLLM_036), ids=str, scope="class")
class TestTwoServers:
    @pytest.fixture(scope="class")
    @staticmethod
    def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
        return write_random_model(tmp_path_factory.mktemp("model"))

    @pytest.fixture(scope="class")
    @staticmethod
    async def servers(build: VllmBuild, folder: Path) -> AsyncIterator[list[VllmServer]]:
        async with vllm_servers(build, folder, 2, REPORT_HITS, sink=print_log) as servers:
            yield servers

    @pytest.fixture(scope="class")
    @staticmethod
    def gate(tmp_path_factory: pytest.TempPathFactory) -> OutputGate:
        return OutputGate(tmp_path_factory.mktemp("gate") / "gate")

    @pytest.fixture(scope="class")
    @staticmethod
    async def cluster(folder: Path, servers: list[VllmServer], gate: OutputGate) -> AsyncIterator[Deployment]:
        with gate.on_all_workers():
            async with deploy_remote(str(folder), servers) as deployment:
                yield deployment

    async def test_a_json_answer_is_one_attempt(self, cluster: Deployment) -> None:
        await assert_json_is_one_attempt(cluster)

    async def test_tenants_share_no_cache(self, cluster: Deployment) -> None:
        await assert_tenants_share_no_cache(cluster)

    async def test_logprobs_agree_between_the_output_and_a_scored_prompt(self, cluster: Deployment) -> None:
        async def logprobs(prompt: list[int], **fields: object) -> tuple[list[int], dict[str, list[object]]]:
            body = {"model": cluster.model, "prompt": prompt, "logprobs": 3, "ignore_eos": True, **fields}
            url = cluster.cluster.base_url + "/completions"
            answer = (await cluster.http.post(url, json=body, headers={"x-segue-token-ids": "1"})).json()
            return answer["segue"]["token_ids"], answer["choices"][0]["logprobs"]

        prompt = random_prompt(10, seed=4)
        tokens, generated = await logprobs(prompt, max_tokens=6, temperature=2)
        _, scored = await logprobs(prompt + tokens, max_tokens=1, echo=True)
        assert scored["token_logprobs"][10:16] == pytest.approx(generated["token_logprobs"], abs=1e-3)
        assert scored["top_logprobs"][10:16] == [pytest.approx(top, abs=1e-3) for top in generated["top_logprobs"]]

    async def test_a_cancelled_request_is_aborted(self, cluster: Deployment, servers: list[VllmServer]) -> None:
        async def total(metric: str) -> float:
            return sum([await server.metric(metric) for server in servers])

        async def disconnect(_stream: RecordedStream) -> None:
            raise ConnectionAbortedError

        before = await total("generation_tokens_total")
        fields = {"max_tokens": 4_000, "ignore_eos": True, "presence_penalty": 0.5}
        with pytest.raises(ConnectionAbortedError):
            await record_stream(cluster, random_prompt(20, seed=5), fields, disconnect)
        async for _ in poll("no server runs a request"):
            if not await total("num_requests_running"):
                break
        assert 0 < await total("generation_tokens_total") - before < 2_000
        await cluster.assert_no_leaks()

    async def test_a_draining_workers_stream_moves_to_a_warm_server(
        self, build: VllmBuild, cluster: Deployment, gate: OutputGate
    ) -> None:
        sampling = {"temperature": 1.5, "seed": 7} if build.runner == "v2" else {}
        fields = {"max_tokens": 60, "ignore_eos": True, **sampling}
        prompt = random_prompt(300, seed=7)
        moved = await record_handed_over_stream(cluster, gate, prompt, fields)
        await assert_arrived_warm(cluster, moved.request_id, moved.served, VLLM_BLOCK_SIZE + CAUGHT_UP_TOKENS)
        await cluster.wait_until_healthy()
        undisturbed = await record_stream(cluster, prompt, fields)
        assert undisturbed.served["attempts"] == 1
        assert moved.tokens == undisturbed.tokens
        await cluster.assert_no_leaks()

    async def test_a_stream_survives_its_server_and_the_worker_returns_with_it(
        self, build: VllmBuild, cluster: Deployment, servers: list[VllmServer]
    ) -> None:
        # Only the V2 runner's draws depend on the position alone.
        sampling = {"temperature": 1.5, "seed": 2**64 - 1} if build.runner == "v2" else {}
        count = 200 if build.version == "0.32" else 60
        fields = {"max_tokens": count, "min_tokens": count, "repetition_penalty": 1.25, **sampling}
        prompt = random_prompt(40, seed=6)
        undisturbed = await record_stream(cluster, prompt, fields)
        await cluster.assert_no_leaks()
        resumed = await record_stream(cluster, prompt, fields, kill_busy_server(cluster, servers))
        resumed.assert_complete()
        assert len(set(resumed.served["workers"])) == 2
        assert resumed.tokens == undisturbed.tokens and len(resumed.tokens) == count

        index = list(cluster.cluster.workers).index(resumed.served["workers"][0])
        await servers[index].child.wait_ended(60)
        servers[index] = await servers[index].start_again()
        await cluster.wait_until_healthy()
        # Another server could take the answer now, but it would begin the grammar anew.
        await assert_json_fails_clearly(cluster, kill_busy_server(cluster, servers))
