"""On vLLM, KV cache restored from each tier gives plain vLLM's greedy tokens, and its prefill is really skipped.

Each model runs in two workers, from different paths: one with an SSD tier and one with a RAM tier. Every test holds the
same conversation for a new tenant.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, DynamicCache

from segue.continuation.objects import view_object
from segue.controller.catalog_facts import ChunkEntry
from segue.controller.protocol import Sampling, Tier
from segue.s3.settings import S3Config
from segue_cli.embedded.models import DEMO_MODEL, default_cache
from segue_worker.engines.native.model.families import FAMILIES
from segue_worker.engines.vllm.engine import VllmEngine
from segue_worker.engines.vllm.factory import load_vllm_engine
from segue_worker.engines.vllm.host import protocol
from segue_worker.models.source import resolve
from segue_worker.settings import WorkerSettings
from tests.services.worker.exactness.model_worker import DEFAULT_SETTINGS, TIMEOUT_S, ModelWorker, Turn, serve
from tests.services.worker.harness import until
from tests.services.worker.kv_transfer.support.faults import RawBucket, corrupt
from tests.support.engines import DEVICE, VLLM_BLOCK_SIZE, VLLM_PYTHON, plain_vllm_environment, vllm_settings
from tests.support.processes import run_command
from tests.support.prompts import PromptGenerator
from tests.support.random_models import quantize_to_int8, write_random_model

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

# Decoding completes the third chunk and a tail.
PROMPT_TOKENS, NEW_TOKENS, STORED_TOKENS = 765, 38, 800
MAX_CONTEXT, CACHE_BYTES, GPU_SHARE = 1024, 128 << 20, 0.2
GREEDY = Sampling(logprobs=1)

Chain = tuple[ChunkEntry, ...]


@dataclass(frozen=True)
class Case:
    """A random model with this `config`, or SmolLM2 without one. `groups` counts cache groups by layer group."""

    groups: dict[str, int]
    config: dict[str, Any] = field(default_factory=dict)
    ranks: int = 1
    int8: bool = False
    compiled: bool = False


CASES = {
    "smollm2": Case({"full-kv3-d64-float32": 1}),
    # vLLM compiles by default. The reference still runs eagerly.
    "smollm2-compiled": Case({"full-kv3-d64-float32": 1}, compiled=True),
    "sliding-window": Case(
        {"w300-kv2-d32-float32": 3, "full-kv2-d32-float32": 1},
        {
            "model_type": "gemma3_text",
            "sliding_window": 300,
            "query_pre_attn_scalar": 8,
            "num_hidden_layers": 7,
            "layer_types": ["full_attention" if layer in (2, 5) else "sliding_attention" for layer in range(7)],
        },
    ),
    "two-ranks": Case({"full-kv4-d32-float32": 1}, {"model_type": "llama", "num_key_value_heads": 4}, ranks=2),
    # The native engine refuses this family. All its layers have a window, and both ranks hold the only KV head.
    "starcoder2": Case(
        {"w300-kv1-d32-float32": 1},
        {"model_type": "starcoder2", "num_key_value_heads": 1, "sliding_window": 300},
        ranks=2,
    ),
    "int8": Case({"full-kv2-d32-float32": 1}, {"model_type": "llama"}, int8=True),
}
assert "starcoder2" not in FAMILIES


class VllmWorker(ModelWorker):
    engine: VllmEngine

    async def wait_idle(self) -> None:
        await until(lambda: self.interpreter.idle and not self.storage.checkpointer.status().pending)
        await until(lambda: self.engine.last_update.free_blocks == self.engine.process.ready.total_blocks)

    async def evict_all(self) -> None:
        await self.wait_idle()
        await self.engine.process.write(protocol.encode(protocol.Ping(clear_cache=True)))
        await until(lambda: not self.engine.stats().largest_group.resident)


@dataclass
class Conversation:
    """Two messages, and plain vLLM's answers to them."""

    messages: list[list[int]]
    answers: list[dict[str, list]]

    async def begin(self, worker: VllmWorker) -> tuple[Turn, Chain]:
        turn = await worker.submit(self.messages[0], NEW_TOKENS, sampling=GREEDY)
        assert turn.output == self.answers[0]["tokens"]
        return turn, await worker.wait_until_stored(turn)

    async def resume(self, worker: VllmWorker, first: Turn, chain: Chain, tier: Tier, end: int = STORED_TOKENS) -> None:
        """Check that the second turn restores `end` tokens from `tier`, computes only the rest, and is exact."""
        before = worker.engine.stats().prefilled_tokens
        turn = await worker.follow_up(first, self.messages[1], NEW_TOKENS, chain=chain, sampling=GREEDY)
        assert [(part.tier, part.tokens) for part in turn.usage.restored_by_tier] == [(tier, end)]
        scheduled = worker.engine.stats().prefilled_tokens - before
        assert scheduled == turn.usage.computed_tokens == len(turn.request.tokens) - end
        assert turn.output == self.answers[1]["tokens"]
        assert [entry.logprob for entry in turn.logprobs] == pytest.approx(self.answers[1]["logprobs"], abs=1e-3)
        await worker.wait_idle()


@pytest.fixture(scope="module", params=CASES)
def case(request: pytest.FixtureRequest) -> Case:
    case = CASES[request.param]
    if DEVICE == "cuda" and (case.int8 or torch.cuda.device_count() < case.ranks):
        pytest.skip(f"unsupported here: needs {'int8 kernels for float32' if case.int8 else 'two GPUs'}")
    if case.compiled and DEVICE == "cuda":
        pytest.skip("on a GPU, all the other cases are compiled too")
    if case.compiled and not shutil.which(os.environ.get("CXX", "g++")):
        pytest.skip("unsupported here: needs a C++ compiler")
    return case


@pytest.fixture(scope="module")
def model(case: Case, tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not case.config:
        return resolve(DEMO_MODEL, default_cache(), lambda *_: None)
    folder = write_random_model(tmp_path_factory.mktemp("model"), **case.config)
    if case.int8:
        quantize_to_int8(folder)
    return folder


@pytest.fixture(scope="module")
async def conversation(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Conversation:
    text, file = PromptGenerator(model, seed=17), tmp_path_factory.mktemp("plain") / "task.json"
    messages = [text.prompt(PROMPT_TOKENS), text.continuation(20)]
    options = {
        "model": str(model),
        "dtype": "float32",
        "block_size": VLLM_BLOCK_SIZE,
        "max_model_len": MAX_CONTEXT,
        "max_num_batched_tokens": 256,
        "max_num_seqs": 4,
        "kv_cache_memory_bytes": CACHE_BYTES,
        "gpu_memory_utilization": GPU_SHARE,
    }
    file.write_text(json.dumps({"options": options, "messages": messages, "new_tokens": NEW_TOKENS}))
    environment = plain_vllm_environment() | {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
    script = Path(__file__).with_name("plain_vllm.py")
    result = await run_command([VLLM_PYTHON, str(script), str(file)], TIMEOUT_S, env=environment)
    assert result.code == 0, result.output
    answers = json.loads(file.read_text())
    assert len(set(answers[1]["tokens"])) > 8, "a repetitive answer could hide a wrong KV cache"
    return Conversation(messages, answers)


@pytest.fixture(scope="module")
async def workers(case, model, catalog, s3_settings, tmp_path_factory) -> AsyncIterator[dict[Tier, VllmWorker]]:
    """The two workers, by their local tier."""
    scratch = tmp_path_factory.mktemp("workers")
    moved = shutil.copytree(model, scratch / "moved", copy_function=os.symlink)
    common = (
        DEFAULT_SETTINGS | s3_settings | vllm_settings(f"--tensor-parallel-size {case.ranks}", compiled=case.compiled)
    )
    common |= {"catalog": catalog.target, "max_context": MAX_CONTEXT, "max_num_batched_tokens": 256, "lanes": 4}
    common |= {"kv_cache_bytes": CACHE_BYTES, "gpu_memory_utilization": GPU_SHARE}
    async with AsyncExitStack() as stack:
        if case.compiled:
            stack.enter_context(pytest.MonkeyPatch.context()).setenv("VLLM_CACHE_ROOT", str(scratch / "cache"))

        async def start(**overrides: Any) -> VllmWorker:
            settings = WorkerSettings(**common | overrides)
            engine = await load_vllm_engine(settings)
            return await stack.enter_async_context(serve(VllmWorker, settings, engine, stores=True))

        async with asyncio.TaskGroup() as tasks:
            with_ssd = tasks.create_task(start(model=str(model), chunk_dir=scratch / "chunks"))
            with_ram = tasks.create_task(start(model=str(moved), ram_bytes="256MiB"))
        if case.compiled:
            graphs = (scratch / "cache/torch_compile_cache").rglob("*")
            assert any(path.is_file() for path in graphs), "vLLM did not compile the model"
        yield {Tier.SSD: with_ssd.result(), Tier.RAM: with_ram.result()}


@pytest.fixture
def bucket(s3_server) -> RawBucket:
    return RawBucket(S3Config(s3_server.endpoint, s3_server.bucket, s3_server.access_key, s3_server.secret_key))


def test_both_workers_describe_the_same_model(case, workers) -> None:
    first, second = (worker.engine for worker in workers.values())
    assert first.describe().model == second.describe().model
    description = first.process.ready.model
    assert {name: len(indices) for name, indices in description.cache_groups.items()} == case.groups
    assert description.variant.attention.endswith(f"-tp{case.ranks}")
    assert description.variant.quant == ("compressed-tensors" if case.int8 else "none")


@pytest.mark.parametrize("tier", [Tier.RAM, Tier.SSD], ids=["ram", "ssd"])
async def test_from_a_local_tier_after_eviction(workers, conversation, tier: Tier) -> None:
    first, chain = await conversation.begin(workers[tier])
    await workers[tier].evict_all()
    await conversation.resume(workers[tier], first, chain, tier)


async def test_from_a_peer(workers, conversation) -> None:
    origin, reader = workers.values()
    first, chain = await conversation.begin(origin)
    await conversation.resume(reader, first, await reader.only_at_peer(chain, origin), Tier.PEER)


async def test_from_the_object_store_in_the_stored_format(case, model, workers, conversation, bucket) -> None:
    origin, reader = workers.values()
    first, chain = await conversation.begin(origin)
    await conversation.resume(reader, first, chain, Tier.OBJECT)
    if not case.int8:
        # A round trip alone would also pass if layers, heads or tokens were stored in the wrong order.
        objects = [(entry, bucket.read(receipt.key)) for entry in chain for receipt in entry.chunk.receipts]
        assert len(objects) == len(chain) * len(case.groups)
        await asyncio.to_thread(assert_kv_of_transformers, model, first.tokens, objects)


async def test_a_corrupt_chunk_is_recomputed(workers, conversation, bucket) -> None:
    origin, reader = workers.values()
    first, chain = await conversation.begin(origin)
    key, before = chain[2].chunk.receipts[0].key, reader.storage.counts.restore.corrupt
    bucket.write(key, corrupt(bucket.read(key)))
    await conversation.resume(reader, first, chain, Tier.OBJECT, end=chain[2].chunk.start)
    assert reader.storage.counts.restore.corrupt == before + 1


@torch.inference_mode()
def assert_kv_of_transformers(model: Path, tokens: list[int], objects: list[tuple[ChunkEntry, bytes]]) -> None:
    cache, reference = DynamicCache(), AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    reference(torch.tensor([tokens]), cache=cache, logits_to_keep=1)
    for entry, body in objects:
        view = view_object(body)
        for layer in view.group.layers:
            for kind, states in (("k", cache.layers[layer].keys), ("v", cache.layers[layer].values)):
                expected = states[0, :, entry.chunk.start : entry.chunk.end].transpose(0, 1)
                torch.testing.assert_close(torch.tensor(view.array(f"{kind}.{layer}")), expected, atol=0.01, rtol=0)
