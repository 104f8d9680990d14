"""Through the HTTP API, the chat template decides which grammar workers get and how their tokens are parsed."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from llguidance import LLMatcher, LLTokenizer

from tests.services.ingress.support.fakes import generates, stalls_after
from tests.services.ingress.support.harness import Harness, parse_events, running
from tests.services.ingress.support.models import EOS, byte_level, write_folder
from tests.services.ingress.support.real_templates import FAMILIES
from tests.services.ingress.support.tool_templates import HERMES, LLAMA, MISTRAL, NO_SYSTEM

TOKENIZER = byte_level()
TOKENIZER.add_special_tokens(["<tool_call>", "</tool_call>", "[TOOL_CALLS]", "<|python_tag|>", "<think>", "</think>"])
TOOLS = [
    {"type": "function", "function": {"name": "f", "parameters": {"properties": {"a": {"type": "integer"}}}}},
    {"type": "function", "function": {"name": "g"}},
]
CALL = '{"name": "f", "arguments": {"a": 1}}'
HERMES_CALL = f"<tool_call>\n{CALL}\n</tool_call>"
LLAMA_CALL = CALL.replace("arguments", "parameters")


def ids(text: str) -> list[int]:
    return [*TOKENIZER.encode(text, add_special_tokens=False).ids, EOS]


@asynccontextmanager
async def answering(folder: Path, template: str, output: str) -> AsyncIterator[Harness]:
    async with running(write_folder(folder, TOKENIZER, chat_template=template), generates(ids(output))) as harness:
        yield harness


def last_grammar_allows(harness: Harness, text: str) -> bool:
    grammar = harness.router.calls[-1].submit.request.sampling.grammar
    matcher = LLMatcher(LLTokenizer(TOKENIZER.to_str(), eos_token=EOS), grammar, log_level=0)
    assert not matcher.get_error()
    return matcher.consume_tokens(ids(text)[:-1]) and matcher.is_accepting()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "output", "choice"),
    [
        (HERMES, HERMES_CALL, "required"),
        (NO_SYSTEM, HERMES_CALL, "auto"),
        (LLAMA, LLAMA_CALL, "required"),
        (LLAMA, f"<|python_tag|>{LLAMA_CALL}", "auto"),
        (MISTRAL, f"[TOOL_CALLS][{CALL}]", "required"),
        (MISTRAL.replace("CALLS][", "CALLS] ["), f"[TOOL_CALLS] [{CALL}]", "required"),
    ],
    ids=["hermes", "generic", "llama", "python tag", "mistral nemo", "mistral 7b"],
)
async def test_calls_follow_the_template(tmp_path: Path, template: str, output: str, choice: str) -> None:
    async with answering(tmp_path, template, output) as harness:
        (whole,) = (await harness.chat(tools=TOOLS, tool_choice=choice)).json()["choices"]
        assert (whole["finish_reason"], whole["message"]["content"]) == ("tool_calls", None)
        assert [call["function"] for call in whole["message"]["tool_calls"]] == [{"name": "f", "arguments": '{"a": 1}'}]
        events = parse_events((await harness.chat(tools=TOOLS, tool_choice=choice, stream=True)).text)[:-1]
        pieces = [call["function"] for event in events for call in event["choices"][0]["delta"].get("tool_calls", ())]
        assert "".join(piece["arguments"] for piece in pieces) == '{"a": 1}'
        assert len(pieces) > 2
        if choice == "required":
            assert last_grammar_allows(harness, output)
        else:
            assert not harness.router.calls[-1].submit.request.sampling.grammar


@pytest.mark.parametrize("fields", [{"tool_choice": "required"}, {"parallel_tool_calls": False}])
async def test_surplus_call_ends_generation(tmp_path: Path, fields: dict[str, object]) -> None:
    endless = stalls_after(ids(f"{HERMES_CALL}\n" * 3)[:-1])
    async with running(write_folder(tmp_path, TOKENIZER, chat_template=HERMES), endless) as harness:
        (choice,) = (await harness.chat(tools=TOOLS, **fields)).json()["choices"]
        message = choice["message"]
        assert (choice["finish_reason"], message["content"], len(message["tool_calls"])) == ("tool_calls", None, 1)
        result = {"role": "tool", "tool_call_id": message["tool_calls"][0]["id"], "content": "1"}
        await harness.chat(tools=TOOLS, messages=[{"role": "user", "content": "hi"}, message, result], **fields)
        first, second = harness.router.calls
        history = first.prompt + ids(HERMES_CALL)
        assert second.prompt[: len(history)] == history
        await harness.wait_idle()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "suppressed"),
    [
        ("qwen3", "<tool_call>"),
        ("gemma4", "<|tool_call>"),
        ("mistral", "[TOOL_CALLS]"),
        ("deepseek_v41", None),  # Its marker has several tokens.
        ("gpt_oss", None),  # Its marker also begins text.
    ],
)
async def test_none_suppresses_the_start_of_a_call_and_keeps_the_prompt(
    tmp_path: Path, name: str, suppressed: str | None
) -> None:
    family = FAMILIES[name]
    only_g = {"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": TOOLS[1:]}}
    async with running(family.write_folder(tmp_path), generates(family.encode("Hi"))) as harness:
        for choice in ("none", "auto", only_g):
            assert (await harness.chat(tools=TOOLS, tool_choice=choice)).status_code == 200
        assert (await harness.chat(tool_choice="none")).status_code == 200
        none, *others = harness.router.calls

    expected = [family.tokenizer().token_to_id(suppressed)] if suppressed else []
    sampling = none.submit.request.sampling
    assert (sampling.suppress_tokens, dict(sampling.logit_bias)) == (expected, {})
    assert not any(call.submit.request.sampling.suppress_tokens for call in others)
    assert none.prompt == others[0].prompt


@pytest.mark.slow
async def test_tool_choices_and_truncation(tmp_path: Path) -> None:
    async with answering(tmp_path, HERMES, HERMES_CALL) as harness:
        # 33 tokens end the call just after the name of its first argument.
        (cut,) = (await harness.chat(tools=TOOLS, tool_choice=TOOLS[0], max_tokens=33)).json()["choices"]
        assert (cut["finish_reason"], cut["message"]["content"] or "") == ("length", "")
        (call,) = cut["message"]["tool_calls"]
        assert call["function"] == {"name": "f", "arguments": '{"a": null, "a": null'}
        assert last_grammar_allows(harness, HERMES_CALL)
        assert not last_grammar_allows(harness, f"{HERMES_CALL}\n{HERMES_CALL}")
        assert not last_grammar_allows(harness, '<tool_call>\n{"name": "g", "arguments": {}}\n</tool_call>')
        (plain,) = (await harness.chat(tools=TOOLS, tool_choice="none")).json()["choices"]
        assert (plain["finish_reason"], plain["message"]["content"], plain["message"].get("tool_calls")) == (
            "stop",
            "",
            None,
        )
        for param, fields in [
            ("tool_choice", {"tool_choice": "required"}),
            ("tool_choice", {"tools": TOOLS[:1], "tool_choice": TOOLS[1]}),
            ("tools", {"tools": [{"type": "function", "function": {"name": 'a"b'}}]}),
            ("guided_regex", {"guided_regex": "("}),
        ]:
            response = await harness.chat(**fields)
            assert (response.status_code, response.json()["error"]["param"]) == (400, param)


@pytest.mark.parametrize(
    ("prompt_end", "output", "forbidden", "reasoning"),
    [
        ("", "<think>Hm.</think>\n\n{}", "Hm.</think>{}", "Hm."),
        ("<think>\n", "Hm.</think>\n\n{}", "{}", "Hm."),
        ("<think>\n\n</think>\n\n", "{}", "<think>Hm.</think>{}", None),
    ],
    ids=["optional", "opened", "switched off"],
)
async def test_reasoning_depends_on_the_prompt(
    tmp_path: Path, prompt_end: str, output: str, forbidden: str, reasoning: str | None
) -> None:
    async with answering(tmp_path, HERMES + prompt_end, output) as harness:
        response = await harness.chat("<think>", response_format={"type": "json_object"})
        message = response.json()["choices"][0]["message"]
        assert (message.get("reasoning"), message["content"]) == (reasoning, "{}")
        assert last_grammar_allows(harness, output) and not last_grammar_allows(harness, forbidden)
