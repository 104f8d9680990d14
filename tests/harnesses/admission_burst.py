"""Disturb one simulated remote worker with a short burst of uncached steps, and print what the agents experience.

Run it as a program, because logical time replaces the process's clock.
"""

import asyncio
import json
import os
import random
import time
from dataclasses import replace
from itertools import count

from benchmarks.support.busy_fleet import logical_time

BURST = ((0, 50_000), (0, 50_000), (0, 50_000), (20, 10_000), (22, 10_000))
"""The second and the prompt length of each later step. The long ones have ended after 40 s."""
NEW_TASKS_AT_S = (60, 90, 120)


async def run() -> dict[str, list[float | None]]:
    from benchmarks.support.busy_fleet.cluster import Cluster
    from benchmarks.support.busy_fleet.users import User
    from benchmarks.tasks import HYBRID
    from segue.protocol.common import TaskStep

    workload = replace(HYBRID, engine="remote")
    cluster = Cluster(workload)
    await cluster.start_worker()
    await cluster.start_router()
    cluster.is_preparing = False
    await asyncio.sleep(2)
    numbers = count()

    async def ttft_s(at_s: float, prompt_tokens: int, step: TaskStep, tenant: str = "agents") -> float | None:
        """Send one request, and return None if it gets a 429."""
        await asyncio.sleep(at_s)
        user = User(workload, seed=1, number=next(numbers))
        answer = user._new_answer(user._new_tokens(prompt_tokens), 400, task_step=step, tenant=tenant)
        sent_s = time.monotonic()
        return answer.arrivals[0].at_s - sent_s if await answer.receive_from(cluster.routers) else None

    # Another tenant's small chats keep the worker from ever being idle.
    chats = asyncio.gather(*(ttft_s(at_s, 1_000, TaskStep.UNSPECIFIED, "chats") for at_s in range(0, 150, 2)))
    later_steps = asyncio.gather(*(ttft_s(at_s, tokens, TaskStep.LATER) for at_s, tokens in BURST))
    first_steps = asyncio.gather(*(ttft_s(at_s, 8_000, TaskStep.FIRST) for at_s in NEW_TASKS_AT_S))
    return {"chats": await chats, "later_steps": await later_steps, "first_steps": await first_steps}


if __name__ == "__main__":
    logical_time.install()
    random.seed(1)
    print(json.dumps(logical_time.LOOP.run_until_complete(run())), flush=True)
    os._exit(0)  # The cluster is not shut down.
