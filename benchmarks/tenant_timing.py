"""Measure whether time to first token (TTFT) reveals that another tenant has sent the same prompt.

Each round sends three prompts in random order: a new one, one that another tenant has sent, and one that the same
tenant has sent. Without a timing side channel, the second takes as long as the first. The third shows a real hit.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import statistics
from functools import partial

from benchmarks.support.report import spread, write_report
from tests.e2e.support import random_prompt
from tests.support.deployment import deploy
from tests.support.router_client import Tenant, generate

PROMPT_TOKENS = 1_500


def ratio_interval(samples: list[float], baseline: list[float]) -> list[float]:
    """Return the 99% confidence interval of the geometric mean of paired ratios, by the normal approximation."""
    logs = [math.log(sample / base) for sample, base in zip(samples, baseline, strict=True)]
    estimate = statistics.NormalDist(statistics.mean(logs), statistics.stdev(logs) / math.sqrt(len(logs)))
    return [round(math.exp(estimate.inv_cdf(quantile)), 3) for quantile in (0.005, 0.995)]


async def measure(rounds: int) -> dict[str, object]:
    ttft_ms: dict[str, list[float]] = {"new": [], "other_tenant": [], "same_tenant": []}
    rng = random.Random(0)
    async with deploy("tiny", workers=1, threads=1, worker_settings={"kv_cache_bytes": "256MiB"}) as deployment:
        send = partial(generate, deployment.admin.router, deployment.model)
        victim, attacker = (Tenant(name, deployment.cluster.tenant_secret) for name in ("victim", "attacker"))
        for _ in range(rounds):
            known, new = (random_prompt(PROMPT_TOKENS, rng.getrandbits(32)) for _ in range(2))
            await send(victim, known)
            probes = [("new", attacker, new), ("other_tenant", attacker, known), ("same_tenant", victim, known)]
            rng.shuffle(probes)
            for case, tenant, prompt in probes:
                ttft_ms[case].append((await send(tenant, prompt)).ttft_ms)
    ratios = {case: ratio_interval(ttft_ms[case], ttft_ms["new"]) for case in ("other_tenant", "same_tenant")}
    return {"ttft_ms": {case: spread(samples) for case, samples in ttft_ms.items()}, "ratio_to_new_99_percent": ratios}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=50, help="More rounds narrow the confidence interval.")
    write_report("tenant_timing", asyncio.run(measure(parser.parse_args().rounds)))


if __name__ == "__main__":
    main()
