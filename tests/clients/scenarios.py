"""The prompts, tool and schema that every client is tested with.

`MODEL` is too small to decide well when to call a tool, so the tool loops force a call in their first step. The final
answer must repeat `FORECAST`, which the model can know only from the tool's result. `TOOL_MODEL` decides for itself.
"""

from typing import Literal

from pydantic import BaseModel

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOOL_MODEL = "ibm-granite/granite-4.0-350m"
MAX_TOKENS = 96
SAMPLING = {"temperature": 0, "max_tokens": MAX_TOKENS}

CAPITAL_QUESTION = "What is the capital of France?"
WEATHER_QUESTION = "What is the weather in Paris?"
FORECAST = "foggy"


class City(BaseModel):
    """A European capital."""

    city: Literal["Paris", "Rome"]


PARIS = City(city="Paris")


def get_weather(city: Literal["Paris", "Rome"]) -> str:
    """Get the weather in a city."""
    return f"The weather in {city} is {FORECAST}."


def ask(question: str) -> list:
    """Start a conversation."""
    return [{"role": "user", "content": question}]
