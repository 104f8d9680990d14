"""Apply a request's `stop` strings to an answer's content, even when one spans several tokens.

>>> matcher = StopMatcher(["END"])
>>> [matcher.feed(piece) for piece in ["The E", "nd. E", "ND more"]]
['The ', 'End. ', '']
>>> matcher.matched
'END'
"""

from __future__ import annotations

from collections.abc import Sequence


class StopMatcher:
    """Pass text through up to the first stop string, which is left out unless `include_stop` is set.

    The stop string that ends first wins, and the longest one breaks a tie. A suffix that could still grow into a stop
    string is buffered, so the result does not depend on how the text is split.

    Attributes:
        matched: The stop string that was found, if any.
    """

    def __init__(self, stops: Sequence[str], *, include_stop: bool = False) -> None:
        if not all(stops):
            raise ValueError("stop strings must not be empty")
        self._stops = tuple(stops)
        self._include_stop = include_stop
        self._buffered = ""
        self.matched: str | None = None

    def feed(self, text: str, *, may_stop: bool = True) -> str:
        """Consume `text` and return the text that is now safe to send. After a match this is always empty.

        Unless `may_stop` is set, a stop string that ends within `text` is ordinary text.
        """
        if self.matched is not None:
            return ""
        buffer = self._buffered + text
        matches = []
        for stop in self._stops:
            # Only a match that ends within the new text counts.
            start = buffer.find(stop, max(0, len(self._buffered) - len(stop) + 1))
            if start >= 0:
                matches.append((start + len(stop), start, stop))
        if matches and may_stop:
            end, start, self.matched = min(matches)  # The earliest end, and then the earliest start.
            self._buffered = ""
            return buffer[: end if self._include_stop else start]

        keep = self._partial_match_length(buffer)
        self._buffered = buffer[len(buffer) - keep :]
        return buffer[: len(buffer) - keep]

    def finish(self) -> str:
        """Return the buffered text at the end of the stream."""
        buffered = self._buffered
        self._buffered = ""
        return buffered

    def _partial_match_length(self, buffer: str) -> int:
        """Return the length of the longest suffix of `buffer` that is a proper prefix of a stop string."""
        if not self._stops:
            return 0
        # A rejected start leaves the buffer for good, so the work per character is constant on average.
        for start in range(len(buffer)):
            suffix = buffer[start:]
            if any(stop.startswith(suffix) and stop != suffix for stop in self._stops):
                return len(suffix)
        return 0
