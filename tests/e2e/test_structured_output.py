"""Constrained answers survive kill -9 of their worker, and hostile schemas do not disturb them.

The tiny model has random weights, so only the grammar can make its output valid.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, field
from typing import Any

import pytest

from tests.e2e.support import SAMPLED
from tests.support.deployment import Deployment
from tests.support.hostile_schemas import exponential, reference_chain

ITEMS = 40
WORDS = {"type": "array", "items": {"type": "string", "maxLength": 6}, "minItems": ITEMS, "maxItems": ITEMS}
SCHEMA = {"type": "object", "properties": {"words": WORDS}, "required": ["words"]}
Json = dict[str, Any]


def as_answer(schema: Json) -> Json:
    return {"response_format": {"type": "json_schema", "json_schema": {"name": "words", "schema": schema}}}


def as_call(schema: Json) -> Json:
    tool = {"type": "function", "function": {"name": "note", "parameters": schema}}
    return {"tools": [tool], "tool_choice": "required", "parallel_tool_calls": False}


def chat_body(fields: Json) -> Json:
    return {"model": "tiny", "messages": [{"role": "user", "content": "List words."}], **SAMPLED, **fields}


@dataclass
class Answer:
    """A streamed answer. Two are equal if a client cannot tell their output apart."""

    content: str = ""
    names: list[str] = field(default_factory=list)
    arguments: str = ""
    finish_reasons: list[str] = field(default_factory=list)
    served: Json = field(default_factory=dict, compare=False)


async def stream(deployment: Deployment, fields: Json, inside_json: asyncio.Event | None = None) -> Answer:
    answer = Answer()
    url = deployment.cluster.base_url + "/chat/completions"
    body = chat_body(fields) | {"stream": True, "stream_options": {"include_usage": True}}
    async with deployment.http.stream("POST", url, json=body) as response:
        assert response.status_code == 200, await response.aread()
        async for line in response.aiter_lines():
            if not line.startswith("data: {"):
                continue
            event = json.loads(line.removeprefix("data: "))
            assert "error" not in event, event
            if not event["choices"]:
                answer.served = event["segue"]
                continue
            (choice,) = event["choices"]
            answer.content += choice["delta"].get("content") or ""
            answer.finish_reasons += filter(None, [choice["finish_reason"]])
            for call in choice["delta"].get("tool_calls", ()):
                answer.names += filter(None, [call["function"].get("name")])
                answer.arguments += call["function"]["arguments"]
            if inside_json and "," in answer.content + answer.arguments:
                inside_json.set()
    assert len(json.loads(answer.content + answer.arguments)["words"]) == ITEMS
    return answer


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("call", [False, True], ids=["JSON answer", "tool call"])
async def test_answer_is_unchanged_by_killing_its_worker(deployment: Deployment, call: bool) -> None:
    fields = as_call(SCHEMA) if call else as_answer(SCHEMA)
    inside_json = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        streaming = tasks.create_task(stream(deployment, fields, inside_json))
        await inside_json.wait()
        worker = await deployment.admin.busiest_worker()
        worker.child.kill()
        await worker.child.wait_crashed()
    answer = streaming.result()
    first, *_, resumed = answer.served["attempt_details"]
    assert first["worker"] == worker.name != resumed["worker"] and resumed["resumed_at"] > 0
    assert (answer.names, answer.finish_reasons) == ((["note"], ["tool_calls"]) if call else ([], ["stop"]))
    assert answer == await stream(deployment, fields)


@pytest.mark.slow
@pytest.mark.long
async def test_hostile_schemas_are_refused_while_another_stream_continues(deployment: Deployment) -> None:
    url = deployment.cluster.base_url + "/chat/completions"
    inside_json = asyncio.Event()
    external = {"$ref": "http://127.0.0.1:9/schema.json"}
    attacks = [
        as_answer(reference_chain()),
        as_answer(exponential()),
        {"response_format": {"type": "json_schema", "json_schema": {"schema": external, "strict": True}}},
        {"structured_outputs": {"regex": "a?" * 30_000}},
    ]
    # In the prompt, the large schemas would exceed the context before they reached the compiler.
    attacks = [attack | {"chat_template_kwargs": {"show_output_schema": False}} for attack in attacks]
    answers: list[Answer] = []
    attack_ended = asyncio.Event()

    async def keep_streaming() -> None:
        while not attack_ended.is_set():
            answers.append(await stream(deployment, as_answer(SCHEMA), inside_json))

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(keep_streaming())
        await inside_json.wait()
        for response in await asyncio.gather(*(deployment.http.post(url, json=chat_body(a)) for a in attacks)):
            assert (response.status_code, response.json()["error"]["code"]) == (400, "invalid_schema")
        # This one explodes too late for the ingress's trial, so the worker has to refuse it.
        late = await deployment.http.post(
            url, json=chat_body({"structured_outputs": {"regex": "[xy]{70}a{999999999}"}})
        )
        assert late.status_code == 400 and "too complex to evaluate" in late.text
        attack_ended.set()
    undisturbed = await stream(deployment, as_answer(SCHEMA))
    assert all(answer == undisturbed and answer.served["attempts"] == 1 for answer in answers)
