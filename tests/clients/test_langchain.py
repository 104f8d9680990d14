"""`langchain-openai`, which uses Chat Completions by default."""

import pytest
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI, OpenAI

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


@pytest.fixture
def model() -> ChatOpenAI:
    return ChatOpenAI(model=MODEL, max_retries=0, **SAMPLING)


def test_chat(model: ChatOpenAI) -> None:
    assert "Paris" in model.invoke(CAPITAL_QUESTION).text


def test_streaming(model: ChatOpenAI) -> None:
    assert "Paris" in "".join(chunk.text for chunk in model.stream(CAPITAL_QUESTION))


def test_tool_loop(model: ChatOpenAI) -> None:
    weather = tool(get_weather)
    first = model.bind_tools([weather], tool_choice="get_weather").invoke(WEATHER_QUESTION)
    (call,) = first.tool_calls
    assert FORECAST in model.bind_tools([weather]).invoke([WEATHER_QUESTION, first, weather.invoke(call)]).text


def test_structured_output(model: ChatOpenAI) -> None:
    assert model.with_structured_output(City).invoke(CAPITAL_QUESTION) == PARIS


def test_text_completion() -> None:
    assert "Paris" in OpenAI(model=MODEL, temperature=0, max_tokens=4).invoke("The capital of France is")
