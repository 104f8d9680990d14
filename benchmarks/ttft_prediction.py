"""How far the router's predicted TTFT is from the measured one, by cache tier, on a live two-worker cluster.

One client starts conversations and continues random earlier ones. The caches are small, so that older conversations
have to be restored or recomputed. The first quarter of the requests calibrates the router and is not counted.
"""

from __future__ import annotations

import argparse
import asyncio
import random
from collections import defaultdict

from benchmarks.support.report import spread, write_report
from segue_cli.demo.api_client import AttemptDetail
from tests.support.deployment import RELAXED_WORKER_SETTINGS, deploy


async def run_conversations(model: str, requests: int, cache_size: str) -> list[AttemptDetail]:
    """Return the first attempt of each request."""
    rng = random.Random(57)
    conversations: list[list[int]] = []
    attempts = []
    worker_settings = RELAXED_WORKER_SETTINGS | {"kv_cache_bytes": cache_size, "ram_bytes": cache_size}
    async with deploy(model, workers=2, threads=1, worker_settings=worker_settings) as deployment:
        for _ in range(requests):
            is_new = not conversations or rng.random() < 0.25
            history = [] if is_new else conversations.pop(rng.randrange(len(conversations)))
            new_tokens = rng.choices(range(6, 512), k=rng.randint(200, 1_400) if is_new else rng.randint(16, 80))
            answer = await deployment.api.complete(history + new_tokens, 8)
            attempts.append(answer.served.attempt_details[0])
            if len(answer.all_tokens) < 1_800:
                conversations.append(answer.all_tokens)
            await asyncio.sleep(0.1)  # Lets checkpoints finish, as a user's reading time would.
    return attempts


def main() -> None:
    """Run the load and write the report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="tiny")
    parser.add_argument("--requests", type=int, default=160)
    parser.add_argument("--cache-size", default="12MiB", help="size of each worker's KV cache and of its RAM tier")
    args = parser.parse_args()
    errors = defaultdict(list)
    for attempt in asyncio.run(run_conversations(args.model, args.requests, args.cache_size))[args.requests // 4 :]:
        for tier in ("all", attempt.tier):
            errors[tier].append(abs(attempt.predicted_ttft_ms - attempt.ttft_ms) / attempt.ttft_ms)
    write_report(
        "ttft_prediction",
        {tier: {"requests": len(values), "relative_error": spread(values)} for tier, values in errors.items()},
    )


if __name__ == "__main__":
    main()
