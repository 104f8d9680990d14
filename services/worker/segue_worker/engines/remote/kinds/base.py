"""The interface of a kind of server.

The rest of the remote engine writes requests and reads responses in the format of vLLM's Python front end. A kind
translates between that format and its server's.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from segue_worker.engines.remote.completions import Json, ServerError
from segue_worker.engines.remote.connection import Response

Get = Callable[[str], Awaitable[Response]]
"""Requests a path from the server. It raises `ServerError` if there is no response."""


class CacheCounters(NamedTuple):
    """The prompt tokens of all clients that a server has looked up in its caches, and those that it has found."""

    queries: int
    hits: int


class ServerKind(ABC):
    """The particulars of one server's API."""

    name: str
    """The program's name, for messages."""
    requirements: str
    """Completes the sentence "The server must be ..."."""
    grammar_flag: str
    """The server's option that makes it follow Segue's grammars."""
    cached_tokens_flag: str
    """The server's option that makes it report cache hits."""
    health_path: str
    """A path that answers at once, and without running the model."""
    unknown_rank: re.Pattern[str]
    """Matches the refusal of a data-parallel rank that does not exist. Group 1 is the number of ranks."""
    full_queue: re.Pattern[str]
    """Matches the refusal of a request for lack of room. Its status, 503, also has other causes."""
    reports_crashes: bool
    """Whether its API shows that its engine has crashed. Otherwise a crash looks like a kill or a frozen server."""
    responds_before_prefill: bool
    """Whether a stream's status 200 comes at once, rather than with the first token."""
    may_end_early: bool
    """Whether the server can finish a request that has reached neither a stop token nor its `max_tokens`."""
    preempts_in_order: bool
    """Whether it preempts its latest request first, and continues that before any later request."""
    may_draw_by_position: bool
    """Whether `Capabilities.draws_by_position` can hold, which a probe then decides."""
    has_generate_api: bool
    """Whether it can offer vLLM's API for token ids with images."""

    @abstractmethod
    async def version(self, get: Get) -> str:
        """Return the server's version, or an empty string if it does not report it."""

    @abstractmethod
    async def offloads(self, get: Get) -> bool:
        """Return whether the server can load prefixes from outside its device. It must have answered a prompt."""

    @abstractmethod
    async def cache_tokens(self, get: Get) -> int | None:
        """Return the size of each rank's prefix cache in tokens, or None if the server does not report it."""

    async def cache_counters(self, get: Get) -> CacheCounters | None:
        """Return the counters of the server's prefix cache and external caches, or None if it does not report them."""
        return None

    @abstractmethod
    def health_error(self, problem: str) -> ServerError:
        """Return the error that the server itself reports with an empty 503 at `health_path`."""

    @property
    def needs_seeds(self) -> bool:
        """Whether all requests without a seed would share one."""
        return False

    def translate_models(self, entries: list[Json]) -> list[Json]:
        """Convert the entries of the server's `/v1/models`."""
        return entries

    def translate_request(self, body: Json) -> Json:
        """Convert a completion's body for the server, without changing `body`.

        Raises:
            InvalidJobError: If the server cannot do what the body asks for.
        """
        return body

    def translate_response(self, response: Json) -> Json:
        """Convert one event of a completion's stream, or the body of a refusal.

        Raises:
            ServerError: If it reports a failure for which vLLM has no format.
        """
        return response
