"""LangChain, whose `ChatOpenAI` uses Chat Completions by default."""

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelCallLimitMiddleware, wrap_model_call
from langchain_anthropic import ChatAnthropic
from langchain_core.tools import BaseTool, tool
from langchain_openai import ChatOpenAI, OpenAI, custom_tool

from tests.clients.scenarios import (
    CAPITAL_QUESTION,
    FORECAST,
    MAX_TOKENS,
    MODEL,
    PARIS,
    SAMPLING,
    WEATHER_QUESTION,
    City,
    ask,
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


PATH = "/a/b/c/d/e/f/g/h/i/j/k/l"
TOKENS_INTO_PATH = 34

streamed_or_not = pytest.mark.parametrize("stream_mode", ["values", "messages"], ids=["whole", "streamed"])


def run_one_step(api: str, stream_mode: str, forced: BaseTool, max_tokens: int) -> str:
    """Let an agent make one forced call, and run the tool if it accepts that call. Return its events as text."""
    options = {"model": MODEL, "max_retries": 0, "temperature": 0, "max_tokens": max_tokens}
    if api == "messages":
        model = ChatAnthropic(**options)
    else:
        model = ChatOpenAI(**options, use_responses_api=api == "responses")
    forcing = {"tool_choice": "any", "model_settings": {"parallel_tool_calls": False}}
    force = wrap_model_call(lambda request, handler: handler(request.override(**forcing)), name="force")
    agent = create_agent(model, [forced], middleware=[force, ModelCallLimitMiddleware(run_limit=1)])
    return str(list(agent.stream({"messages": ask(f"Remove {PATH}")}, stream_mode=stream_mode)))


@streamed_or_not
@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_an_agent_runs_a_whole_call_but_no_cut_one(api: str, stream_mode: str) -> None:
    removed = []

    @tool
    def remove(path: str = "/") -> str:  # It would also run without an argument.
        """Remove a folder."""
        removed.append(path)
        return "done"

    events = run_one_step(api, stream_mode, remove, TOKENS_INTO_PATH)
    assert not removed
    assert '"path": null' in events or "'path': None" in events
    run_one_step(api, stream_mode, remove, MAX_TOKENS)
    assert removed == [PATH]


@streamed_or_not
def test_an_agent_runs_no_cut_call_of_a_custom_tool(stream_mode: str) -> None:
    removed = []

    @custom_tool
    def remove(path: str) -> str:
        """Remove a folder."""
        removed.append(path)
        return "done"

    run_one_step("responses", stream_mode, remove, TOKENS_INTO_PATH)
    assert not removed
    run_one_step("responses", stream_mode, remove, MAX_TOKENS)
    assert removed
