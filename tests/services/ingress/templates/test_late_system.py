"""With any template, a later system message repeats no tools, drops no reasoning and changes no text before it."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from segue_ingress.conversation.messages import Message
from tests.services.ingress.support import tool_templates
from tests.services.ingress.support.real_templates import Family
from tests.services.ingress.templates.test_families import ALL_TEMPLATES, MODELS, TOOLS, history, load, render

REMINDER = Message("system", "Mind the budget.")
HISTORIES = [
    "user",
    "system user",
    "system user answer user",
    "user reasoned_call result reasoned_call result",
    "system user reasoned_call result two_calls result result",
]
VARIABLES = [{}, {"enable_thinking": True}]
FAMILY_TEMPLATES = {f"{name} family": family.template for name, family in MODELS.items()} | tool_templates.TEMPLATES
# LLaVA-NeXT's template fails on any system message.
OTHER_TEMPLATES = [name for name in ALL_TEMPLATES if name not in (*FAMILY_TEMPLATES.values(), "llava_next")]


@pytest.mark.matrix
@pytest.mark.parametrize(
    "template",
    [
        *(pytest.param(template, id=name) for name, template in FAMILY_TEMPLATES.items()),
        *(pytest.param(name, marks=pytest.mark.slow) for name in OTHER_TEMPLATES),
    ],
)
def test_a_later_system_message_only_adds_its_text(template: str) -> None:
    model = Family(template, "hermes", "</s>").model()
    for kinds, tools, variables in product(HISTORIES, (TOOLS, []), VARIABLES):
        messages = history(kinds)
        last_text = messages[-1].content
        without = render(model, messages, tools, variables)
        reminded = render(model, [*messages, REMINDER, REMINDER], tools, variables)
        before, _, after = reminded.partition(last_text)
        assert before == without.partition(last_text)[0], kinds
        assert after.count(REMINDER.content) == 2, kinds
        assert reminded.count("Read a file.") == without.count("Read a file."), kinds

        # The same holds once the tool loop has gone on.
        step = [replace(message, content="More.") for message in history("reasoned_call result")]
        without = render(model, [*messages, *step], tools, variables)
        reminded = render(model, [*messages, REMINDER, *step], tools, variables)
        assert reminded.partition(last_text)[0] == without.partition(last_text)[0], kinds
        assert reminded.count("Hm.") == without.count("Hm."), kinds


@pytest.mark.parametrize(
    ("name", "kinds", "expected"),
    [
        ("qwen3", "user call result system", "</tool_response><|im_end|>\n<|im_start|>system\ntext3a<|im_end|>"),
        ("qwen3_5", "user call result system", "text2a\n\ntext3a\n</tool_response>"),
        ("qwen3_5", "user call result system user", "<|im_start|>user\ntext3a\n\ntext4a<|im_end|>"),
        ("gemma3", "user call result system", "</tool_response>\n\ntext3a<end_of_turn>"),
    ],
)
def test_a_system_message_joins_a_result_only_if_it_has_no_better_place(name: str, kinds: str, expected: str) -> None:
    assert expected in render(load(name), history(kinds), TOOLS)
