"""In every format, forced calls are spelt as the chat template spells them, and fit their schema once parsed."""

from __future__ import annotations

import json
import random
import re
import subprocess
from dataclasses import replace
from functools import cache
from itertools import groupby
from typing import Any

import jsonschema_rs
import pytest
from llguidance import LLMatcher, LLTokenizer
from tokenizers import AddedToken

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import CALL_FORMATS, CallFormat, find_markers
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.grammars.grammar import build_grammar
from segue_ingress.grammars.string_formats import STRING_FORMATS
from tests.services.ingress.grammars.test_grammar import OWNER, ZOD, ZOD_VALUE, Owner, matcher_factory
from tests.services.ingress.support.models import EOS, byte_level
from tests.services.ingress.support.parsing import PLAIN_TAG, parse_tokens
from tests.services.ingress.support.real_templates import FAMILIES
from tests.services.ingress.support.tool_schemas import BOUNDED_TOOLS, DIGIT, record
from tests.support.engines import VLLM_PYTHON

Json = dict[str, Any]
Call = tuple[str, Json]
MARKER_KINDS = ("text", "added", "special")
RAW_FAMILIES = ("qwen3_coder", "glm47", "deepseek_v41", "gemma4")
STRING = {"type": "string"}


class Model:
    """A vocabulary in which a format's markers are absent, added tokens or special tokens."""

    def __init__(self, spelling: CallFormat, kind: str) -> None:
        reasoning = find_markers(*vars(spelling.reasoning).values()) if spelling.reasoning else []
        self.spelling = spelling
        self.markers = [*spelling.markers, *reasoning]
        self.tokenizer = byte_level()
        tokens = [marker for marker in self.markers if kind != "text" and not PLAIN_TAG.match(marker)]
        self.tokenizer.add_tokens([AddedToken(marker, special=kind == "special") for marker in tokens])
        self.marker_ids = {marker: self.tokenizer.token_to_id(marker) for marker in tokens}
        self.vocabulary = LLTokenizer(self.tokenizer.to_str(), eos_token=EOS)
        self._new_matcher = matcher_factory(self.vocabulary)

    def plan(self, tools: dict[str, Json], *, strict: bool = False) -> OutputPlan:
        schemas = {name: JsonSchema(schema, strict) for name, schema in tools.items()}
        plan = OutputPlan(tools=schemas, forced=True, call_format=self.spelling, marker_ids=self.marker_ids)
        textual = [marker for marker, token in self.marker_ids.items() if not self.vocabulary.is_special_token(token)]
        return replace(plan, textual_markers=tuple(textual))

    def matcher(self, plan: OutputPlan) -> LLMatcher:
        return self._new_matcher(build_grammar(plan))

    def encode(self, text: str) -> list[int]:
        """Return the ids of a text, in which whatever stands between « and » is spelt out."""
        tokenizers = (self.tokenizer, _BYTES)
        parts = re.split("[«»]", text)
        return [i for n, part in enumerate(parts) for i in tokenizers[n % 2].encode(part, add_special_tokens=False).ids]

    def decode(self, ids: list[int]) -> str:
        """The inverse of `encode`."""
        runs = groupby(ids, set(self.marker_ids.values()).__contains__)
        texts = [(is_marker, self.vocabulary.decode_str(list(run))) for is_marker, run in runs]
        return "".join(text if is_marker else f"«{re.sub('[«»]', '?', text)}»" for is_marker, text in texts)

    def accepts(self, plan: OutputPlan, text: str) -> bool:
        matcher = self.matcher(plan)
        return matcher.consume_tokens(self.encode(text)) and matcher.is_accepting()

    def walk(self, matcher: LLMatcher, rng: random.Random, *more: str) -> list[int]:
        """Return a random answer that tries markup and literals wherever they are allowed, as tokens and spelt out."""
        spelling = self.spelling
        texts = [*self.markers, *filter(None, vars(spelling.arguments).values()), spelling.tail + spelling.closing]
        texts += ["12", "6", "1.5", "null", "None", "True", "[]", "{}", '"', "}", "]", "\n", " ", *more]
        texts += vars(spelling.reasoning).values() if spelling.reasoning else []
        temptations = [ids for text in texts if text for ids in (self.encode(text), _spelt_out(text))]
        output: list[int] = []
        while not (matcher.is_accepting() and (matcher.is_stopped() or rng.random() < 0.3)):
            tokens = next((ids for ids in rng.sample(temptations, 4) if matcher.validate_tokens(ids) == len(ids)), None)
            if tokens is None:
                allowed = [token for token, bias in enumerate(matcher.compute_logit_bias()) if bias and token != EOS]
                if matcher.is_stopped() and matcher.is_accepting():
                    break
                assert allowed, (matcher.get_error(), self.tokenizer.decode(output, skip_special_tokens=False))
                tokens = [rng.choice(allowed)]
            assert matcher.consume_tokens(tokens), matcher.get_error()
            output += tokens
        return output


_BYTES = byte_level()


def _spelt_out(text: str) -> list[int]:
    return _BYTES.encode(text, add_special_tokens=False).ids


@cache
def model_for(call_format: str, kind: str = "special") -> Model:
    return Model(CALL_FORMATS[call_format], kind)


def parse(plan: OutputPlan, text: str) -> list[Call]:
    parsed = parse_tokens(plan, text)
    assert not parsed.content, text
    return list(parsed.decoded_calls)


def written_by(family: str, *calls: Call) -> str:
    """Return the calls as the family's chat template writes them."""
    spelling = CALL_FORMATS[FAMILIES[family].call_format]
    render = pytest.importorskip("transformers.utils.chat_template_utils").render_jinja_template
    if family in ("deepseek_v3", "deepseek_v31"):
        calls = tuple((name, json.dumps(arguments, ensure_ascii=False)) for name, arguments in calls)
    entries = [
        {"id": f"functions.{name}:{index}", "type": "function", "function": {"name": name, "arguments": arguments}}
        for index, (name, arguments) in enumerate(calls)
    ]
    reply = {"role": "assistant", "content": "", "reasoning_content": "", "tool_calls": entries}
    messages = [{"role": "user", "content": "Go."}, reply]
    # Inkling's template sorts the keys, whereas every grammar keeps the schema's order.
    source = FAMILIES[family].source.replace("sort_keys=true, ", "")
    (text,), _ = render([messages], chat_template=source, bos_token="", eos_token="")
    answer = text.partition("Go.")[2]
    start = spelling.header(calls[0][0]) or spelling.opening or '{"name"'
    end = spelling.closing or spelling.tail
    return answer[answer.index(start) : answer.rindex(end) + len(end)]


def fits(family: str, schema: Json, arguments: Json) -> bool:
    """Return whether the grammar allows a call. If it does, the parser must return the same arguments."""
    model = model_for(FAMILIES[family].call_format)
    text = written_by(family, ("f", arguments))
    plan = model.plan({"f": schema})
    accepted = model.accepts(plan, text)
    if accepted:
        assert parse(plan, text) == [("f", arguments)]
    return accepted


CODE = '\n    if a < b and "x" != \'y\':\n\tprint("<b>é😀</b>\\n")  \n'
CALLS: list[Call] = [
    ("write", {"text": CODE[:40], "mode": "a b", "code": "AB/1", "force": False}),
    ("write_all", {"size": 6, "note": None, "paths": ["a", "b"], "level": "low"}),
    ("write_all", {"size": "6 m", "paths": "a"}),
    ("link", {"head": {"label": "a", "next": {"label": "", "next": None}}, "pair": [-1, "x"], "again": [2]}),
    ("act", {"kind": "add", "value": 3}),
    ("ping", {}),
]
MISFITS: list[Call] = [
    ("write", {}),
    ("write", {"text": "a"}),
    ("write", {"text": "ab", "mode": "c"}),
    ("write", {"text": "ab", "code": "AB/12"}),
    ("write", {"text": "ab", "other": "c"}),
    ("write_all", {"size": 8}),
    ("link", {"head": {"label": "a", "next": {}}, "pair": [1], "again": [1]}),
    ("link", {"head": {"label": "a", "next": None}, "pair": [1], "again": ["a"]}),
    ("act", {"kind": "add", "value": "a"}),
    ("writ", {"text": "ab"}),
]


# gpt-oss names the recipient after the channel, as the grammar does, but its template writes them in the other order.
@pytest.mark.matrix
@pytest.mark.slow
@pytest.mark.parametrize("family", sorted(FAMILIES.keys() - {"gpt_oss"}))
def test_the_grammar_allows_what_the_template_writes(family: str) -> None:
    for kind in MARKER_KINDS:
        model = model_for(FAMILIES[family].call_format, kind)
        plan = model.plan(BOUNDED_TOOLS, strict=True)
        for calls in [[call] for call in CALLS] if family == "llama3" else [CALLS]:
            text = written_by(family, *calls)
            assert model.accepts(plan, text), text
            assert parse(plan, text) == calls
    for misfit in MISFITS:
        assert not model.accepts(plan, written_by(family, misfit)), misfit


@pytest.mark.matrix
@pytest.mark.parametrize("kind", MARKER_KINDS)
@pytest.mark.parametrize("call_format", CALL_FORMATS)
def test_random_answers_parse_and_fit_their_schema(call_format: str, kind: str, soak: bool) -> None:
    model = model_for(call_format, kind)
    rng = random.Random(call_format + kind)
    for name, schema in BOUNDED_TOOLS.items():
        plan = replace(model.plan({name: schema}), reasoning=model.spelling.reasoning)
        matcher = model.matcher(plan)
        validator = jsonschema_rs.validator_for(schema)
        for _ in range(100 if soak else 1):
            text = model.decode(model.walk(matcher.deep_copy(), rng))
            calls = parse(plan, text)
            assert calls and all(called == name and validator.is_valid(value) for called, value in calls), (text, calls)


OPEN = {"properties": {"a": DIGIT}, "additionalProperties": {"type": "boolean"}}
TUPLE = {"type": "array", "items": [DIGIT, STRING], "additionalItems": {"type": "null"}, "minItems": 1, "maxItems": 4}
VALUES: dict[str, tuple[object, list[object], list[object]]] = {
    "text": (STRING, [CODE, "", "\n", "12", "null", "[1]", "</b>"], []),
    "anything": ({}, ["[INFO] a", 1.5, None, True, [1, {"a": "b"}]], []),
    "unanchored pattern": (STRING | {"pattern": "b[$^]"}, ["a\nb$c"], ["abc"]),
    "alternative patterns": (STRING | {"pattern": "^a+$|^b$"}, ["aa", "b"], ["ab"]),
    "long text": (STRING | {"minLength": 300, "maxLength": 100_000}, ["é" * 300], ["é" * 299]),
    "decimal": ({"anyOf": [{"type": "number"}, STRING | {"pattern": r"^\d+ m$"}]}, [12, 1.5, "12 m"], ["m"]),
    "intersection": ({"allOf": [{"enum": ["a", "bb", "cc"]}, {"enum": ["a", "bb"], "minLength": 2}]}, ["bb"], ["a"]),
    "many options": ({"enum": [f"option {number}" for number in range(2_000)]}, ["option 1999"], ["option 2000"]),
    "nullable": (DIGIT | {"nullable": True}, [1, None], [10, True]),
    "list": ({"type": "array", "items": DIGIT, "minItems": 2, "maxItems": 3}, [[1, 2], [1, 2, 3]], [[1], [1] * 4]),
    "empty list": ({"type": "array", "maxItems": 0}, [[]], [[1]]),
    "tuple": (TUPLE, [[1], [1, "a", None, None]], [[], [1, 2], [1, "a", 1], [1, "a", None, None, None]]),
    "map": ({"type": "object"} | OPEN, [{}, {"a": 1, "b c": True, "d": False}], [{"a": True}, {"b": 1}]),
    "odd keys": (record(**{"a": DIGIT, "ab": DIGIT, "b c": DIGIT}), [{"a": 1, "ab": 2, "b c": 3}], [{"a": 1}]),
    "root reference": ({"type": "array", "items": {"$ref": "#"}}, [[{"v": []}]], [[{}]]),
    "anchor": ({"$ref": "#digit", "$defs": {"a": DIGIT | {"$anchor": "digit"}}}, [1], [10]),
}  # fmt: skip


@pytest.mark.matrix
@pytest.mark.parametrize("family", RAW_FAMILIES)
@pytest.mark.parametrize(("schema", "valid", "invalid"), VALUES.values(), ids=VALUES)
def test_values(family: str, schema: object, valid: list[object], invalid: list[object]) -> None:
    assert [value for value in valid + invalid if fits(family, record(v=schema), {"v": value})] == valid


@pytest.mark.parametrize("family", RAW_FAMILIES)
def test_client_schemas(family: str) -> None:
    pydantic = Owner.model_json_schema()
    assert fits(family, pydantic, OWNER | {"price": 1.5}) and not fits(family, pydantic, OWNER | {"born": "now"})
    assert fits(family, ZOD, ZOD_VALUE) and not fits(family, ZOD, ZOD_VALUE | {"again": "x"})


OPTIONAL = {"properties": dict.fromkeys("abcde", DIGIT), "required": ["c"]}
PARAMETERS: dict[str, tuple[Json, list[str], list[str]]] = {
    "optional": (OPTIONAL, ["c", "ac", "bce", "abcde"], ["", "ab", "de", "cx"]),
    "all optional": (OPTIONAL | {"required": []}, ["", "a", "e", "bd"], ["x"]),
    "additional": (OPTIONAL | {"additionalProperties": DIGIT}, ["c", "acxy"], ["x"]),
    "undeclared": ({"required": ["a"]}, ["a", "ab"], ["b"]),
    "impossible": ({"properties": {"a": {"not": {}}, "b": DIGIT}}, ["b"], ["a"]),
    "reference": ({"$ref": "#/$defs/a", "$defs": {"a": OPTIONAL}}, ["cd"], ["d"]),
    "intersection": ({"allOf": [OPTIONAL, {"required": ["a"]}]}, ["ac"], ["a", "c"]),
    "counted": (OPTIONAL | {"minProperties": 2, "maxProperties": 3}, ["ac", "cde"], ["c", "abcd"]),
    "patterns": (
        OPTIONAL | {"patternProperties": {"^[xy]": DIGIT, "z": STRING | {"minLength": 2}}},
        ["cxy"],
        ["cw", "cz"],
    ),
    "union": (OPTIONAL | {"oneOf": [{"required": ["a"]}, {"required": ["e"]}]}, ["ac", "ce"], ["c"]),
}


@pytest.mark.matrix
@pytest.mark.parametrize("family", RAW_FAMILIES)
@pytest.mark.parametrize(("schema", "valid", "invalid"), PARAMETERS.values(), ids=PARAMETERS)
def test_parameters(family: str, schema: Json, valid: list[str], invalid: list[str]) -> None:
    assert [names for names in valid + invalid if fits(family, schema, dict.fromkeys(names, 1))] == valid


@pytest.mark.parametrize("family", RAW_FAMILIES)
def test_additional_parameters_have_their_type(family: str) -> None:
    assert fits(family, {"additionalProperties": STRING}, {"PORT": "8000"})


FILES = [
    '<api>\n  <function name="area">\n    <parameter>radius</parameter>\n  </function>\n</api>',
    '<service>\n<parameter name="port">80</parameter>\n<parameter name="w">\n/srv\n</parameter>\n</service>',
    '<a><parameter name="x"/>\n<parameters><parameter><name>b</name></parameter>\n</parameters></a>',
    'Write `<parameter=NAME>` first, and "</parameter>" last.\n</parameter>\nThat is all.',
    "<parameter>\n<name>a</name>\n</parameter>",
    "usage: cmd [<parameter>] <parameter>...\n  <parameter>  the name\nor cmd <parameter>\nend",
    "x</parameter>\n  <parameter>1</parameter><parameter>2</parameter>\n<b/>",
]


@pytest.mark.matrix
@pytest.mark.parametrize(("forced", "string"), [(True, STRING | {"minLength": 1}), (False, STRING)])
@pytest.mark.parametrize("family", [*RAW_FAMILIES, "mimo", "minimax_m2", "glm45"])
def test_a_string_holds_xml_and_examples_of_calls(family: str, forced: bool, string: Json) -> None:
    model = model_for(FAMILIES[family].call_format)
    plan = replace(model.plan({"f": record(v=string, w=DIGIT)}, strict=True), forced=forced)
    example = written_by(family, ("f", {"v": "a", "w": 2}))
    for file in [*FILES, f"First:\n{example}\nNever do this:\n{example}\nEnd."]:
        text = written_by(family, ("f", {"v": f"«{file}»", "w": 1}))
        assert model.accepts(plan, text), file
        assert parse(plan, text) == [("f", {"v": file, "w": 1})]
        assert not model.accepts(plan, written_by(family, ("f", {"v": f"«{file}»", "w": 10})))


@pytest.mark.matrix
@pytest.mark.parametrize("family", ["qwen3_coder", "mimo", "minimax_m2"])
@pytest.mark.parametrize("string", [STRING, STRING | {"minLength": 1, "maxLength": 100_000}], ids=["free", "bounded"])
def test_the_parser_ends_a_string_where_the_grammar_does(family: str, string: Json, soak: bool) -> None:
    """`fits` compares the two."""
    parts = ["<parameter", "</parameter>", "<parameter=w>", '<parameter name="w">', "</para", "</p>", *'\n\n<> /"x']
    rng = random.Random(0)
    schema = record(v=string, w=DIGIT)
    texts = ["".join(rng.choices(parts, k=rng.randint(1, 6))) for _ in range(5_000 if soak else 60)]
    assert sum(fits(family, schema, {"v": text, "w": 1}) for text in texts) > len(texts) / 10
    assert fits(family, schema, {"v": "<b>x</p> <para </para", "w": 1})


@pytest.mark.matrix
@pytest.mark.parametrize("kind", MARKER_KINDS)
@pytest.mark.parametrize("call_format", CALL_FORMATS)
def test_a_strict_tool_follows_its_schema_amid_free_text(call_format: str, kind: str) -> None:
    model = model_for(call_format, kind)
    spelling = model.spelling
    reasoning = model.spelling.reasoning
    tools = {"f": JsonSchema(record(v={"enum": ["red"]}), strict=True), "g": JsonSchema(record(v=DIGIT))}
    plan = replace(model.plan({}), tools=tools, forced=False, reasoning=reasoning)
    thought = f"{reasoning.start}Hm < 1.{reasoning.end}" if reasoning else ""
    prose = f"{spelling.commentary_opening}Look.{reasoning.end}" if spelling.channels else "Look.\n"
    for before in ("", thought + prose + spelling.start_marker * spelling.bare):
        for call, allowed in [(("f", {"v": "red"}), True), (("g", {"w": "x"}), True), (("f", {"v": "green"}), False)]:
            text = before + spelling.spell([call])
            assert model.accepts(plan.with_only_strict_schemas(), text) == allowed, text
            if allowed:
                assert parse_tokens(plan, text).decoded_calls == [call]
    if spelling.separator is not None:
        calls = [("f", {"v": "red"})] * 2
        assert model.accepts(plan, spelling.spell(calls)) and parse(plan, spelling.spell(calls)) == calls
    for answer in ("No call is needed.", '{"a": 1}'):
        assert model.accepts(plan, thought + spelling.content_opening + answer)


@pytest.mark.parametrize("call_format", ["hermes", "qwen3_coder", "glm47", "mistral_args", "gemma4", "deepseek_v4"])
def test_the_grammar_of_a_strict_tool_lets_a_quotation_end(call_format: str) -> None:
    model = model_for(call_format)
    plan = replace(model.plan({"f": record(v=DIGIT)}, strict=True), forced=False)
    spelling = model.spelling
    for text in (f"See:\n```\n{spelling.spell([('f', {'v': 1})])}\n```\nNo.", f"Use `{spelling.start_marker}` first."):
        assert model.accepts(plan, text)
        assert parse_tokens(plan, text) == ("", text, [])


@pytest.mark.matrix
@pytest.mark.parametrize("kind", MARKER_KINDS)
@pytest.mark.parametrize("call_format", CALL_FORMATS)
def test_no_random_answer_in_free_text_breaks_a_strict_schema(call_format: str, kind: str, soak: bool) -> None:
    model = model_for(call_format, kind)
    rng = random.Random(call_format + kind)
    schema = record(s=STRING | {"maxLength": 40}, v={"enum": ["red"]})
    plan = replace(model.plan({"f": schema}, strict=True), forced=False, reasoning=model.spelling.reasoning)
    matcher = model.matcher(plan)
    validator = jsonschema_rs.validator_for(schema)
    for _ in range(300 if soak else 3):
        text = model.decode(model.walk(matcher.deep_copy(), rng, model.spelling.spell([("f", {"v": "green"})])))
        assert all(tool != "f" or validator.is_valid(value) for tool, value in parse_tokens(plan, text).runnable_calls)


@pytest.mark.parametrize("family", RAW_FAMILIES)
def test_a_parameter_cannot_be_repeated(family: str) -> None:
    model = model_for(FAMILIES[family].call_format)
    plan = model.plan({"f": OPEN})
    text = written_by(family, ("f", {"a": 1, "zz": True}))
    assert model.accepts(plan, text) and not model.accepts(plan, text.replace("zz", "a"))


@pytest.mark.parametrize("name", STRING_FORMATS)
def test_formats_of_raw_strings(name: str) -> None:
    examples = {
        "date": "2024-02-29",
        "time": "23:59:00.5+01:00",
        "date-time": "2024-12-31T08:00:00Z",
        "duration": "P1DT2H30M",
        "email": "a.b+c@example.org",
        "hostname": "a-b.example.org",
        "ipv4": "10.0.0.255",
        "ipv6": "2001:db8::1",
        "uuid": "123e4567-e89b-12d3-a456-426614174000",
        "uri": "https://example.org/a%20b?c=d#e",
    }
    schema = record(v=STRING | {"format": name})
    assert fits("qwen3_coder", schema, {"v": examples[name]})
    assert not fits("qwen3_coder", schema, {"v": examples[name] + " "})


def test_a_name_that_tags_cannot_spell_is_left_out_or_refused() -> None:
    schema = record(**{"a>b": DIGIT, "a:b": DIGIT})
    assert fits("qwen3_coder", schema | {"required": []}, {"a:b": 1})
    assert not fits("qwen3_coder", schema | {"required": []}, {"a>b": 1})
    with pytest.raises(ValueError, match="cannot spell the parameter name 'a>b'"):
        fits("qwen3_coder", schema, {})
    gemma = model_for("gemma4")
    plan = gemma.plan({"f": schema})
    text = gemma.decode(gemma.walk(gemma.matcher(plan), random.Random(0)))
    assert parse(plan, text)[0][1].keys() == {"a>b", "a:b"}


_REPLAY = """
import json, sys
from llguidance import LLMatcher, LLTokenizer
for tokenizer, grammar, tokens in json.load(sys.stdin):
    matcher = LLMatcher(LLTokenizer(tokenizer, eos_token=1), grammar)
    assert all(matcher.compute_logit_bias()[token] and matcher.consume_token(token) for token in tokens), grammar
"""


@pytest.mark.vllm
def test_the_llguidance_of_vllm_follows_the_same_grammars() -> None:
    cases = []
    for model in map(model_for, CALL_FORMATS):
        tools = BOUNDED_TOOLS | {name: record(v=schema) for name, (schema, _, _) in VALUES.items()}
        plan = replace(model.plan(tools), reasoning=model.spelling.reasoning)
        answer = model.walk(
            model.matcher(replace(model.plan(BOUNDED_TOOLS), reasoning=plan.reasoning)), random.Random(0)
        )
        cases.append((model.tokenizer.to_str(), build_grammar(plan), [*answer, EOS]))
        strict = replace(model.plan(BOUNDED_TOOLS, strict=True), forced=False, reasoning=plan.reasoning)
        answer = model.encode(model.spelling.spell([("write", {"text": "a<b>"})]))
        cases.append((model.tokenizer.to_str(), build_grammar(strict), [*answer, EOS]))
    subprocess.run([VLLM_PYTHON, "-c", _REPLAY], input=json.dumps(cases), text=True, check=True, timeout=120)
