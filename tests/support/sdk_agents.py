"""Run agents' tasks on the real SDKs, with their default retries: `sdk_agents.py URL MODEL KEY`.

This script runs in the environment `.venvs/sdks`, which has no Segue. Each line on its standard input names an agent.
The first such line starts the agent's task, and the second lets its tool calls return. It prints a JSON line for
each HTTP response as soon as the headers arrive, for each tool call, and for the end of a task:

    {"agent": "anthropic", "status": 200}
    {"agent": "anthropic", "page": 1}
    {"agent": "anthropic", "outcome": "The final answer, or the class of an exception"}
"""

from __future__ import annotations

import asyncio
import json
import sys
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import agents
import anthropic
import openai

URL, MODEL, KEY = sys.argv[1:]
TASK = "Read the book."

Tool = Callable[[int], Awaitable[str]]
Hooks = dict[str, list[Any]]


async def run_openai(model_class: Any, tool: Tool, hooks: Hooks, *, stream: bool = False, **options: Any) -> str:
    http = openai.DefaultAsyncHttpxClient(event_hooks=hooks)
    client = openai.AsyncOpenAI(base_url=f"{URL}/v1", api_key=KEY, http_client=http)
    tools = [agents.function_tool(tool, strict_mode=False)]  # A scripted server follows no grammar.
    agent = agents.Agent("reader", model=model_class(MODEL, client), tools=tools)
    if not stream:
        return (await agents.Runner.run(agent, TASK, **options)).final_output
    run = agents.Runner.run_streamed(agent, TASK, **options)
    async for _ in run.stream_events():
        pass
    return run.final_output


async def run_anthropic(tool: Tool, hooks: Hooks, *, stream: bool = False) -> str:
    http = anthropic.DefaultAsyncHttpxClient(event_hooks=hooks)
    client = anthropic.AsyncAnthropic(base_url=URL, api_key=KEY, http_client=http)
    runner = client.beta.messages.tool_runner(
        model=MODEL,
        max_tokens=200,
        messages=[{"role": "user", "content": TASK}],
        tools=[anthropic.beta_async_tool(tool)],
        stream=stream,
    )
    return (await runner.until_done()).content[0].text


AGENTS = {
    "responses": partial(run_openai, agents.OpenAIResponsesModel, auto_previous_response_id=True),
    "responses stream": partial(run_openai, agents.OpenAIResponsesModel, stream=True),
    "chat": partial(run_openai, agents.OpenAIChatCompletionsModel),
    "chat stream": partial(run_openai, agents.OpenAIChatCompletionsModel, stream=True),
    "anthropic": run_anthropic,
    "anthropic stream": partial(run_anthropic, stream=True),
}


async def run_task(agent: str, tool_may_return: asyncio.Event) -> None:
    def report(**event: object) -> None:
        print(json.dumps({"agent": agent, **event}), flush=True)

    async def report_status(response: Any) -> None:
        # Anthropic's tool runner first asks for a stored thread, and continues without one after the 400.
        if response.status_code != 400:
            report(status=response.status_code)

    async def read_page(page: int) -> str:
        """Read a page of the book."""
        report(page=page)
        await tool_may_return.wait()
        return f"This is page {page}."

    try:
        report(outcome=await AGENTS[agent](read_page, {"response": [report_status]}))
    except Exception as error:
        traceback.print_exc()
        report(outcome=type(error).__name__)


async def main() -> None:
    agents.set_tracing_disabled(True)  # The SDK would send its traces to OpenAI.
    started: dict[str, asyncio.Event] = {}
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            agent = line.strip()
            if agent in started:
                started[agent].set()
            else:
                started[agent] = asyncio.Event()
                tasks.create_task(run_task(agent, started[agent]))


if __name__ == "__main__":
    asyncio.run(main())
