"""With the model's own tokens in place of each run, a prompt has the ids of transformers' processor."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download

from segue.image_rules import ImageRule
from segue.images import Image, find_image_spans
from segue_ingress.conversation.messages import Conversation
from segue_ingress.tokenizing.chat_prompt import build_chat_prompt
from segue_ingress.tokenizing.token_cache import CacheScope, TokenCache
from tests.services.ingress.support.image_chats import CHATS, TOOL_CHATS, as_transformers
from tests.services.ingress.support.models import load_model
from tests.support.engines import VLLM_036
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command
from tests.support.vision_models import VISION_FAMILIES, write_vision_model_without_weights

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

SMOLVLM = "HuggingFaceTB/SmolVLM-256M-Instruct"
SCRIPT = REPO_ROOT / "tests/services/ingress/support/processor_ids.py"
IMAGES = Image("a1" * 17, 640, 480), Image("b2" * 17, 100, 900), Image("c3" * 17, 301, 37)


@pytest.mark.parametrize("name", [*VISION_FAMILIES, SMOLVLM])
async def test_prompt_ids_equal_those_of_the_processor(name: str, tmp_path: Path) -> None:
    if name == SMOLVLM:
        folder = Path(snapshot_download(name, allow_patterns=["*.json"]))
        rule = ImageRule("smolvlm", {"longest_edge": 2_048, "tile": 512, "tile_tokens": 64}, "<image>")
    else:
        folder = write_vision_model_without_weights(tmp_path / name, name)
        rule = VISION_FAMILIES[name].rule
    template_has_tools = name not in ("smolvlm", SMOLVLM, "qwen2_5_vl")
    chats = {key: chat(*IMAGES) for key, chat in (CHATS | TOOL_CHATS if template_has_tools else CHATS).items()}
    given = [as_transformers(messages, all_parts=name == "smolvlm") for messages in chats.values()]
    (file := tmp_path / "chats.json").write_text(
        json.dumps({"folder": str(folder), "marker": rule.marker, "chats": given})
    )
    result = await run_command([VLLM_036.python, "-P", str(SCRIPT), str(file)], 600)
    assert result.code == 0, result.stderr

    model = load_model(folder, images=rule)
    cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=1)
    outputs = result.stdout.splitlines()[-1]
    for (key, messages), (expected, *own_tokens) in zip(chats.items(), json.loads(outputs), strict=True):
        prompt = await build_chat_prompt(model, cache, CacheScope(tenant="a", model="m"), Conversation(messages))
        ids = prompt.ids.tolist()
        for run, tokens in zip(find_image_spans(prompt.ids), own_tokens, strict=True):
            assert run.end - run.start == len(tokens), key
            ids[run.start : run.end] = tokens
        assert ids == expected, key
