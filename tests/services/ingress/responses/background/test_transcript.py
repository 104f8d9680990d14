"""A response's events depend only on its job and its tokens."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from segue.contracts.v1.background_pb2 import BackgroundJob, Ending, Output
from segue.contracts.v1.common_pb2 import GenerationRequest
from segue_ingress.conversation.constraints import Choice, Grammar, JsonSchema, Regex
from segue_ingress.conversation.formats import CALL_FORMATS, HERMES
from segue_ingress.responses.background.transcript import _FORMAT, Transcript
from segue_ingress.responses.output import new_response
from tests.services.ingress.responses.background.support import BackgroundApi
from tests.services.ingress.responses.support import WEATHER, spelt_out, tool_call
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.models import END, load_model
from tests.services.ingress.support.real_templates import FAMILIES

# Stored jobs have this form, so it must stay readable. Add another for a new format, and do not change this one.
STORED_FORMAT = Path(__file__).with_name("job_format.json").read_bytes()
TOOLS = [
    WEATHER,
    {"type": "custom", "name": "patch"},
    {"type": "namespace", "name": "geo", "description": "", "tools": [WEATHER]},
]
CALLS = tool_call("weather", city="Köln") + tool_call("patch", input='a\n"b"') + tool_call("geo__weather", city="Oslo")
ANSWERS = {
    "text": ("héllo 日本", {}),
    "nothing": ("", {}),
    "reasoning": ("<think>hmm</think>Yes.", {"include": ["reasoning.encrypted_content"]}),
    "summary": ("<think>hmm</think>Yes.", {"reasoning": {"summary": "auto"}}),
    "hidden reasoning": ("<think>hmm</think>Yes.", {"include_reasoning": False}),
    "calls": (f"Wait.{CALLS}", {"tools": TOOLS}),
    "surplus call": (CALLS, {"tools": TOOLS, "parallel_tool_calls": False}),
    "stop string": ("one, two, three", {"stop": ["two"], "include_stop_str_in_output": True}),
    "token limit": ("hello there", {"max_output_tokens": 4}),
    "prewarm": ("hello", {"prompt_cache_options": {"prewarm": True}}),
}


def comparable(events: list[Any]) -> Any:
    """Remove what differs between two requests, and between the foreground and the background."""
    kept = []
    for event in events:
        if "response" in event:
            same = {"created_at": 0, "completed_at": 0, "segue": None, "background": None}
            status = {"status": None} if event["type"] == "response.created" else {}
            event = event | {"response": event["response"] | same | status}
        if event["type"] != "response.queued":
            kept.append(event | {"sequence_number": None})
    return json.loads(re.sub(r"_[0-9a-f]{32}|(?<=call_)[0-9a-f]{24}", "", json.dumps(kept)))


@pytest.mark.slow
@pytest.mark.parametrize("answer", ANSWERS)
async def test_events_match_the_foreground_and_are_the_same_for_every_reader(api: BackgroundApi, answer: str) -> None:
    text, fields = ANSWERS[answer]
    api.reply_with(text)
    foreground = await api.stream(**fields)
    api.harness.router.script = generates([*spelt_out(text), END], batch=1 + len(text) // 8, gap_s=0.005)
    live = await api.stream(background=True, **fields)
    assert [event["type"] for event in live[:3]] == ["response.created", "response.queued", "response.in_progress"]
    assert comparable(live) == comparable(foreground)

    response = live[-1]["response"]
    assert await api.poll(response["id"]) == response
    for after in (-1, 0, len(live) // 2, len(live) - 2, len(live) - 1, len(live) + 9):
        assert await (await api.follow(response["id"], after)).read() == live[after + 1 :]


def events_of_stored_job(model: Path, text: str, batch: int) -> list[Any]:
    request = GenerationRequest(request_id="req-1", output_start=3, stop_token_ids=[END])
    response = new_response("resp_" + "0" * 32, {"background": True, "created_at": 0})
    transcript = Transcript(
        response, BackgroundJob(request=request, format=STORED_FORMAT), load_model(model).token_bytes
    )
    think = transcript.format.plan.marker_ids["<think>"]
    tokens = [think, *spelt_out(text.removeprefix("<think>")), END]
    events = transcript.begin()
    for start in range(0, len(tokens), batch):
        events += transcript.feed(tokens[start : start + batch])
    return events + transcript.end(Output(ending=Ending(ended_ms=1_000, details=b"{}")))


def test_a_stored_job_stays_readable_and_its_events_do_not_depend_on_batches(model: Path) -> None:
    text = f"<think>hé</think>Wait.{CALLS}"
    events = events_of_stored_job(model, text, batch=1)
    assert all(events_of_stored_job(model, text, batch) == events for batch in (2, 7, 1_000))
    reasoning, message, weather, patch, namespaced = events[-1]["response"]["output"]
    assert (reasoning["summary"][0]["text"], message["content"][0]["text"]) == ("hé", "Wait.")
    assert (weather["id"], weather["call_id"]) == ("fc_" + "0" * 47 + "2", "call_e80c71a2545d7b892841318e")
    assert (patch["input"], namespaced["namespace"]) == ('a\n"b"', "geo")


def test_a_replay_tells_control_tokens_from_their_spelling() -> None:
    family = FAMILIES["qwen3"]
    quote = tool_call("weather", city="Quoted")
    model = family.model()
    stored = _FORMAT.validate_json(STORED_FORMAT)
    plan = replace(stored.plan, marker_ids={marker: model.tag_ids[marker] for marker in HERMES.markers})
    request = GenerationRequest(output_start=3, stop_token_ids=model.chat_stop_ids)
    job = BackgroundJob(request=request, format=_FORMAT.dump_json(replace(stored, plan=plan)))
    transcript = Transcript(new_response("resp_" + "0" * 32, {"background": True}), job, model.token_bytes)
    transcript.feed(family.encode(f"{quote}.{tool_call('weather', city='Oslo')}", [quote]))
    transcript.end(Output(ending=Ending(details=b"{}")))
    message, call = transcript.response["output"]
    assert (message["content"][0]["text"], call["arguments"]) == (f"{quote}.", '{"city": "Oslo"}')


def test_every_call_format_and_constraint_survives_storage() -> None:
    stored = _FORMAT.validate_json(STORED_FORMAT)
    schema = JsonSchema({"const": 10**99, "pattern": "x", "source": None}, strict=True)
    plans = [replace(stored.plan, call_format=f, reasoning=f.reasoning) for f in CALL_FORMATS.values()]
    plans += [replace(stored.plan, constraint=c) for c in (schema, Regex("a+"), Choice(["a", "b"]), Grammar("a"))]
    for plan in plans:
        assert _FORMAT.validate_json(_FORMAT.dump_json(replace(stored, plan=plan))) == replace(stored, plan=plan)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("value", "status"),
    [
        ("9" * 100, 200),
        ("1e999", 200),
        ("NaN", 200),
        ('"\\u0000"', 200),
        ('"\\ud800"', 200),
        ("9" * 101, 400),
        *(("[" * depth + "]" * depth, 200) for depth in (100, 196)),
        *(("[" * depth + "]" * depth, 400) for depth in (197, 198, 300)),
    ],
    ids=lambda value: f"{value:.6}-{len(value)}" if isinstance(value, str) else None,
)
async def test_an_odd_schema_is_served_or_refused(api: BackgroundApi, value: str, status: int) -> None:
    tool = f'{{"type": "function", "name": "f", "parameters": {{"default": {value}}}}}'
    created = await api.http.post("/v1/responses", content=f'{{"input": "hi", "background": true, "tools": [{tool}]}}')
    assert created.status_code == status, created.text
    if status == 200:
        assert (await api.result(created.json()["id"]))["status"] == "completed"
