"""Storing, continuing, listing and deleting responses."""

from __future__ import annotations

import re
from itertools import cycle, pairwise
from typing import Any

import pytest
from openai.types.responses import ResponseItemList

from segue_ingress.responses import records, routes
from tests.services.ingress.responses.support import WEATHER, Api, spelt_out, tool_call
from tests.services.ingress.support.models import CONTEXT

FIRST_TURN = ["user:hi", "assistant:hello there"]
USER = {"role": "user", "content": "hi"}
PADDING = "x" * 1_000_000


async def test_a_continuation_starts_with_the_generated_ids(api: Api) -> None:
    text = tool_call("weather", city="Bethel").replace(": ", ":")
    api.reply_with(text)
    first = await api.create(tools=[WEATHER])
    processed = [*api.routed.tokens, *spelt_out(text)]
    result = {"type": "function_call_output", "call_id": first["output"][0]["call_id"], "output": "sunny"}
    fields = {"tools": [WEATHER], "previous_response_id": first["id"], "input": [result]}
    second = await api.create(**fields)
    assert api.routed.tokens[: len(processed)] == processed and "sunny" in api.turns[-2]
    assert (await api.sdk.input_tokens.count(**fields)).input_tokens == second["usage"]["input_tokens"]


async def test_instructions_and_tools_are_not_inherited(api: Api) -> None:
    first = await api.create(instructions="Be brief.", tools=[WEATHER])
    await api.create(previous_response_id=first["id"], input="more")
    assert api.turns == [*FIRST_TURN, "user:more", "assistant:"]
    await api.create(previous_response_id=first["id"], instructions="Be kind.")
    assert api.turns[:3] == ["system:Be kind.", *FIRST_TURN]


async def test_a_child_outlives_its_parent(api: Api) -> None:
    parent = await api.create()
    child = await api.create(previous_response_id=parent["id"])
    await api.sdk.delete(parent["id"])
    assert (await api.error(400, previous_response_id=parent["id"]))["code"] == "previous_response_not_found"
    assert (await api.http.get(f"/v1/responses/{child['id']}")).json() == child
    await api.create(previous_response_id=child["id"])
    assert api.turns[:4] == 2 * FIRST_TURN


async def test_item_references_are_resolved(api: Api) -> None:
    items: list[object] = []
    for _ in range(3):
        items.append({"role": "user", "content": "hi"})
        response = await api.create(input=items)
        items.append({"type": "item_reference", "id": response["output"][0]["id"]})
    assert api.turns[:4] == 2 * FIRST_TURN and response["segue"]["spliced_tokens"]
    for unknown in ("msg_1", response["output"][0]["id"] + "0"):
        assert (await api.error(404, input=[{"id": unknown}]))["param"] == "input"


async def test_input_items_are_listed_in_pages(api: Api) -> None:
    first = await api.create(instructions="not an item")
    items = [{"id": "same", "role": "user", "content": text} for text in "abc"]
    second = await api.create(previous_response_id=first["id"], input=items)
    listed = [item.content[0].text async for item in api.sdk.input_items.list(second["id"], limit=2, order="asc")]
    assert listed == ["hi", "hello there", "a", "b", "c"]
    url = f"/v1/responses/{second['id']}/input_items"
    page = ResponseItemList.model_validate((await api.http.get(url)).json())
    assert [item.content[0].text for item in page.data] == listed[::-1] and not page.has_more
    for name, value in (("limit", "101"), ("limit", "²"), ("order", "up"), ("after", "msg_1")):
        assert (await api.http.get(url, params={name: value})).json()["error"]["param"] == name


async def test_truncation_drops_old_turns_and_later_turns_keep_the_new_prefix(api: Api) -> None:
    items = [{"role": "developer", "content": "rules"}]
    for letter in "abcd":
        items += [{"role": "user", "content": letter * 1_500}, {"role": "assistant", "content": "ok"}]
    assert (await api.error(400, input=items[:-1]))["code"] == "context_length_exceeded"
    response = await api.create(input=items[:-1], truncation="auto")
    # The turns with "a" and "b" are dropped.
    assert [turn[:6] for turn in api.turns] == ["system", "user:c", "assist", "user:d", "assist"]
    assert (await api.create(previous_response_id=response["id"]))["segue"]["spliced_tokens"] > 3_000
    await api.error(400, input="a" * 5_000, truncation="auto")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("store", [False, True], ids=["resent", "stored"])
@pytest.mark.parametrize("tool_loop", [False, True], ids=["turns", "tool loop"])
async def test_truncation_keeps_its_cut_while_a_conversation_grows(api: Api, store: bool, tool_loop: bool) -> None:
    items: list[Any] = [{"role": "developer", "content": "rules"}, {"role": "user", "content": "the task"}]
    api.reply_with(tool_call("f") if tool_loop else "ok")
    prompts = []
    parent = None
    for turn in range(60):
        fields = {"store": store, "previous_response_id": parent, "tools": [{"type": "function", "name": "f"}]}
        response = await api.create(input=items, truncation="auto", max_output_tokens=100, **fields)
        prompts.append(list(api.routed.tokens))
        assert "rules" in api.turns[0] and (not turn or f"{turn - 1:03}" in api.turns[-2])
        assert not tool_loop or (api.turns[1] == "user:the task" and "(no result)" not in str(api.turns))
        new = {"role": "user", "content": f"{turn:03}" * 40}
        if tool_loop:
            new = {
                "type": "function_call_output",
                "call_id": response["output"][0]["call_id"],
                "output": new["content"],
            }
        items, parent = ([new], response["id"]) if store else ([*items, *response["output"], new], None)
    cuts = [new for old, new in pairwise(prompts) if new[: len(old)] != old]
    step = len(prompts[2]) - len(prompts[1])
    capacity = CONTEXT - len(prompts[0])
    # Once the context is full, each cut must make space for at least a quarter of it.
    assert 1 <= len(cuts) <= 1 + (60 * step - capacity) / (capacity / 4) < 13
    assert min(map(len, cuts)) >= CONTEXT / 2


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("sizes", [[150], [600], [40, 40, 900, 200, 40, 2_600]], ids=str)
async def test_a_cut_moves_only_when_it_no_longer_fits(api: Api, sizes: list[int]) -> None:
    async def count(items: list[Any], **fields: Any) -> int:
        return (await api.sdk.input_tokens.count(input=items, **fields)).input_tokens

    items = [USER]
    whole = []
    kept = []
    for step, size in zip(range(45), cycle(sizes)):
        items.append({"type": "function_call", "call_id": f"{step:02}", "name": "f"})
        items.append({"type": "function_call_output", "call_id": f"{step:02}", "output": "x" * size})
        whole.append(await count(items))
        kept.append(await count(items, truncation="auto"))
    unmoved = [old + after - before for old, (before, after) in zip(kept, pairwise(whole), strict=False)]
    moves = [expected for expected, actual in zip(unmoved, kept[1:], strict=True) if expected != actual]
    assert len(moves) > 1 and min(moves) > CONTEXT - CONTEXT // 4 >= max(kept)


async def test_truncation_drops_later_system_messages_with_their_turns(api: Api) -> None:
    items: list[Any] = [{"role": "developer", "content": "rules"}]
    for turn in range(30):
        items += [USER, {"role": "assistant", "content": "ok"}, {"role": "developer", "content": f"<{turn}>" * 100}]
    items.insert(3, {"type": "additional_tools", "tools": [WEATHER]})
    response = await api.create(input=[*items, USER], truncation="auto")
    prompt = "".join(api.turns)
    assert "rules" in api.turns[0] and "<0>" not in prompt and "<29>" in prompt
    assert prompt.count("user:hi") == len(set(re.findall(r"<\d+>", prompt))) > 1
    assert "weather" in (await api.http.get(f"/v1/responses/{response['id']}/input_items?order=asc")).text


async def test_truncating_a_long_history_takes_few_attempts(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []
    prepare = routes.prepare
    monkeypatch.setattr(
        routes, "prepare", lambda *arguments, **named: attempts.append(1) or prepare(*arguments, **named)
    )
    await api.create(input=[{"role": "user", "content": "x" * 200}] * 500, truncation="auto")
    assert len(api.routed.tokens) >= CONTEXT / 2 and 1 < len(attempts) <= 8


@pytest.mark.parametrize(("budget", "turns"), [(100, 4), (900, 2), (32_000, 2)])
async def test_truncation_makes_space_for_the_answer(api: Api, budget: int, turns: int) -> None:
    exchanges = [{"role": "user", "content": "a" * 800}, {"role": "assistant", "content": "ok"}] * 4
    await api.create(input=exchanges[:-1], truncation="auto", max_output_tokens=budget)
    assert sum(turn.startswith("user") for turn in api.turns) == turns


@pytest.mark.parametrize("budget", [None, 900])
async def test_a_growing_conversation_keeps_space_for_answers_and_is_counted_alike(
    api: Api, budget: int | None
) -> None:
    items: list[Any] = []
    for _ in range(8):
        items.append({"role": "user", "content": "x" * 600})
        fields = {"input": items, "truncation": "auto", "max_output_tokens": budget}
        await api.create(**fields)
        assert CONTEXT - len(api.routed.tokens) >= (budget or CONTEXT // 4)
        counted = await api.http.post("/v1/responses/input_tokens", json=fields)
        assert counted.json()["input_tokens"] == len(api.routed.tokens)
        items.append({"role": "assistant", "content": "ok"})


async def test_long_instructions_do_not_cost_a_short_history(api: Api) -> None:
    rules = "x" * (CONTEXT * 4 // 5)
    turns = [{"role": "user", "content": "I am Al."}, {"role": "assistant", "content": "ok"}, USER]
    in_field = {"instructions": rules, "input": turns}
    in_message = {"input": [{"role": "developer", "content": rules}, *turns]}
    for fields in (in_field, in_message):
        await api.create(**fields, truncation="auto")
        assert "I am Al." in "".join(api.turns)


@pytest.mark.parametrize("response_id", ["resp_" + "0" * 32, "resp_x", "é"])
async def test_an_unknown_id_is_not_found(api: Api, response_id: str) -> None:
    for method, suffix in (("GET", ""), ("DELETE", ""), ("GET", "/input_items")):
        assert (await api.http.request(method, f"/v1/responses/{response_id}{suffix}")).status_code == 404
    await api.error(400, previous_response_id=response_id)


async def test_an_outage_fails_only_requests_that_need_the_store(api: Api) -> None:
    stored = await api.create()
    api.harness.catalog.store_available = False
    for response in (await api.create(), (await api.stream())[-1]["response"]):
        assert (response["status"], response["store"]) == ("completed", False)
        assert "unavailable" in response["segue"]["not_stored"]
    assert "not_stored" not in (await api.create(store=False))["segue"]
    await api.error(503, previous_response_id=stored["id"])
    assert (await api.http.delete(f"/v1/responses/{stored['id']}")).status_code == 503


async def test_a_conversation_that_outgrows_the_store_is_still_answered(api: Api, monkeypatch) -> None:
    monkeypatch.setattr(records, "_MAX_RECORD_BYTES", 10_000)
    first = await api.create(input="x" * 1_000)
    second = await api.create(previous_response_id=first["id"], input="x" * 1_500)
    assert not second["store"] and "too large" in second["segue"]["not_stored"]


@pytest.mark.parametrize(
    "fields",
    [
        {
            "text": {"format": {"type": "json_schema", "schema": {}, "description": PADDING}},
            "chat_template_kwargs": {"show_output_schema": False},
        },
        {"tools": [WEATHER | {"output_schema": PADDING}]},
        {"input": [{"type": "additional_tools", "tools": [WEATHER | {"output_schema": PADDING}]}, USER]},
        {"input": [*({"type": "reasoning", "id": f"{number:02000}"} for number in range(500)), USER]},
    ],
    ids=["format", "tool", "additional tool", "many ids"],
)
async def test_a_response_that_is_far_larger_than_its_tokens_is_answered_but_not_stored(api: Api, fields) -> None:
    response = (await api.post(**fields)).json()
    assert not response["store"] and "too large" in response["segue"]["not_stored"]
    assert response["status"] == "completed" and not api.harness.catalog.responses


@pytest.mark.parametrize("count", [1, 70])
async def test_a_chain_does_not_copy_reasoning_that_never_reaches_the_prompt(api: Api, count: int) -> None:
    def reasoning(summary: str) -> object:
        parts = {"content": [{"type": "reasoning_text", "text": ""}], "summary": [{"type": "text", "text": summary}]}
        return {"type": "reasoning", **parts}

    response = await api.create(input=[*count * [reasoning("x" * (7_000_000 // count))], reasoning("newest"), USER])
    for _ in range(2):
        response = await api.create(previous_response_id=response["id"])
    sizes = [len(body) for body in api.harness.catalog.responses.values()]
    assert len(sizes) == 3 and max(sizes) < (5_000 if count == 1 else 300_000)
    assert "newest" in (await api.http.get(f"/v1/responses/{response['id']}/input_items")).text


async def test_a_large_response_that_is_already_stored_can_be_read_and_continued(api: Api) -> None:
    first = await api.create(metadata={"padding": "PAD"})
    stored = api.harness.catalog.responses
    (key,) = stored
    stored[key] = stored[key].replace(b"PAD", PADDING.encode())
    assert (await api.sdk.retrieve(first["id"])).metadata == {"padding": PADDING}
    assert (await api.create(previous_response_id=first["id"]))["store"] and api.turns[:2] == FIRST_TURN
