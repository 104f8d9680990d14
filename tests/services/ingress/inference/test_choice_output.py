"""The tokens of a choice become the same events however they are batched, and are counted up to a stop."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from segue.contracts.v1.common_pb2 import PromptLogprobs
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.inference.choice_output import ChoiceOutput, decode_prompt_logprobs
from segue_ingress.inference.request import InferenceRequest
from segue_ingress.parsing.deltas import TextDelta
from tests.services.ingress.parsing.test_stop_strings import reference_cut
from tests.services.ingress.support.models import END, decode
from tests.services.ingress.tokenizing.test_detokenizer import BYTE_FALLBACK, TABLES, texts


@given(texts, st.lists(st.text(alphabet="ab th日", min_size=1, max_size=3), max_size=3))
def test_choice_counts_up_to_the_token_that_completes_the_stop(text: str, stops: list[str]) -> None:
    table = TABLES["byte fallback"]
    ids = BYTE_FALLBACK.encode(text, add_special_tokens=False).ids
    output = ChoiceOutput(InferenceRequest(model=None, input=[], stop=stops), OutputPlan(), table, [END])
    events = list(output.feed(ids))
    emitted = "".join(event.text for event in [*events, *output.finish()] if isinstance(event, TextDelta))
    assert emitted == output.message.content == reference_cut(text, stops)
    if output.stop_reason is not None:
        count = len(output.ids)
        assert any(stop in decode(table, ids[:count]) for stop in stops)
        assert not any(stop in decode(table, ids[: count - 1]) for stop in stops)
        assert output.finish_reason == "stop"
    else:
        assert output.ids == ids


@given(texts, st.lists(st.text(alphabet="ab th日", min_size=1, max_size=3), max_size=3), st.integers(1, 5))
def test_events_do_not_depend_on_how_tokens_are_batched(text: str, stops: list[str], size: int) -> None:
    ids = BYTE_FALLBACK.encode(text, add_special_tokens=False).ids
    request = InferenceRequest(model=None, input=[], stop=stops)
    whole, batched = (ChoiceOutput(request, OutputPlan(), TABLES["byte fallback"], [END]) for _ in range(2))
    events = [event for start in range(0, len(ids), size) for event in batched.feed(ids[start : start + size])]
    assert (events, batched.ids) == (list(whole.feed(ids)), whole.ids)


def test_stop_token_is_counted_but_not_emitted() -> None:
    output = ChoiceOutput(InferenceRequest(model=None, input=[]), OutputPlan(), TABLES["byte level"], [END, 100])
    list(output.feed([50, 100, 51]))
    assert output.message.content == decode(TABLES["byte level"], [50])
    assert output.ids == [50, 100]
    assert output.finish_reason == "stop"


def test_flat_prompt_logprobs_become_an_entry_for_each_token_but_the_first() -> None:
    flat = PromptLogprobs(logprobs=[-3, -4], top_ids=[1, 2, 3, 4], top_logprobs=[-5, -6, -7, -8])
    entries = decode_prompt_logprobs(TABLES["byte level"], [50, 51, 52], flat)
    assert [(entry.id, entry.logprob) for entry in entries] == [(51, -3), (52, -4)]
    assert [(top.id, top.logprob) for top in entries[1].top] == [(3, -7), (4, -8)]
