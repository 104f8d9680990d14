"""Conversations in a cache that is too small for them, on the families with sliding windows or recurrent state."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from tests.support.paper_gpu import families, servers
from tests.support.paper_gpu.workloads import checked_answer, text

pytestmark = pytest.mark.timeout(900)

CACHE_SIZES = {families.DEEPSEEK_V4: "1000M", families.GEMMA4: "3G", families.QWEN3_5_27B: "2G", families.KIMI_K3: "1G"}


@pytest.mark.parametrize("family", CACHE_SIZES, ids=str)
async def test_eviction_causes_no_preemption_leak_or_wrong_block(family: families.Family, tmp_path: Path) -> None:
    limits = "--max-model-len 12288 --max-num-batched-tokens 1024 --max-num-seqs 8"
    flags = f"{family.flags} {limits} --kv-cache-memory-bytes {CACHE_SIZES[family]}"
    async with servers.segue(
        family.write(tmp_path), family.gpu, flags, options=servers.GpuOptions(tags=True)
    ) as server:
        system_prompts = [text(length, random.Random(length)) for length in (300, 1_700, 2_560)]

        async def converse(source: random.Random) -> None:
            history = list(source.choice(system_prompts))
            for _ in range(4):
                history += text(source.choice((5, 60, 700, 1_500)), source, source.choice((3, 40, 300)))
                history += await checked_answer(server, history)

        await asyncio.gather(*(converse(random.Random(seed)) for seed in range(12)))
        await server.wait_idle()
        stats = server.engine.stats()
    assert stats.evicted_pages["unknown"] and server.gpu.totals["right_blocks"]
    assert (stats.preemptions, stats.largest_group.reserved, server.gpu.totals["wrong_blocks"]) == (0, 0, 0)
