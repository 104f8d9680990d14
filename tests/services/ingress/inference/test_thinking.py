"""A thinking budget closes the reasoning with the model's own marker tokens, and leaves tokens for the answer."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from llguidance import LLMatcher, LLTokenizer
from tokenizers import Tokenizer

from segue.contracts.v1.background_pb2 import Output
from segue.tunnel import CloseReason
from segue_ingress.http.fields import IGNORED_FIELDS_HEADER
from segue_ingress.responses.background.producer import TokenProducer
from tests.services.ingress.anthropic.test_routes import create as create_message
from tests.services.ingress.responses.background.support import running_cluster
from tests.services.ingress.responses.background.test_holder import drain
from tests.services.ingress.responses.support import TEMPLATE, Api, spelt_out
from tests.services.ingress.support.fakes import RouterCall, Script, fake_catalog, generates, stalls_after
from tests.services.ingress.support.harness import TIMEOUT_S, Harness, parse_events, running, streamed_text
from tests.services.ingress.support.models import CONTEXT, END, byte_level, write_folder
from tests.services.ingress.support.real_templates import FAMILIES
from tests.support.polling import until

Json = dict[str, Any]

ENDLESS = "x" * CONTEXT
JSON_OBJECT = {"type": "json_object"}
TOOL = {"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}
ANALYSIS = "<|channel|>analysis<|message|>"
FINAL = "<|channel|>final<|message|>"
NEXT_MESSAGE = "<|end|><|start|>assistant"
THOUGHT = "<|channel>thought\n"
SPELLINGS = {  # the text before a thought, after it, and before the content
    "qwen3": ("<think>", "\n</think>", ""),
    "qwen3_5": ("", "\n</think>", ""),
    "glm47": ("", "</think>", ""),
    "mistral": ("[THINK]", "[/THINK]", ""),
    "gemma4": (THOUGHT, "\n<channel|>", ""),
    "gpt_oss": (ANALYSIS, NEXT_MESSAGE, FINAL),
    "muse_glimmer": (" to=self<|message|>", "<|eom|><|start|>assistant", " to=user<|message|>"),
    "inkling": ("<|content_thinking|>", "<|end_message|><|message_model|>", "<|content_text|>"),
}


@dataclass
class Model:
    """An ingress whose router continues whichever scripted text begins with the output so far."""

    harness: Harness
    tokenizer: Tokenizer
    eos: int

    def encode(self, text: str) -> list[int]:
        return self.tokenizer.encode(text, add_special_tokens=False).ids

    def script(self, *texts: str) -> Script:
        outputs = [[*self.encode(text), self.eos] for text in texts]

        async def run(call: RouterCall) -> None:
            request = call.submit.request
            done = list(request.tokens[request.output_start :])
            output = next((ids for ids in outputs if ids[: len(done)] == done), None)
            await generates(output or [*done, *self.encode("UNEXPECTED"), self.eos], batch=50)(call)

        return run

    def writes(self, *texts: str) -> None:
        self.harness.router.script = self.script(*texts)
        self.harness.router.calls.clear()

    async def choice(self, budget: int, **fields: Any) -> Json:
        fields = {"reasoning_effort": "high", "return_token_ids": True, **fields}
        response = await self.harness.chat(thinking_token_budget=budget, **fields)
        assert response.status_code == 200 and IGNORED_FIELDS_HEADER not in response.headers, response.text
        (choice,) = response.json()["choices"]
        grammar = self.harness.router.calls[-1].submit.request.sampling.grammar
        if grammar:
            matcher = LLMatcher(LLTokenizer(self.tokenizer.to_str(), eos_token=self.eos), grammar, log_level=0)
            assert matcher.consume_tokens(choice["token_ids"][:-1]) and matcher.is_accepting()
        return choice

    async def parts(self, budget: int, **fields: Any) -> tuple[str, str]:
        message = (await self.choice(budget, **fields))["message"]
        return message.get("reasoning") or "", message["content"]


@pytest.fixture(scope="module")
def spelt_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model whose tokenizer spells the markers letter by letter."""
    return write_folder(tmp_path_factory.mktemp("spelt"), byte_level(merges=()), chat_template=TEMPLATE)


@pytest.fixture(scope="module")
async def spelt(spelt_folder: Path) -> AsyncIterator[Model]:
    async with running(spelt_folder, generates([])) as harness:
        yield Model(harness, byte_level(merges=()), END)


@pytest.fixture(scope="module")
async def model(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Model]:
    family = FAMILIES[request.param]
    async with running(family.write_folder(tmp_path_factory.mktemp("family")), generates([])) as harness:
        yield Model(harness, family.tokenizer(), family.tokenizer().token_to_id(family.eos))
        await harness.wait_idle()


def family(*names: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("model", names, indirect=True)


@family("qwen3_5", "gpt_oss")
@pytest.mark.parametrize("strict", [False, True])
async def test_a_budget_ends_a_thought_inside_a_code_fence(model: Model, strict: bool, request: Any) -> None:
    start, end, opening = SPELLINGS[request.node.callspec.params["model"]]
    thought = "```\n" + "x" * 16
    answer = "Run:\n```\nls\n```"
    start_tokens = 1 if start else 0
    spent = start_tokens + len(model.encode(thought))
    model.writes(start + thought + ENDLESS, start + thought + end + opening + answer)
    tools = [{"function": TOOL["function"] | {"strict": strict}}]
    assert await model.parts(spent, tools=tools) == (thought, answer)


def cut_after(tokens: int, answer: str = "ok") -> tuple[str, str]:
    """Return the texts of a model that answers only if its thought is closed after this many tokens."""
    return f"<think>{ENDLESS}", f"<think>{'x' * tokens}\n</think>{answer}"


@pytest.mark.matrix
@family(*SPELLINGS)
@pytest.mark.parametrize("budget", [0, 1, 20])
@pytest.mark.parametrize("fields", [{}, {"response_format": JSON_OBJECT}], ids=["free", "constrained"])
async def test_each_spelling_is_closed(model: Model, budget: int, fields: Json, request: pytest.FixtureRequest) -> None:
    start, end, opening = SPELLINGS[request.node.callspec.params["model"]]
    thoughts = [f"{start}{'x' * length}{end}".replace("\n\n", "\n") for length in range(budget + 1)]
    model.writes(start + ENDLESS, *(f"{thought}{opening}{{}}" for thought in thoughts))
    reasoning, content = await model.parts(budget, max_tokens=200, **fields)
    # The marker that opens a thought counts against the budget, with up to two tokens.
    assert budget - 2 <= len(reasoning) <= budget and content == "{}"


@family("qwen3")
@pytest.mark.parametrize("stream", [False, True])
async def test_each_api_gets_an_answer_after_a_slice_that_ends_at_the_budget(model: Model, stream: bool) -> None:
    model.writes(*cut_after(tokens=9))
    harness = model.harness
    message = await create_message(harness, stream, thinking={"type": "enabled", "budget_tokens": 10})
    assert [block.get("thinking", block.get("text")) for block in message["content"]] == ["x" * 9, "ok"]
    # The budget of 10 is followed by a line break, the closing marker, "o", "k" and the stop token.
    assert (message["stop_reason"], message["usage"]["output_tokens"]) == ("end_turn", 10 + 5)
    first, second = (call.submit for call in harness.router.calls)
    assert (first.request.max_new_tokens, second.delivered, second.request.max_new_tokens) == (10, 12, 500 - 12)
    assert second.request.request_id == first.request.request_id and second.request.preferred_worker

    api = Api(harness)
    fields = {"thinking_token_budget": 10}
    response = (await api.stream(**fields))[-1]["response"] if stream else await api.create(**fields)
    assert [item["content"][0]["text"] for item in response["output"]] == ["x" * 9, "ok"]

    reply = await harness.chat(stream=stream, n=2, **fields)
    for index in range(2):
        if stream:
            assert streamed_text(parse_events(reply.text), index) == "ok"
        else:
            assert reply.json()["choices"][index]["message"]["content"] == "ok"


@family("qwen3")
async def test_a_budget_that_is_not_reached_changes_nothing(model: Model) -> None:
    model.writes(f"<think>xx</think>{'y' * 30}")
    assert await model.parts(budget=10) == ("xx", "y" * 30)
    assert await model.parts(budget=10, reasoning_effort="none") == await model.parts(
        budget=-1, reasoning_effort="none"
    )
    assert len(model.harness.router.calls) == 4  # Only the first request, which may think, was sliced.


@family("qwen3")
@pytest.mark.parametrize(
    ("budget", "limit", "spent"),
    [
        (1_024, 1_200, 1_024),  # The budget leaves more than an eighth.
        (79, 80, 68),  # Of 80 tokens, 10 are for the answer, and two for the line break and the closing marker.
        (31_999, 32_000, 68),  # The prompt is padded so that the context has only 80 tokens left.
    ],
)
async def test_an_eighth_of_the_output_is_kept_for_the_answer(
    model: Model, budget: int, limit: int, spent: int
) -> None:
    model.writes(*cut_after(spent - 1))
    await model.choice(budget=-1, max_tokens=1)
    padding = CONTEXT - 80 - len(model.harness.router.calls[0].prompt) if limit > CONTEXT else 0
    assert await model.parts(budget, text="hi" + "?" * padding, max_tokens=limit) == ("x" * (spent - 1), "ok")


@family("qwen3")
@pytest.mark.parametrize("top", [0, 2])
async def test_the_closing_tokens_are_reported_as_certain(model: Model, top: int) -> None:
    model.writes(*cut_after(tokens=2))
    entries = (await model.choice(budget=3, logprobs=True, top_logprobs=top))["logprobs"]["content"]
    assert [entry["token"] for entry in entries] == ["<think>", "x", "x", "\n", "</think>", "o", "k", "<|im_end|>"]
    for entry in entries[3:5]:
        assert entry["logprob"] == 0 and len(entry["top_logprobs"]) == min(top, 1)


@family("qwen3")
async def test_a_forced_call_follows_and_the_next_turn_repeats_its_ids(model: Model) -> None:
    model.writes(*cut_after(tokens=4, answer='<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>'))
    choice = await model.choice(budget=5, tools=[TOOL], tool_choice="required")
    earlier = model.harness.router.calls[0].prompt + choice["token_ids"]
    result = {"role": "tool", "tool_call_id": choice["message"]["tool_calls"][0]["id"], "content": "1"}
    await model.choice(budget=5, tools=[TOOL], messages=[{"role": "user", "content": "hi"}, choice["message"], result])
    assert model.harness.router.calls[-1].prompt[: len(earlier)] == earlier


@family("qwen3")
@pytest.mark.parametrize("budget", [2, 3, 4])
async def test_a_character_is_finished_first(model: Model, budget: int) -> None:
    model.writes("<think>" + "🙂" * 50, "<think>🙂\n</think>{}")
    assert await model.parts(budget, response_format=JSON_OBJECT) == ("🙂", "{}")


@family("qwen3")
async def test_a_thought_that_ends_with_a_line_break_gets_no_second_one(model: Model) -> None:
    model.writes(f"<think>xx\n{ENDLESS}", "<think>xx\n</think>ok")
    assert await model.parts(budget=4) == ("xx", "ok")


@family("gpt_oss")
@pytest.mark.parametrize("budget", [3, 4, 5, 6])
async def test_a_marker_of_several_tokens_is_finished_by_the_model(model: Model, budget: int) -> None:
    model.writes(f"{ANALYSIS}xx{NEXT_MESSAGE}{FINAL}{{}}")
    assert await model.parts(budget, response_format=JSON_OBJECT) == ("xx", "{}")


@pytest.mark.parametrize("budget", [3, 4, 7, 10])
async def test_a_spelt_marker_is_finished_by_the_model(spelt: Model, budget: int) -> None:
    spelt.writes("<think>xx</think>{}")
    assert await spelt.parts(budget, response_format=JSON_OBJECT) == ("xx", "{}")


async def test_endless_beginnings_of_a_marker_do_not_escape(spelt: Model) -> None:
    # Each "<" could begin the closing marker, but the thought may overrun its budget by at most 32 tokens.
    spelt.writes("<think>" + "<" * 99, f"<think>{'<' * 36}</think>{{}}")
    assert await spelt.parts(budget=5, response_format=JSON_OBJECT) == ("<" * 36, "{}")


@family("gemma4")
async def test_thoughts_share_the_budget_and_text_does_not_count(model: Model) -> None:
    begun = f"{THOUGHT}xxx<channel|>{'y' * 30}{THOUGHT}"
    model.writes(
        begun + ENDLESS, f"{begun}xxx\n<channel|>a{THOUGHT}{ENDLESS}", f"{begun}xxx\n<channel|>a{THOUGHT}<channel|>b"
    )
    assert await model.parts(budget=10) == ("x" * 6, "y" * 30 + "ab")
    ids = [call.id for call in model.harness.router.calls]
    assert ids[-3:] == [ids[0], f"{ids[0]}-r1", f"{ids[0]}-r2"]  # Both later thoughts were interrupted.


@family("gemma4")
async def test_a_model_that_only_reopens_its_reasoning_is_stopped(model: Model) -> None:
    model.writes(*(f"{THOUGHT}<channel|>" * closed + THOUGHT + "x" * 9 for closed in range(20)))
    choice = await model.choice(budget=0)
    assert (choice["finish_reason"], len(model.harness.router.calls)) == ("length", 8)
    assert not choice["message"].get("reasoning")


@family("gpt_oss")
async def test_a_reopened_analysis_is_followed_by_the_final_channel(model: Model) -> None:
    reopened = f"{ANALYSIS}xxxx{NEXT_MESSAGE}{ANALYSIS}"
    model.writes(ANALYSIS + ENDLESS, reopened + ENDLESS, f"{reopened}{NEXT_MESSAGE}{FINAL}ok")
    assert await model.parts(budget=5) == ("xxxx", "ok")


@family("qwen3")
@pytest.mark.parametrize("lost_at", [4, 10, 12])
async def test_the_budget_survives_the_loss_of_a_router(model: Model, lost_at: int) -> None:
    model.writes(*cut_after(tokens=9))
    router = model.harness.router
    output = model.encode(cut_after(tokens=9)[1])
    healthy = router.script

    async def crashes(call: RouterCall) -> None:
        start = call.submit.delivered
        if lost_at > start + call.submit.request.max_new_tokens:
            await healthy(call)
            return
        router.script = healthy
        call.tokens(output[start:lost_at], start)
        call.route.close(CloseReason.SHUTDOWN)

    router.script = crashes
    assert await model.parts(budget=10) == ("x" * 9, "ok") and router.script is healthy


@pytest.mark.slow
@pytest.mark.parametrize("stored", ["xx", "xxxx"], ids=["before", "at"])
async def test_a_background_response_is_taken_over_with_its_budget(
    spelt: Model, spelt_folder: Path, stored: str
) -> None:
    async with running_cluster(spelt_folder) as cluster:
        first = await cluster.add_ingress()
        first.stall_after = lambda text: type(first).stall_after(first, f"<think>{text}")
        stream, _ = await first.start_stalled(stored, thinking_token_budget=5)
        second = await cluster.add_ingress()
        second.harness.router.script = spelt.script(f"<think>{ENDLESS}", "<think>xxxx</think>ok")
        await drain(first, stream)
        response = await second.result(stream.id)
        assert [item["content"][0]["text"] for item in response["output"]] == ["xxxx", "ok"]
        assert (await second.events(stream.id))[: len(stream.events)] == stream.events
        assert len(second.harness.router.calls) == (1 if stored == "xxxx" else 2)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "stored_closing_tokens"), [("qwen3", 1), ("qwen3", 2), ("gpt_oss", 1)])
async def test_a_takeover_among_the_closing_tokens_inserts_only_the_rest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, stored_closing_tokens: int
) -> None:
    start, end, opening = SPELLINGS[name]
    encode = FAMILIES[name].encode
    thought = encode(f"{start}xx")[:-1]
    closed = encode(f"{start}xx{end}")[:-1]
    stored_tokens = len(thought) + stored_closing_tokens
    stored_form = TokenProducer.stored_form

    async with running_cluster(FAMILIES[name].write_folder(tmp_path)) as cluster:
        first = await cluster.add_ingress()

        def store_only_the_beginning(producer: TokenProducer, start: int, max_tokens: int) -> Output:
            is_first = producer._api is first.harness.ingress.api
            return stored_form(producer, start, stored_tokens - start if is_first else max_tokens)

        monkeypatch.setattr(TokenProducer, "stored_form", store_only_the_beginning)
        first.harness.router.script = stalls_after(encode(start + "x" * 3)[:-1])
        response_id = await first.start(thinking_token_budget=3)  # The end of the start marker counts too.
        await until(lambda: len(first.harness.router.calls) == 2, "the submission after the closing tokens")
        second = await cluster.add_ingress()
        second.harness.router.script = generates(encode(f"{start}xx{end}{opening}ok"))
        await first.harness.ingress.drain(TIMEOUT_S)
        response = await second.result(response_id)

    assert [item["content"][0]["text"] for item in response["output"]] == ["xx", "ok"]
    (call,) = second.harness.router.calls
    request = call.submit.request
    assert list(request.tokens[request.output_start :]) == closed


@pytest.mark.slow
async def test_a_non_preemptible_answer_names_its_budget_as_ignored(spelt_folder: Path) -> None:
    async with fake_catalog(spelt_folder) as catalog:
        catalog.non_preemptible_features = ["grammar"]
        script = generates([*spelt_out("<think>xxxxxxxx</think>{}"), END])
        async with running(spelt_folder, script, shared_catalog=catalog) as harness:
            response = await harness.chat(thinking_token_budget=2, response_format=JSON_OBJECT, verbosity="low")
            assert response.headers[IGNORED_FIELDS_HEADER] == "verbosity, thinking_token_budget"
            assert response.json()["choices"][0]["message"]["content"] == "{}" and len(harness.router.calls) == 1
