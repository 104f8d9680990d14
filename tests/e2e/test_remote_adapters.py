"""One worker serves its server's base model and LoRA adapters. An adapter's answers run only where the adapter is."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from segue_cli.admin_client import describe
from segue_cli.embedded.polling import poll
from segue_worker.models.tiny import write_tiny_without_weights
from tests.e2e.support import kill, print_log, random_prompt, withhold
from tests.e2e.test_remote import MAX_WITHHELD_TOKENS, REPORT_HITS, TIMEOUT_S, VOCABULARY, deploy_remote
from tests.e2e.test_remote_faults import in_front_of, set_no_coverage_wait
from tests.services.worker.engines.remote.scripted_server import ScriptedServer, listening
from tests.support.answer_kinds import ChatStream
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, Deployment
from tests.support.engines import VLLM_036, VLLM_BLOCK_SIZE
from tests.support.output_gate import OutputGate
from tests.support.random_models import write_model_with_vocabulary, write_random_adapter
from tests.support.streams import RecordedStream, record_stream
from tests.support.vllm_server import vllm_servers

pytestmark = pytest.mark.slow

ADAPTERS = ("sql", "poems")
HELD_AT = 20


async def test_an_adapters_stream_passes_over_a_server_without_it(tmp_path: Path) -> None:
    write_tiny_without_weights(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    adapters = {"sql": "/adapters/sql"}
    async with (
        listening(ScriptedServer(tokenizer, str(tmp_path), adapters=adapters)) as first,
        listening(ScriptedServer(tokenizer, str(tmp_path))) as without_adapter,
        listening(ScriptedServer(tokenizer, str(tmp_path), adapters=adapters)) as last,
        in_front_of(tmp_path, [first.url, without_adapter.url, last.url], RELAXED_ROUTER_SETTINGS) as front,
    ):
        deployment = front.deployment
        for server in (first, without_adapter, last):
            server.automatic = False
        first_worker, _, last_worker = deployment.cluster.workers

        async def kill_first_server(_stream: object) -> None:
            first.kill()

        await withhold(deployment, last_worker)
        fields = {"model": "sql", "max_tokens": 2}
        answer = asyncio.create_task(record_stream(deployment, random_prompt(20, seed=0), fields, kill_first_server))
        call = await first.calls.get()
        await withhold(deployment, last_worker, resume=True)
        call.tokens(ord("a"))
        resumed_call = await last.calls.get()
        resumed_call.finish(ord("b"))

        stream = await answer
        stream.assert_complete()
        assert (call.body["model"], resumed_call.body["model"]) == ("sql", "sql")
        assert stream.served["workers"] == [first_worker, last_worker]
        assert without_adapter.calls.empty()


@pytest.mark.long
async def test_a_lost_adapter_is_refused_until_it_is_back_and_interrupts_no_other_stream(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_tiny_without_weights(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    adapters = {"sql": "/adapters/sql"}
    set_no_coverage_wait(1.0, tmp_path, monkeypatch)
    async with (
        listening(ScriptedServer(tokenizer, str(tmp_path), adapters=adapters)) as server,
        in_front_of(tmp_path, [server.url], RELAXED_ROUTER_SETTINGS) as front,
    ):
        deployment = front.deployment
        (worker,) = deployment.cluster.workers.values()
        server.automatic = False

        def send(model: str) -> asyncio.Task[RecordedStream]:
            fields = {"model": model, "max_tokens": 2}
            return asyncio.create_task(record_stream(deployment, random_prompt(20, seed=0), fields))

        base_answer = send(deployment.model)
        base_call = await server.calls.get()
        base_call.tokens(ord("a"))

        # The server stays full, so the adapter's request is in the router's queue when the adapter vanishes.
        queued = send("sql")
        (await server.calls.get()).refuse_as_full()
        server.adapters = {}
        async for _ in poll("the adapter's request has ended"):
            if queued.done():
                break
            if not server.calls.empty():
                server.calls.get_nowait().refuse_as_full()
        for refused in (await queued, await send("sql")):
            assert refused.status == 503 and "no worker can be reached" in refused.errors[0], refused.errors
        assert len((await describe(worker.target)).observation.models) == 1

        server.automatic = True
        server.adapters = adapters
        async for _ in poll("the adapter is served again"):
            if (await send("sql")).status == 200:
                break
        base_call.finish(ord("b"))
        (await base_answer).assert_complete()
        assert (await base_answer).served["attempts"] == 1 and front.restarts == [0]


def answers_of(deployment: Deployment) -> dict[str, ChatStream]:
    fields = {"max_tokens": 2 * HELD_AT, "ignore_eos": True}
    return {name: ChatStream({"model": name, **fields}) for name in (deployment.model, *ADAPTERS)}


async def assert_no_prefix_is_shared(deployment: Deployment) -> None:
    prompt = random_prompt(300, seed=1)
    for name in (deployment.model, *ADAPTERS):
        streams = [await record_stream(deployment, prompt, {"model": name, "max_tokens": 1}) for _ in range(2)]
        cached_tokens = [stream.usages[0]["prompt_tokens_details"]["cached_tokens"] for stream in streams]
        assert cached_tokens == [0, len(prompt) // VLLM_BLOCK_SIZE * VLLM_BLOCK_SIZE], name


@pytest.mark.vllm
async def test_a_base_model_and_two_adapters_survive_a_kill(tmp_path: Path) -> None:
    """On a CPU, vLLM 0.32 would apply an adapter to the base model's requests in the same batch."""
    model = write_model_with_vocabulary(tmp_path / "base", VOCABULARY)
    modules = [f"{name}={write_random_adapter(tmp_path / name, model, seed)}" for seed, name in enumerate(ADAPTERS)]
    lora = ("--enable-lora", "--max-loras=2", "--max-lora-rank=8", "--lora-modules", *modules)
    gate = OutputGate(tmp_path / "gate")
    async with (
        vllm_servers(VLLM_036, model, 2, REPORT_HITS, *lora, sink=print_log) as servers,
        vllm_servers(VLLM_036, model, 1, sink=print_log) as (without_adapters,),
    ):
        with gate.on_all_workers():
            async with deploy_remote(str(model), [*servers, without_adapters]) as cluster:
                await cluster.wait_until_healthy()
                first, second, third = cluster.cluster.workers
                await withhold(cluster, second)
                await withhold(cluster, third)
                await assert_no_prefix_is_shared(cluster)

                # Beside another request, this one could crash the server.
                scored = {"model": "sql", "prompt": "a b c", "echo": True, "logprobs": 1, "max_tokens": 1}
                refusal = await cluster.http.post(cluster.cluster.base_url + "/completions", json=scored)
                assert refusal.status_code == 400 and "prompt logprobs" in refusal.text

                undisturbed = answers_of(cluster)
                for answer in undisturbed.values():
                    await answer.run(cluster)
                assert len({tuple(answer.tokens[HELD_AT:]) for answer in undisturbed.values()}) == 3

                answers = answers_of(cluster)
                gate.hold_at(HELD_AT, first)
                async with asyncio.TaskGroup() as tasks:
                    runs = {name: tasks.create_task(answer.run(cluster)) for name, answer in answers.items()}
                    async for _ in poll("every answer has reached the gate", TIMEOUT_S):
                        if all(len(answer.tokens) > HELD_AT - MAX_WITHHELD_TOKENS for answer in answers.values()):
                            break
                    # At first, the only server left is the one without adapters.
                    await withhold(cluster, third, resume=True)
                    await kill(servers[0].child)
                    await runs[cluster.model]
                    assert not any(runs[name].done() for name in ADAPTERS)
                    await withhold(cluster, second, resume=True)

    for name, answer in answers.items():
        successor = second if name in ADAPTERS else third
        assert [attempt["worker"] for attempt in answer.served["attempt_details"]] == [first, successor], name
        assert answer.tokens == undisturbed[name].tokens, name
