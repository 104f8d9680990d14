"""Hold back the calls of custom tools in a stream until they are whole.

A function's call that is cut short is retracted by the end of its JSON. A custom tool's input is free text, which has
no such means, so a client would run the fragment.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from segue_ingress.conversation.custom_tools import custom_input
from segue_ingress.inference.events import Event, Finished, ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart


@dataclass(frozen=True)
class CustomCall:
    """A whole call of a custom tool."""

    start: ToolCallStart
    input: str


class CustomCallBuffer:
    """Replaces the deltas of each call of a custom tool in one choice with a `CustomCall`.

    Args:
        names: The names under which the model knows the custom tools.
    """

    def __init__(self, names: Collection[str]) -> None:
        self._names = names
        self._start: ToolCallStart | None = None
        self._arguments: list[str] = []

    @property
    def is_holding(self) -> bool:
        return self._start is not None

    def feed(self, event: Event) -> Iterator[Event | CustomCall]:
        """Yield the events to report in place of this one. A retracted call is never reported."""
        # Nothing but `Finished` follows a retracted call, so any further output shows that the held call is whole.
        is_further_output = isinstance(event, TextDelta | ReasoningDelta | ToolCallStart)
        if is_further_output or (isinstance(event, Finished) and not event.retracted):
            yield from self.release()

        if isinstance(event, ToolCallStart) and event.name in self._names:
            self._start = event
            self._arguments = []
        elif isinstance(event, ToolCallArguments) and self.is_holding:
            self._arguments.append(event.text)
        else:
            yield event

    def release(self) -> Iterator[CustomCall]:
        """Yield the held call, if there is one."""
        if self._start is not None:
            call = CustomCall(self._start, custom_input("".join(self._arguments)))
            self._start = None
            yield call
