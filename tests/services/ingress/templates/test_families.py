"""Each family's call format is detected, and its template renders whatever history an agent sends."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from datetime import date
from functools import cache
from typing import Any

import pytest
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace

from segue_ingress.conversation.formats import CALL_FORMATS
from segue_ingress.conversation.messages import Conversation, Message, Role, Tool, ToolCall
from segue_ingress.templates import jinja
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from tests.services.ingress.support.real_templates import FAMILIES, TRL_TEMPLATES, Family
from tests.services.ingress.support.tool_templates import MINIMAX_M3, MISTRAL, STRICT_MISTRAL

MODELS = FAMILIES | {
    "mistral_7b": Family(STRICT_MISTRAL, "mistral_7b", "<eos>"),
    "deepseek_r1": replace(FAMILIES["deepseek_v3"], template="deepseekv3"),
    "gemma3": Family("gemma3", "hermes", "<end_of_turn>"),
    "minimax_m3": Family(MINIMAX_M3, "hermes", "[e~["),
    "lfm2": Family("lfm2", "hermes", "<|im_end|>"),
}
FORMATS_BY_TEMPLATE = {  # The first pattern that matches applies.
    r"qwen3_(coder|\d)|nemotron|lfm3|minicpmv4_7": "qwen3_coder",
    r"qwen3|qwen2_5(?!_vl)|smollm3": "hermes",
    r"llama3_[12]$": "llama3_json",
    r"mistral_(large|medium)": "mistral_args",
    r"mistral_7b_v0_3": "mistral_7b",
    r"mistral_nemo": "mistral_nemo",
    r"gptoss": "harmony",
    r"gemma4|diffusion_gemma": "gemma4",
    r"glm4moe|laguna(_v2)?$": "glm45",
    r"glm|laguna": "glm47",
    r"deepseekv4_1": "deepseek_v41",
    r"deepseekv3_v[56]": "deepseek_v31",
    r"deepseek": "deepseek_v3",
    r"muse": "muse",
    r"inkling": "inkling",
}
UNKNOWN_FORMATS = r"lfm2|minicpm5|olmo3_instruct"
ALL_TEMPLATES = sorted(file.stem for file in TRL_TEMPLATES.glob("*.jinja") if "training" not in file.stem)
SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}}
TOOLS = [Tool("read", "Read a file.", SCHEMA), Tool("glob", "List files.", SCHEMA)]


@cache
def load(name: str) -> LocalTokenizer:
    return MODELS[name].model()


def render(model: LocalTokenizer, *arguments: Any, **options: Any) -> str:
    assert model.template is not None
    return model.template.render(Conversation(*arguments, **options))


def history(kinds: str) -> list[Message]:
    """Write one message for each word, such as "user call result". The message at index 2 has the text "text2a".

    The words are `system`, `user`, `answer`, `call`, `two_calls`, `reasoned_call` and `result`. A `reasoned_call` also
    has text and reasoning, and the prefix `empty_` removes the text. The calls at index 1 have the arguments "text1b"
    and "text1c". Results answer the calls in order.
    """
    roles: dict[str, Role] = {"system": "system", "user": "user", "answer": "assistant"}
    messages = []
    unanswered = []
    for index, word in enumerate(kinds.split()):
        kind = word.removeprefix("empty_")
        text = f"text{index}a" if kind == word else ""
        if kind in roles:
            messages.append(Message(roles[kind], text))
        elif kind == "result":
            messages.append(Message("tool", text, tool_call_id=unanswered.pop(0) if unanswered else "gone"))
        else:
            suffixes = {"call": "b", "reasoned_call": "b", "two_calls": "bc"}[kind]
            calls = tuple(ToolCall(f"id{index}{s}", "read", json.dumps({"path": f"text{index}{s}"})) for s in suffixes)
            unanswered += [call.id for call in calls]
            if kind == "reasoned_call":
                messages.append(Message("assistant", text, tool_calls=calls, reasoning="Hm."))
            else:
                messages.append(Message("assistant", tool_calls=calls))
    return messages


def texts_of(messages: list[Message]) -> list[str]:
    return re.findall(r"text\d+[abc]", repr(messages))


ORDERED_HISTORIES = [
    "system user call result call result answer user",
    "user reasoned_call result reasoned_call result",
    "user call result user",
    "user call result user call result user",
    "user user",
    "user answer answer user",
    "user answer call result answer user",
    "answer user",
    "system answer user",
    "system user answer",
    "system call result",
    "system",
    "user empty_answer user",
    "empty_system empty_user call empty_result",
    "system system user",
    "system user system answer system user",
    "system user call result system",
    "user call user",
    "user answer result",
    "system result user",
    "user call result empty_answer user",
]
# Here results must move next to their calls, so every text must appear, but in any order.
REORDERED_HISTORIES = [
    "user two_calls result result",
    "user two_calls result user",
    "user call call result result",
    "user call answer result",
    "user call user result",
    "user call system result user",
    "user two_calls result result two_calls result result",
]
TEXTS_BESIDE_CALLS = {
    "user reasoned_call result reasoned_call result": ("text1a", "text3a"),
    "user answer call result answer user": ("text1a",),
    "user call answer result": ("text2a",),
}


def assert_renders_histories(model: LocalTokenizer, *, is_early_mistral: bool = False) -> None:
    """docs/api/tools.md lists what the real templates of Mistral 7B and Nemo do to a history."""
    for kinds in ORDERED_HISTORIES + REORDERED_HISTORIES:
        for tools in (TOOLS, []):
            messages = history(kinds)
            shown = re.findall(r"text\d+[abc]", render(model, messages, tools))
            expected = texts_of(messages)
            moves_system = is_early_mistral and not tools and kinds.startswith("system") and "result" not in kinds
            if kinds in REORDERED_HISTORIES or moves_system:
                shown.sort()
            if is_early_mistral and kinds in TEXTS_BESIDE_CALLS:
                expected = [text for text in expected if text in shown or text not in TEXTS_BESIDE_CALLS[kinds]]
            assert shown == expected, kinds


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("template", [name for name in ALL_TEMPLATES if not re.match("idefics|llava", name)])
def test_every_template_of_trl_is_classified_and_renders_histories(template: str) -> None:
    model = Family(template, "hermes", "</s>").model()
    known = next((name for pattern, name in FORMATS_BY_TEMPLATE.items() if re.match(pattern, template)), None)
    reason = "unknown" if re.match(UNKNOWN_FORMATS, template) else "generic"
    if known:
        reason = "detected"
    assert (model.call_format, model.format_reason) == (known or "hermes", reason)
    assert_renders_histories(model, is_early_mistral=known in ("mistral_7b", "mistral_nemo"))


@pytest.mark.matrix
@pytest.mark.parametrize("name", MODELS)
def test_the_format_is_detected_and_no_history_loses_text(name: str) -> None:
    model = load(name)
    family = MODELS[name]
    assert model.call_format == family.call_format
    assert model.backend.token_to_id(family.call_end or family.eos) in model.chat_stop_ids
    assert_renders_histories(model)


@pytest.mark.matrix
@pytest.mark.parametrize(
    "template",
    [
        *(pytest.param(family.template, id=name) for name, family in MODELS.items()),
        *(pytest.param(name, marks=pytest.mark.slow) for name in ALL_TEMPLATES),
    ],
)
def test_the_sandboxs_shortcuts_change_no_text(template: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model = Family(template, "hermes", "</s>").model(template_date=date(2026, 1, 1))
    messages = [
        replace(m, content=f" {m.content} </s>[é]")
        for m in history("system user reasoned_call result two_calls result result answer user call result")
    ]

    def outcome(tools: list[Tool]) -> str:
        try:
            return render(model, messages, tools)
        except jinja.TemplateRenderError as error:
            assert template == "llava_next"  # It fails on a system message that is a string.
            return str(error)

    texts = [outcome(TOOLS), outcome([])]
    for method in ("getattr", "call"):
        monkeypatch.setattr(jinja._Sandbox, method, getattr(ImmutableSandboxedEnvironment, method))
    monkeypatch.setitem(jinja._ENVIRONMENT.globals, "namespace", Namespace)
    assert texts == [outcome(TOOLS), outcome([])]


def test_mistrals_two_array_formats_are_told_apart() -> None:
    assert Family(MISTRAL, "mistral_nemo", "<eos>").model().call_format == "mistral_nemo"


@pytest.mark.parametrize("name", MODELS)
def test_the_generic_prompt_is_only_for_templates_without_tools_or_a_known_format(name: str) -> None:
    text = render(load(name), history("system user"), TOOLS)
    is_generic = name in ("deepseek_v3", "deepseek_v31", "deepseek_r1", "gemma3", "minimax_m3", "lfm2")
    assert ("You can call functions" in text) == is_generic
    if is_generic:
        assert text.index("Read a file.") < text.index(CALL_FORMATS[MODELS[name].call_format].opening)
        assert text.index("plain text.") < text.index("text0a")


@pytest.mark.parametrize("shown", ["tools", "message.tool_calls"])
def test_a_template_with_tools_or_calls_in_an_unknown_format_gets_the_generic_prompt(shown: str) -> None:
    own = "{% if SHOWN %}OWN {{ SHOWN | tojson }}{% endif %}".replace("SHOWN", shown)
    model = Family(
        "{% for message in messages %}{{ message.content }}" + own + "{% endfor %}", "hermes", "</s>"
    ).model()
    assert (model.call_format, model.format_reason) == ("hermes", "unknown")
    text = render(model, history("user call result"), TOOLS)
    assert "You can call functions" in text and '<tool_call>\n{"name": "read"' in text
    assert "OWN" not in text


@pytest.mark.parametrize("name", ["deepseek_v3", "deepseek_v31", "deepseek_r1"])
def test_deepseek_keeps_its_own_calls_and_results(name: str) -> None:
    text = render(load(name), history("user call result call result"), TOOLS)
    spelling = CALL_FORMATS[MODELS[name].call_format]
    for index in (1, 3):
        assert spelling.spell([("read", {"path": f"text{index}b"})]) + "<｜end▁of▁sentence｜>" in text
        assert f"<｜tool▁output▁begin｜>text{index + 1}a" in text


@pytest.mark.parametrize(
    ("name", "parser", "expected", "absent"),
    [
        ("qwen3_coder", "generic", '<tool_call>\n{"name": "read"', "<function="),
        ("qwen3_coder", "hermes", "<function=read>", "You can call"),
        ("lfm2", "hermes", "<|tool_list_start|>", "You can call"),
        ("gemma3", "glm47", "<tool_call>read<arg_key>path</arg_key><arg_value>text1b", '{"name": "<'),
        ("deepseek_v31", "generic", "<tool_response>\ntext2a", "<｜tool"),
    ],
)
def test_the_operator_can_choose_the_format(name: str, parser: str, expected: str, absent: str) -> None:
    model = MODELS[name].model(tool_call_parser=parser)
    choice = ("hermes", "generic") if parser == "generic" else (parser, "override")
    assert (model.call_format, model.format_reason) == choice
    text = render(model, history("user call result"), TOOLS)
    assert expected in text
    assert absent not in text


@pytest.mark.parametrize("name", ["hy3", "hy3_preview"])
def test_vllms_name_for_hy3s_format_covers_its_preview(name: str) -> None:
    assert MODELS[name].model(tool_call_parser="hy_v3").call_format == MODELS[name].call_format


@pytest.mark.matrix
@pytest.mark.parametrize("name", MODELS)
def test_broken_arguments_stay_in_the_history(name: str) -> None:
    user, call, result = history("user call result")
    for arguments in ('{"path": "kept', '["kept"]', '"kept"', "kept", "", "null"):
        broken = replace(call, tool_calls=(replace(call.tool_calls[0], arguments=arguments),))
        assert ("kept" in render(load(name), [user, broken, result], TOOLS)) == ("kept" in arguments)


@pytest.mark.parametrize("name", MODELS)
def test_results_are_matched_to_their_calls(name: str) -> None:
    user, calls, first, second = history("user two_calls result result")
    expected = render(load(name), [user, calls, first, second], TOOLS)
    assert render(load(name), [user, calls, second, first], TOOLS) == expected
    assert render(load(name), [user, calls, replace(first, tool_call_id="other"), second], TOOLS) == expected
    only_second = render(load(name), [user, calls, second], TOOLS)
    assert only_second == expected.replace(first.content, "(no result)")


def test_gpt_oss_gets_each_result_after_its_call() -> None:
    user, calls, *results = history("user two_calls result result")
    calls = replace(calls, tool_calls=(calls.tool_calls[0], replace(calls.tool_calls[1], name="glob")))
    text = render(load("gpt_oss"), [user, calls, *results], TOOLS)
    order = ["to=functions.read", "text1b", ">functions.read", "text2a"]
    order += ["to=functions.glob", "text1c", ">functions.glob", "text3a"]
    assert re.findall(r"(?:to=|>)functions\.\w+|text[1-3][abc]", text) == order


def test_kimi_gets_numbered_ids_that_later_turns_keep() -> None:
    text = render(load("kimi_k2"), history("user two_calls result result call result"), TOOLS)
    parallel_calls = parallel_results = ["0", "1"]
    later_call_and_result = ["2", "2"]
    assert re.findall(r"functions\.read:(\d)", text) == parallel_calls + parallel_results + later_call_and_result
    assert text.startswith(render(load("kimi_k2"), history("user two_calls result result"), TOOLS))


def test_gemma_4_continues_its_turn_after_a_call_with_text() -> None:
    assert render(load("gemma4"), history("user reasoned_call result"), TOOLS).endswith('text2a<|"|>}<tool_response|>')


@pytest.mark.parametrize("template", ["gemma4", "gemma4_v5", "gptoss"])
def test_reasoning_and_text_both_precede_their_call(template: str) -> None:
    before_call = render(Family(template, "hermes", "</s>").model(), history("user reasoned_call result")).partition(
        "text1b"
    )[0]
    assert before_call.count("Hm.") == before_call.count("text1a") == 1


def test_reasoning_becomes_a_part_of_the_content_only_where_a_template_looks_for_it() -> None:
    loop = "{% for m in messages %}{% if m.content is string %}{{ m.content }}{% else %}BODY{% endif %}{% endfor %}"
    reads_parts = "{% for part in m.content %}{{ part.type[:2] }}:{{ part[part.type] }} {% endfor %}"
    messages = [Message("user", "Go. "), Message("assistant", "Yes.", reasoning="Hm.")]
    for body, expected in ((reads_parts, "Go. th:Hm. te:Yes. "), ("{{ m.content | tojson }}", "Go. Yes.")):
        assert render(Family(loop.replace("BODY", body), "hermes", "</s>").model(), messages) == expected


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("user call result", "user call result user"),
        ("user", "user user"),
        ("user answer user", "user answer user empty_answer user"),
        ("answer user", "answer user call result system"),
    ],
)
def test_merged_turns_keep_the_earlier_text(before: str, after: str) -> None:
    earlier = render(load("mistral_7b"), history(before), TOOLS)
    assert render(load("mistral_7b"), history(after), TOOLS).startswith(earlier.removesuffix("[/INST]"))


ODD_PROPERTIES = [
    True,
    {},
    {"type": ["string", "null"], "enum": ["a", None], "default": None},
    {"type": "integer", "enum": [1, 2], "default": 1},
    {"oneOf": [{"type": "string"}, {"type": "integer"}], "default": 3},
    {"anyOf": [{"$ref": "#/$defs/a"}, {"type": "null"}]},
    {"type": "array"},
    {"type": "array", "items": [{"type": "string"}]},
    {"type": "array", "items": {"type": ["object", "null"], "properties": {"a": True}, "required": True}},
    {"type": "object", "additionalProperties": False, "required": True},
    {"type": "object", "properties": {"items": {"type": "string"}, "type": None}, "description": {"en": "a"}},
]


@pytest.mark.parametrize("name", MODELS)
def test_every_tool_is_listed_whatever_its_schema(name: str) -> None:
    schemas = [{"type": "object", "properties": {f"key{i}_": value}} for i, value in enumerate(ODD_PROPERTIES)]
    odd = [Tool(f"odd{i}_", None, schema) for i, schema in enumerate([*schemas, None, {}, {"properties": None}])]
    text = render(load(name), history("user"), [*TOOLS, *odd])
    assert all(tool.name in text for tool in odd)
    assert all(f"key{i}_" in text for i in range(len(schemas)))
    usual = render(load(name), history("user"), TOOLS)
    unchanged = usual[: usual.index("List files.")]
    if name == "muse_glimmer":  # Its template lists all names before the first schema.
        assert unchanged.partition("// Function schemas")[2] in text
    else:
        assert text.startswith(unchanged)


def test_a_schema_that_the_template_cannot_write_moves_into_the_description() -> None:
    schema = {"type": "object", "properties": {"level": {"type": "integer", "enum": [1, 2], "default": 1}}}
    text = render(load("gpt_oss"), history("user"), [Tool("set", "Set it.", schema)])
    assert f"// Set it. The arguments' JSON schema: {json.dumps(schema)}\ntype set = (_: {{\nlevel?: number" in text


@pytest.mark.parametrize(
    ("name", "effort", "thinks", "expected"),
    [
        ("deepseek_v31", None, True, r"<think>$"),
        ("deepseek_v31", "none", False, r"</think>$"),
        ("deepseek_v41", "minimal", True, r"Effort: 50"),
        ("deepseek_v41", "none", False, r"</think>$"),
        ("qwen3_8", "high", True, r"set to xhigh"),
        ("qwen3_8", "none", False, r"</think>\s*$"),
        ("gpt_oss", "xhigh", True, r"Reasoning: high"),
        ("gpt_oss", None, False, r"Reasoning: low"),
        ("glm5", "minimal", True, r"Effort: Low"),
        ("glm5", "max", True, r"Effort: Max"),
        ("inkling", "none", False, r"effort level: 0<"),
        ("muse_spark", "max", True, r"strength: 512"),
        ("gemma4", "low", True, r"<\|think\|>"),
        ("hy3", None, True, r"｜><think:opensource>$"),
        ("hy3", "minimal", True, r"｜><think:opensource>$"),
        ("hy3", "none", False, r"</think:opensource>$"),
        ("hy4", "low", True, r"｜><think:opensource>$"),
        ("hy4", None, False, r"</think:opensource>$"),
        ("k2_horizon", "max", True, r"<ifm\|think>\n$"),
        ("k2_horizon", "none", False, r"<ifm\|think_faster>\n$"),
        ("minimax_m3", "high", True, r"<mm:think>$"),
        ("minimax_m3", "none", False, r"</mm:think>$"),
        ("mistral", "minimal", True, r'effort": "high'),
        ("mistral", None, True, r'effort": "high'),
        ("mistral", "high", False, r'effort": "none'),
    ],
)
def test_thinking_options_reach_the_template(name: str, effort: str | None, thinks: bool, expected: str) -> None:
    variables = {"enable_thinking": thinks} | ({"reasoning_effort": effort} if effort else {})
    assert re.search(expected, render(load(name), history("user"), template_kwargs=variables))


@pytest.mark.matrix
@pytest.mark.parametrize("special_markers", [True, False])
@pytest.mark.parametrize("name", MODELS)
def test_no_field_adds_or_destroys_a_control_token(name: str, special_markers: bool) -> None:
    model = load(name) if special_markers else MODELS[name].model(special_markers=False)
    added = {i: token.content for i, token in model.backend.get_added_tokens_decoder().items()}

    def added_tokens(text: str) -> list[str]:
        calls = (ToolCall(text, text, json.dumps({text: [text], "a": text})), ToolCall("b", "b", text))
        messages = [Message("system", text), Message("user", text), Message("assistant", text, calls, reasoning=text)]
        messages += [Message("tool", text, tool_call_id=text), Message("tool", text, tool_call_id="b")]
        schema = {"type": "object", "properties": {text: {"type": "string", "description": text, "enum": [text]}}}
        ids = model.control_tokens.encode(render(model, messages, [Tool(text, text, schema)]))
        return [added[token] for token in ids if token in added]

    expected = added_tokens("harmless")
    assert added_tokens(" ".join(added.values())) == expected
    for token in ("]~!b[", "｜DSML｜"):  # The template's next token could complete these.
        assert added_tokens(token[:-1]) == expected
