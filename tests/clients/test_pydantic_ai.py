"""`pydantic-ai`, which uses the Responses API by default."""

from functools import partial

import pytest
from pydantic_ai import Agent, ModelSettings, NativeOutput, RunContext, UsageLimits

from tests.clients.scenarios import (
    CAPITAL_QUESTION,
    FORECAST,
    MODEL,
    PARIS,
    SAMPLING,
    WEATHER_QUESTION,
    City,
    get_weather,
)

make_agent = partial(Agent, f"openai:{MODEL}", model_settings=SAMPLING)


async def test_chat() -> None:
    agent = make_agent()
    first = await agent.run(CAPITAL_QUESTION)
    second = await agent.run("What is the capital of Italy?", message_history=first.all_messages())
    assert "Paris" in first.output and "Rome" in second.output


async def test_streaming() -> None:
    async with make_agent().run_stream(CAPITAL_QUESTION) as run:
        assert "Paris" in "".join([delta async for delta in run.stream_text(delta=True)])


async def test_tool_loop() -> None:
    def force_first_call(context: RunContext) -> ModelSettings:
        return ModelSettings(tool_choice="required" if context.run_step == 1 else "auto", **SAMPLING)

    agent = make_agent(tools=[get_weather], model_settings=force_first_call)
    assert FORECAST in (await agent.run(WEATHER_QUESTION, usage_limits=UsageLimits(request_limit=2))).output


@pytest.mark.parametrize("output_type", [City, NativeOutput(City)], ids=["tool", "native"])
async def test_structured_output(output_type: object) -> None:
    assert (await make_agent(output_type=output_type).run(CAPITAL_QUESTION)).output == PARIS
