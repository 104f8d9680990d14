"""No load or capture shares a block with a step in flight, while conversations evict each other from a small cache."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest

from tests.support.paper_gpu import families, servers
from tests.support.paper_gpu.families import Family
from tests.support.paper_gpu.workloads import checked_answer, text

pytestmark = pytest.mark.timeout(900)

CONVERSATIONS = 14
TURNS = 4
DRAFTS = "--speculative-config.method=mtp --speculative-config.num_speculative_tokens=2"
# Each has a family and further flags. DeepSeek V4's recipe already has a drafter.
CASES = {
    "full attention": (families.QWEN3_8B, "--kv-cache-memory-bytes 1G"),
    "sliding windows": (families.GEMMA4, "--kv-cache-memory-bytes 2G"),
    "compressed MLA with drafts": (families.DEEPSEEK_V4, "--kv-cache-memory-bytes 1000M"),
    "compressed MLA with DSpark": (families.DEEPSEEK_V4_DSPARK, "--kv-cache-memory-bytes 1000M"),
    "recurrent state": (families.QWEN3_5_27B, "--kv-cache-memory-bytes 2G"),
    "recurrent state with drafts": (families.QWEN3_5_27B, f"--kv-cache-memory-bytes 3G {DRAFTS}"),
}

# With async scheduling, a finished request is still part of the next step. vLLM and the host both keep its blocks until
# that step has ended, and either would suffice.
FREE_BLOCKS_AT_ONCE = """
from segue_worker.engines.vllm.host import connector

create_config = connector.KVTransferConfig
connector.KVTransferConfig = lambda **fields: create_config(**fields | {"kv_role": "kv_producer"})
connector.PassiveConnector.request_finished_all_groups = lambda *_: (False, None)
"""


async def count_races(folder: Path, family: Family, flags: str, fault: str = "") -> Counter[str]:
    """Hold conversations that continue from storage, and return the GPU's totals."""
    flags = f"{family.flags} --max-model-len 6144 --max-num-batched-tokens 1024 --max-num-seqs 8 {flags}"
    options = servers.GpuOptions(detects_races=True, moves_bytes=False, host_patch=fault)
    async with servers.segue(family.write(folder), family.gpu, flags, stores=True, options=options) as server:

        async def converse(source: random.Random) -> None:
            history = text(source.choice((300, 900)), source)
            for _ in range(TURNS):
                history += text(source.choice((5, 60, 700)), source, source.choice((2, 9, 30)))
                history += await server.generate(history, restore=True)

        await asyncio.gather(*(converse(random.Random(seed)) for seed in range(CONVERSATIONS)))
        await server.wait_idle()
        await checked_answer(server, text(8, random.Random(-1)))  # Its step reports the last copies.
        assert server.engine.stats().evicted_pages["unknown"]
    assert server.gpu.totals["load_overlaps"] and server.gpu.totals["capture_overlaps"]
    return server.gpu.totals


@pytest.mark.parametrize("case", CASES)
async def test_copies_overlap_steps_without_a_race(case: str, tmp_path: Path) -> None:
    totals = await count_races(tmp_path, *CASES[case])
    assert totals["races"] == 0


async def test_control_blocks_that_are_freed_before_their_last_step_cause_races(tmp_path: Path) -> None:
    totals = await count_races(tmp_path, *CASES["full attention"], fault=FREE_BLOCKS_AT_ONCE)
    assert totals["races"] > 0
