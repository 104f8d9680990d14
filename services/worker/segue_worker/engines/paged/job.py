"""The unit of work of a step loop: a request together with its page tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from segue.protocol.messages import AssignmentId, GenerationRequest
from segue_worker.paging.tables import JobStart


class JobPages(Protocol):
    """The page tables of one job. The page pool owns them, and the step loop calls these methods on its own thread.

    Full-attention groups are mapped as soon as they are reserved. Sliding-window groups are mapped step by step,
    reusing the pages that have left the window.
    """

    @property
    def tables(self) -> Mapping[str, Sequence[int]]:
        """Page ids in token order, by layer group name. Unmapped entries are -1."""
        ...

    @property
    def max_end(self) -> int:
        """The most tokens that the reservation lets the job compute. It can grow at any time."""
        ...

    def begin(self) -> JobStart:
        """Return the position where prefill starts and the pages to copy first. Called when the job gets a lane."""
        ...

    def prepare(self, end: int) -> Sequence[str]:
        """Map the pages for a step that computes up to position `end`, and return the windows whose tables changed."""
        ...

    def computed(self, end: int) -> None:
        """Mark positions below `end` as computed, which lets other requests share them."""
        ...


@dataclass(frozen=True, slots=True)
class Job:
    """A request that is ready to prefill and decode.

    Attributes:
        cached_tokens: Prefix length expected to be cached when the job starts. It is used only for queue estimates;
            `pages.begin()` gives the actual length.
    """

    assignment: AssignmentId
    request: GenerationRequest
    pages: JobPages
    cached_tokens: int = 0

    @property
    def prefill_tokens(self) -> int:
        """Prompt tokens that the job is expected to compute."""
        return len(self.request.tokens) - self.cached_tokens
