"""Each family starts with its recipe's flags, restores its KV cache, and is what docs/models.md says."""

from __future__ import annotations

import random
import re
from pathlib import Path

import pytest

from segue.continuation.object_format import PAGES_TENSOR
from tests.support.paper_gpu import servers
from tests.support.paper_gpu.families import (
    DEEPSEEK_V4_DSPARK,
    FAMILIES,
    GEMMA4,
    GEMMA4_DFLASH,
    QWEN3_5_27B,
    QWEN3_5_27B_DFLASH,
    Family,
)
from tests.support.paper_gpu.workloads import checked_answer, text
from tests.support.paths import REPO_ROOT
from tests.support.vision_models import VISION_FAMILIES, add_processor

pytestmark = pytest.mark.timeout(900)

DOCS = REPO_ROOT / "docs/models.md"
MIN_PROMPT_TOKENS = 1_280  # More than any family's sliding window.


async def check_restore(server: servers.Segue) -> None:
    """Check that every layer of a restored prompt has its own KV cache. The GPU must have `tags`."""
    layout = server.engine.describe().layout
    chunk_tokens = layout.chunking.chunk_tokens
    stored_tokens = max(2, MIN_PROMPT_TOKENS // chunk_tokens) * chunk_tokens
    prompt = text(stored_tokens + 10, random.Random(0))
    await server.generate(prompt)

    async def restore() -> tuple[int, int]:
        await server.erase_device()
        server.gpu.totals.clear()
        await server.generate(prompt, restore=True)
        assert server.gpu.totals["prefilled_tokens"] == len(prompt) - stored_tokens
        return server.gpu.totals["right_blocks"], server.gpu.totals["wrong_blocks"]

    right, wrong = await restore()
    assert right and not wrong

    # As a control, the GPU must notice damage to the last page of each layer group.
    last_pages = {view.group.name: view.array(PAGES_TENSOR)[-1] for view in server.store.read}
    assert last_pages.keys() == {group.name for group in layout.groups}
    for page in last_pages.values():
        page[:] = 0
        fewer_right, more_wrong = await restore()
        assert more_wrong > wrong and fewer_right + more_wrong == right + wrong
        right = fewer_right
        wrong = more_wrong


@pytest.mark.parametrize("family", FAMILIES, ids=str)
async def test_a_pasted_recipe_starts_and_restores(family: Family, tmp_path: Path, pytestconfig: pytest.Config) -> None:
    flags = f"{family.recipe} {family.needed_flags}"
    async with servers.segue(
        family.write(tmp_path), family.gpu, flags, stores=True, options=servers.GpuOptions(tags=True)
    ) as server:
        await check_restore(server)
        row = table_row(family, server)
    check_documented(row, update=pytestconfig.getoption("--update-docs"))


@pytest.mark.parametrize(
    ("family", "drafter_layers"), [(DEEPSEEK_V4_DSPARK, 3), (GEMMA4_DFLASH, 5), (QWEN3_5_27B_DFLASH, 5)], ids=str
)
async def test_a_drafter_is_restored_with_its_model(family: Family, drafter_layers: int, tmp_path: Path) -> None:
    options = servers.GpuOptions(tags=True)
    async with servers.segue(family.write(tmp_path), family.gpu, family.flags, stores=True, options=options) as server:
        await check_restore(server)
        await checked_answer(server, text(8, random.Random(1), 40))
        assert server.engine.stats().accepted_tokens
        groups = server.engine.process.ready.model.architecture["cache_groups"]

    # vLLM numbers a drafter's layers after those of the model.
    model_layers = family.shape.get("text_config", family.shape)["num_hidden_layers"]
    stored = {int(re.search(r"layers\.(\d+)", layer["name"])[1]) for group in groups for layer in group["layers"]}
    assert stored == set(range(model_layers + drafter_layers))


@pytest.mark.parametrize("family", [family for family in FAMILIES if family.needed_flags], ids=str)
async def test_a_recipe_gets_another_flag_only_if_stock_needs_it(family: Family, tmp_path: Path) -> None:
    with pytest.raises(servers.StockStartError, match=r"available Mamba cache blocks|No available memory"):
        async with servers.stock(family.write(tmp_path), family.gpu, family.flags.replace(family.needed_flags, "")):
            pass


@pytest.mark.parametrize(("family", "images"), [(QWEN3_5_27B, "qwen"), (GEMMA4, "gemma4")], ids=str)
async def test_a_recipe_starts_with_images(family: Family, images: str, tmp_path: Path) -> None:
    folder = add_processor(family.write(tmp_path), images)
    flags = f"{family.recipe} {family.needed_flags}"
    async with servers.segue(folder, family.gpu, flags) as server:
        assert server.engine.process.ready.images == VISION_FAMILIES[images].rule
        assert await server.generate(text(MIN_PROMPT_TOKENS, random.Random(0)), max_tokens=1)


def table_row(family: Family, server: servers.Segue) -> list[str]:
    info = server.engine.describe()
    ranks = int(re.search(r"-tp(\d+)", info.model.variant)[1])
    chunk_tokens = info.model.chunk_tokens
    full_bytes = sum(group.stored_bytes(chunk_tokens) for group in info.layout.groups if not group.window)
    boundary = info.model.max_context // chunk_tokens * chunk_tokens
    window_bytes = sum(
        (part.end - part.start) // info.page_size * group.page_bytes
        for part in info.layout.needed(boundary)
        if (group := info.layout.group(part.group)).window
    )
    kind = "State" if any(group.recurrent for group in info.layout.groups) else "Window"
    tokens = server.engine.stats().largest_group.total * info.page_size
    call_format = server.worker.settings.tool_call_parser
    return [
        family.name,
        f"{ranks} {family.gpu}",
        f"Yes, with `{family.needed_flags}`" if family.needed_flags else "Yes",
        f"{server.gpu.weight_bytes * ranks / 2**30:,.0f}",
        f"{float(f'{tokens / 1e3:.2g}'):,.0f}",
        f"{chunk_tokens:,}",
        f"{full_bytes / 2**20:.3g}",
        f"{kind}: {window_bytes / 2**20:.0f}" if window_bytes else "–",
        f"`{call_format}`" if call_format else "Detected",
    ]


def check_documented(cells: list[str], *, update: bool) -> None:
    row = f"| {' | '.join(cells)} |"
    docs = DOCS.read_text()
    (documented,) = re.findall(rf"^\| {re.escape(cells[0])} \| \d H.*", docs, re.MULTILINE)
    if update:
        DOCS.write_text(docs.replace(documented, row))
    else:
        assert documented == row, "run make test-paper-gpu ARGS=--update-docs"
