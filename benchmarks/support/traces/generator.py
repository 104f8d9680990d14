"""Generate seeded request traces that resemble chat or coding-agent traffic.

A fixed number of clients each run one conversation after another. Every conversation begins with the same system
prompt, and every request repeats the conversation's previous input and appends to it. Two workloads are fitted to
statistics of recorded traffic (README.md, "Generated traces") over the first 1,000 requests.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace

from benchmarks.support.traces.trace_file import BLOCK_TOKENS, TraceRequest

DEFAULT_REQUESTS = 1_000


@dataclass(frozen=True, slots=True)
class LogNormal:
    """A distribution with a long upper tail. `sigma` is the standard deviation of the logarithm."""

    median: float
    sigma: float

    def sample(self, rng: random.Random) -> int:
        """Draw a whole number of at least 1."""
        return max(1, round(self.median * rng.lognormvariate(0.0, self.sigma)))


@dataclass(frozen=True, slots=True)
class Workload:
    """The statistics of one kind of traffic.

    Attributes:
        clients: Conversations in progress at any time.
        shared_tokens: Length of the system prompt.
        opening_tokens: The rest of a conversation's first request.
        added_tokens: Growth of the input from one request to the next, including the previous answer.
        output_tokens: Length of an answer.
        interval_ms: Time between two requests of a client.
        mean_turns: Mean number of requests in a conversation, unless it reaches `max_input_tokens` first.
        max_input_tokens: Limit on the length of an input.
    """

    clients: int
    shared_tokens: int
    opening_tokens: LogNormal
    added_tokens: LogNormal
    output_tokens: LogNormal
    interval_ms: LogNormal
    mean_turns: float
    max_input_tokens: int


CHAT = Workload(
    clients=64,
    shared_tokens=512,
    opening_tokens=LogNormal(10_500, 0.8),
    added_tokens=LogNormal(150, 1.0),
    output_tokens=LogNormal(69, 1.2),
    interval_ms=LogNormal(15_000, 0.8),
    mean_turns=3.3,
    max_input_tokens=128_000,
)
AGENT = Workload(
    clients=24,
    shared_tokens=15_000,
    opening_tokens=LogNormal(65_000, 0.4),
    added_tokens=LogNormal(705, 1.2),
    output_tokens=LogNormal(216, 1.0),
    interval_ms=LogNormal(10_000, 2.3),
    mean_turns=100,
    max_input_tokens=200_000,
)
SHARED_PROMPT = replace(
    AGENT, clients=48, shared_tokens=22_000, opening_tokens=LogNormal(3_000, 0.4), interval_ms=LogNormal(10_000, 0.5)
)
LONG_ANSWERS = replace(
    CHAT,
    clients=500,
    opening_tokens=LogNormal(300, 0.8),
    added_tokens=LogNormal(600, 0.8),
    output_tokens=LogNormal(1_500, 0.8),
    mean_turns=1.5,
)
WORKLOADS = {"chat": CHAT, "agent": AGENT, "shared-prompt": SHARED_PROMPT, "long-answers": LONG_ANSWERS}


def generate_trace(workload: Workload, requests: int = DEFAULT_REQUESTS, seed: int = 0) -> list[TraceRequest]:
    """Return requests in order of arrival. A shorter trace is the beginning of a longer one with the same seed."""
    rng = random.Random(seed)
    block_ids = itertools.count(workload.shared_tokens // BLOCK_TOKENS)
    clients = [_client_requests(workload, rng, block_ids) for _ in range(workload.clients)]
    return list(itertools.islice(heapq.merge(*clients, key=lambda request: request.arrival_ms), requests))


def _client_requests(workload: Workload, rng: random.Random, block_ids: Iterator[int]) -> Iterator[TraceRequest]:
    """Yield one client's requests without end. `block_ids` supplies ids that no request has used."""
    arrival_ms = rng.random() * workload.interval_ms.sample(rng)
    while True:
        reused_blocks = tuple(range(workload.shared_tokens // BLOCK_TOKENS))
        input_tokens = workload.shared_tokens + workload.opening_tokens.sample(rng)
        while input_tokens <= workload.max_input_tokens:
            new_blocks = -(-input_tokens // BLOCK_TOKENS) - len(reused_blocks)
            blocks = (*reused_blocks, *itertools.islice(block_ids, new_blocks))
            yield TraceRequest(arrival_ms, input_tokens, workload.output_tokens.sample(rng), blocks)
            arrival_ms += workload.interval_ms.sample(rng)
            if rng.random() < 1 / workload.mean_turns:
                break
            # A partial last block gets a new id once tokens are appended to it.
            reused_blocks = blocks[: input_tokens // BLOCK_TOKENS]
            input_tokens += workload.added_tokens.sample(rng)
