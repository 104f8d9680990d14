"""Count the tasks that agents finish on a fleet that is too small for them. **No figure is measured on a GPU.**

Real routers and real workers run in logical time (`support/busy_fleet`). A task has 15 steps, and starts with about
22,000 tokens. A step adds about 700, gets 150, and is followed by a pause of 2 s. An agent retries a 429 twice, as the
official SDKs do, and then gives its task up and starts another. A task is broken if it had begun by then.

In the cases of the table `reclaim`, one of two workers drains within 25 s and is not replaced. A short chat of the
agents' tenant arrives every 4 s, and is not retried. With two routers, a second tenant sends as many chats. Each case
runs `by-step`, with requests that carry their place in a task, and `alike`, with requests that do not.

    hybrid-1, hybrid-2   40 agents on the hybrid shape, with one router or two, for ten minutes
    8b-1, 8b-2           44 agents on the 8B shape, for five minutes
    remote               24 agents on the hybrid shape, with one router and stock vLLM servers, for ten minutes
    offloading           the same, but each server offloads its KV cache to 64 GiB of RAM
    half-of-8            96 agents on the hybrid shape, with two routers, for three minutes; 4 of 8 workers are killed

The table `contexts` has no fault and no chats. It gives the steps per minute of ever more agents on the hybrid shape,
over three minutes: with Segue's stored KV cache, and on stock vLLM servers without and with offloading.

The report keeps the earlier results of the cases that a call does not run, if they have the same commit and seeds.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import NamedTuple

from benchmarks.support.busy_fleet.launcher import measure
from benchmarks.support.busy_fleet.workloads import TENANT, Lengths, TaskWorkload
from benchmarks.support.report import earlier_systems, format_spread, print_table, progress, save_report, spread

HYBRID = TaskWorkload(
    shape="hybrid",
    users=40,
    first_prompt=Lengths(median=22_000, sigma=0.5, limit=80_000),
    later_input=Lengths(median=700, sigma=1.0, limit=8_000),
    answer=Lengths(median=150, sigma=0.9, limit=2_000),
    mean_turns=15,
    mean_pause_s=2.0,
    min_duration_s=600.0,
    routers=1,
    chat_tenants=(TENANT,),
)
_8B = replace(HYBRID, shape="8b", users=44, min_duration_s=300.0)
_TWO_ROUTERS = replace(HYBRID, routers=2, chat_tenants=(TENANT, "other"))
AGENT_COUNTS = (12, 24, 48, 88, 112)


class Case(NamedTuple):
    workload: TaskWorkload
    fault: str


RECLAIMS = {
    "hybrid-1": Case(HYBRID, "drain"),
    "hybrid-2": Case(_TWO_ROUTERS, "drain"),
    "8b-1": Case(_8B, "drain"),
    "8b-2": Case(replace(_8B, routers=2, chat_tenants=(TENANT, "other")), "drain"),
    "remote": Case(replace(HYBRID, users=24, engine="remote"), "drain"),
    "offloading": Case(replace(HYBRID, users=24, engine="offloading"), "drain"),
    "half-of-8": Case(replace(_TWO_ROUTERS, users=96, workers=8, min_duration_s=180.0), "half-lost"),
}


def _cases() -> dict[str, Case]:
    cases = {}
    for name, (workload, fault) in RECLAIMS.items():
        cases[f"reclaim/{name}/alike"] = Case(replace(workload, marks_steps=False), fault)
        cases[f"reclaim/{name}/by-step"] = Case(workload, fault)
    for agents in AGENT_COUNTS:
        workload = replace(HYBRID, users=agents, min_duration_s=180.0, chat_tenants=())
        for engine in ("stored", "remote", "offloading"):
            cases[f"contexts/{agents}/{engine}"] = Case(replace(workload, engine=engine), "none")
    return cases


CASES = _cases()

# For each table and heading, the figure and its decimal places.
_COLUMNS = {
    "reclaim": {
        "Broken": ("broken", 0),
        "Finished": ("finished", 0),
        "Not begun": ("not_begun", 0),
        "Later step's TTFT: median, s": ("later_median_ttft_s", 0),
        "99th percentile, s": ("later_p99_ttft_s", 0),
        "Longest, s": ("later_max_ttft_s", 0),
        "Chats with 429": (f"{TENANT}_chats_refused", 0),
        "Second tenant's 429s": ("other_chats_refused", 0),
        "Its mean TTFT, s": ("other_chats_mean_ttft_s", 1),
    },
    "contexts": {
        "Contexts / KV cache": ("context_ratio", 1),
        "Steps/min": ("steps_per_min", 0),
        "Later step's TTFT: median, s": ("later_median_ttft_s", 0),
        "Broken": ("broken", 0),
        "Not begun": ("not_begun", 0),
    },
}


def print_tables(results: Mapping[str, Mapping[str, Mapping[str, float]]]) -> None:
    """Print the median and the range of each case's figures."""
    for table, columns in _COLUMNS.items():
        rows = []
        for case in CASES:
            if case in results and case.startswith(table):
                figures = results[case]
                cells = [
                    format_spread(figures[name], digits) if name in figures else "" for name, digits in columns.values()
                ]
                rows.append([f"`{case}`", *cells])
        print_table(["Case", *columns], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--cases",
        nargs="*",
        default=list(_COLUMNS),
        metavar="PREFIX",
        help="the cases whose names start so, such as reclaim/hybrid-1; with none, show the saved results",
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3], metavar="SEED", help="by default 1 2 3")
    args = parser.parse_args()
    for prefix in args.cases:
        if not any(name.startswith(prefix) for name in CASES):
            parser.error(f"no case starts with {prefix!r}; choose from {', '.join(CASES)}")
    settings = {"seeds": args.seeds}
    results = earlier_systems("tasks", settings, key="cases")

    def run(name: str, seed: int) -> dict[str, float]:
        workload, fault = CASES[name]
        progress(f"{name}, seed {seed}")
        return measure(workload, seed, [fault])[fault]

    # In logical time, runs cannot disturb each other.
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        names = [name for name in CASES if name.startswith(tuple(args.cases))]
        futures = {name: [pool.submit(run, name, seed) for seed in args.seeds] for name in names}
        for name in names:
            runs = [future.result() for future in futures[name]]
            results[name] = {key: spread(figures[key] for figures in runs) for key in runs[0]}
            save_report("tasks", {"settings": settings, "cases": results})

    print_tables(results)


if __name__ == "__main__":
    main()
