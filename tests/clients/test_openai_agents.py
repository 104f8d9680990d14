"""`openai-agents`, which uses the Responses API by default."""

from functools import partial

import pytest
from agents import Agent, ModelSettings, Runner, function_tool

from tests.clients.scenarios import (
    CAPITAL_QUESTION,
    FORECAST,
    MODEL,
    PARIS,
    SAMPLING,
    WEATHER_QUESTION,
    City,
    ask,
    get_weather,
)

# The client reads the part of a model name before the first slash as a provider.
make_agent = partial(Agent, "assistant", model=f"openai/{MODEL}", model_settings=ModelSettings(**SAMPLING))


async def test_chat() -> None:
    first = await Runner.run(make_agent(), CAPITAL_QUESTION)
    second = await Runner.run(make_agent(), first.to_input_list() + ask("What is the capital of Italy?"))
    assert "Paris" in first.final_output and "Rome" in second.final_output


async def test_streaming() -> None:
    run = Runner.run_streamed(make_agent(), CAPITAL_QUESTION)
    events = [event.data async for event in run.stream_events() if event.type == "raw_response_event"]
    assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == run.final_output
    assert "Paris" in run.final_output


@pytest.mark.parametrize("stored", [False, True], ids=["history", "previous_response_id"])
async def test_tool_loop(stored: bool) -> None:
    settings = ModelSettings(tool_choice="required", **SAMPLING)  # The runner resets the choice after one call.
    agent = make_agent(tools=[function_tool(get_weather)], model_settings=settings)
    run = await Runner.run(agent, WEATHER_QUESTION, max_turns=2, auto_previous_response_id=stored)
    assert FORECAST in run.final_output


async def test_structured_output() -> None:
    assert (await Runner.run(make_agent(output_type=City), CAPITAL_QUESTION)).final_output == PARIS
