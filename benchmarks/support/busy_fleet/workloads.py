"""The workloads: the size of a cluster, and the requests that its users send."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, replace
from typing import Literal

from benchmarks.support.gpu_speed.hardware import STANDBY_MIN_TOKENS

TENANT = "users"
CRASH_INTERVAL_S = 60.0
"""The time between two crashes, which is also the time for which each has its own figures."""

_MIN_TOKENS = 16


@dataclass(frozen=True)
class Lengths:
    """A log-normal distribution of token counts."""

    median: int
    sigma: float
    limit: int

    def draw(self, rng: random.Random) -> int:
        tokens = int(rng.lognormvariate(math.log(self.median), self.sigma))
        return max(_MIN_TOKENS, min(self.limit, tokens))


@dataclass(frozen=True)
class Workload:
    """A cluster and its users, who all belong to one tenant.

    Attributes:
        shape: A key of `hardware.SHAPES`.
        later_input: The tokens that each later turn adds to the history.
        mean_turns: The mean length of a conversation.
        min_duration_s: From the start of the fault, users send requests for this long, or until the fault has ended.
        mean_pause_s: The mean time between an answer and the user's next request.
        idle_s: The time between the prefill of the histories and the users' start, in which standby copies are made.
        ram_gib: The size of each worker's RAM tier, or of the RAM to which its server offloads.
        standby_min_tokens: The workers' setting. 0 turns standby copies off.
        engine: With "stored", Segue stores the KV cache. With "remote", each worker is in front of a stock vLLM server,
            and with "offloading", that server also offloads its KV cache to RAM.
    """

    shape: str
    users: int
    first_prompt: Lengths
    later_input: Lengths
    answer: Lengths
    mean_turns: float
    min_duration_s: float = 50.0
    mean_pause_s: float = 5.0
    workers: int = 2
    routers: int = 2
    idle_s: float = 0.0
    ram_gib: int = 64
    standby_min_tokens: int = 0
    engine: Literal["stored", "remote", "offloading"] = "stored"


@dataclass(frozen=True)
class TaskWorkload(Workload):
    """A workload whose users are agents. Each of their tasks has exactly `mean_turns` steps.

    Attributes:
        marks_steps: Whether requests carry their `task_step`. If not, the routers shed all of them alike.
        chat_tenants: Each of these tenants also sends short chats.
    """

    marks_steps: bool = True
    chat_tenants: tuple[str, ...] = ()


_AGENTS = Workload(
    shape="mla",
    users=40,
    first_prompt=Lengths(median=20_000, sigma=0.7, limit=100_000),
    later_input=Lengths(median=700, sigma=1.0, limit=8_000),
    answer=Lengths(median=400, sigma=0.9, limit=4_000),
    mean_turns=12,
)
# The same load on each worker. With three, a conversation has two possible standbys, and still one after a crash.
_AGENTS_ON_THREE = replace(_AGENTS, users=60, workers=3, min_duration_s=2 * CRASH_INTERVAL_S, idle_s=40.0)

WORKLOADS = {
    "chat": Workload(
        shape="8b",
        users=136,
        first_prompt=Lengths(median=2_000, sigma=1.1, limit=100_000),
        later_input=Lengths(median=150, sigma=1.0, limit=8_000),
        answer=Lengths(median=500, sigma=0.9, limit=4_000),
        mean_turns=3,
    ),
    "agents": _AGENTS,
    "66gib": replace(_AGENTS_ON_THREE, ram_gib=66),
    "66gib-standby": replace(_AGENTS_ON_THREE, ram_gib=66, standby_min_tokens=STANDBY_MIN_TOKENS),
    "16gib": replace(_AGENTS_ON_THREE, ram_gib=16),
    "16gib-standby": replace(_AGENTS_ON_THREE, ram_gib=16, standby_min_tokens=STANDBY_MIN_TOKENS),
}
