"""Warm a cluster up once, and measure each fault in a forked copy of it."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import multiprocessing
import random
import sys
import time
from collections.abc import Sequence
from statistics import mean

import numpy as np

from benchmarks.support.busy_fleet.cases import FAULTS, Workload
from benchmarks.support.busy_fleet.cluster import Cluster
from benchmarks.support.busy_fleet.logical_time import LOOP
from benchmarks.support.busy_fleet.process import raise_failure
from benchmarks.support.busy_fleet.users import Answer, User
from benchmarks.support.gpu_speed.hardware import SHAPES

_HISTORY_UPLOAD_S = 0.05
_USERS_START_S = 8.0
_WARM_UP_S = 14.0


class Run:
    """A cluster and its users."""

    def __init__(self, workload: Workload, seed: int) -> None:
        self._workload = workload
        self._cluster = Cluster(SHAPES[workload.shape])
        self._users = [User(workload, seed, number) for number in range(workload.users)]
        self._conversations: list[asyncio.Task[None]] = []
        self._stop = asyncio.Event()

    async def warm_up(self) -> None:
        """Start the cluster, spread the users' histories evenly over its workers, and let the load build up."""
        cluster = self._cluster
        for _ in range(self._workload.workers):
            await cluster.start_worker()
        for _ in range(self._workload.routers):
            await cluster.start_router()

        cached_tokens = dict.fromkeys(cluster.workers, 0)
        for user in self._users:
            node = min(cached_tokens, key=cached_tokens.__getitem__)
            cached_tokens[node] += len(user.history)
            await node.process.spawn(user.prefill_history(node), "history")
            await asyncio.sleep(_HISTORY_UPLOAD_S)
        cluster.is_preparing = False

        for user in self._users:
            conversation = asyncio.create_task(user.converse(cluster.routers, _USERS_START_S, self._stop))
            conversation.add_done_callback(raise_failure)
            self._conversations.append(conversation)
        await asyncio.sleep(_WARM_UP_S)

    async def measure(self, fault: str) -> dict[str, float]:
        """Cause a fault, wait for all answers, and return the figures."""
        cluster = self._cluster
        kv_cache_usage = mean(node.kv_cache_usage() for node in cluster.workers)
        start_s = time.monotonic()
        await FAULTS[fault](cluster)
        fault_s = time.monotonic() - start_s
        await asyncio.sleep(self._workload.min_duration_s - fault_s)
        end_s = time.monotonic()
        self._stop.set()
        await asyncio.wait(self._conversations)

        answers = [answer for user in self._users for answer in user.answers]
        return {
            **_answer_figures(answers, start_s, end_s),
            "cut_requests": cluster.cut_requests,
            "restored_from_peers_gb": cluster.restored_gb("peer"),
            "restored_from_s3_gb": cluster.restored_gb("object"),
            "fault_s": fault_s,
            "kv_cache_percent_before": 100 * kv_cache_usage,
        }


def _answer_figures(answers: Sequence[Answer], start_s: float, end_s: float) -> dict[str, float]:
    """Summarize the answers from the start of the fault on. The users sent requests until `end_s`."""
    affected = [answer for answer in answers if answer.arrivals[-1].at_s > start_s]
    stalls_s = [answer.longest_gap_s(start_s) for answer in affected]
    interruptions_s = [answer.longest_gap_s(start_s, only_between_attempts=True) for answer in affected]
    new = [answer for answer in answers if answer.sent_s > start_s]
    ttfts_s = [answer.arrivals[0].at_s - answer.sent_s for answer in new]
    arrivals = [arrival for answer in affected for arrival in answer.arrivals]
    tokens = sum(arrival.tokens for arrival in arrivals if start_s < arrival.at_s <= end_s)
    return {
        "answers": len(affected),
        "moved_answers": sum(len(answer.workers) > 1 for answer in affected),
        "stalls_over_1_s": sum(stall_s > 1 for stall_s in stalls_s),
        "interruptions_over_1_s": sum(gap_s > 1 for gap_s in interruptions_s),
        "stalls_over_5_s": sum(stall_s > 5 for stall_s in stalls_s),
        "longest_stall_s": max(stalls_s),
        "mean_ttft_s": mean(ttfts_s),
        "p99_ttft_s": float(np.percentile(ttfts_s, 99)),
        "mean_answer_s": mean(answer.arrivals[-1].at_s - answer.sent_s for answer in new),
        "refusals": sum(answer.refusals for answer in affected),
        "tokens_per_s": tokens / (end_s - start_s),
    }


def measure_faults(workload: Workload, seed: int, faults: Sequence[str]) -> None:
    """Print each fault's figures as a line of JSON."""
    logging.basicConfig(level=logging.ERROR)
    gc.disable()  # A collection would close the coroutines of killed processes, and so run their cleanup code.
    random.seed(seed)
    run = Run(workload, seed)
    LOOP.run_until_complete(run.warm_up())

    def measure(fault: str) -> None:
        random.seed(seed)  # A fork has reseeded it.
        print(json.dumps(LOOP.run_until_complete(run.measure(fault))), flush=True)

    for fault in faults:
        copy = multiprocessing.get_context("fork").Process(target=measure, args=(fault,))
        copy.start()
        copy.join()
        if copy.exitcode != 0:
            sys.exit(f"the fault {fault} failed with seed {seed}")
