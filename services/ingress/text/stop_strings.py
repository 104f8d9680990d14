"""Find stop strings in streamed text, even when they span several pieces."""

from __future__ import annotations

from collections.abc import Sequence


class StopMatcher:
    """Pass text through up to the first stop string, which is left out.

    The stop string that ends first wins, and the longest one breaks a tie. A suffix that could still grow into a stop
    string is buffered, so the result does not depend on how the text is split.

    Attributes:
        matched: The stop string that was found, if any.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        if not all(stops):
            raise ValueError("stop strings must not be empty")
        self._stops = tuple(stops)
        self._buffered = ""
        self.matched: str | None = None

    def feed(self, text: str) -> str:
        """Consume `text` and return the text that is now safe to send. After a match this is always empty."""
        if self.matched is not None:
            return ""
        buffer = self._buffered + text
        matches = [(start + len(stop), start, stop) for stop in self._stops if (start := buffer.find(stop)) >= 0]
        if matches:
            _, start, self.matched = min(matches)
            self._buffered = ""
            return buffer[:start]
        keep = self._partial_match_length(buffer)
        self._buffered = buffer[len(buffer) - keep :]
        return buffer[: len(buffer) - keep]

    def finish(self) -> str:
        """Return the buffered text at the end of the stream."""
        buffered, self._buffered = self._buffered, ""
        return buffered

    def _partial_match_length(self, buffer: str) -> int:
        """Return the length of the longest suffix of `buffer` that is a proper prefix of a stop string."""
        longest = 0
        for stop in self._stops:
            for length in range(min(len(stop) - 1, len(buffer)), longest, -1):
                if buffer.endswith(stop[:length]):
                    longest = length
                    break
        return longest
