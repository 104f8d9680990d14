"""Check that agents with a shared system prompt spread over the workers. **No figure is measured on a GPU.**

Each run starts a fresh cluster of the real services, whose workers run an 8B model at an H100's simulated speed
(`support/gpu_speed`). Two placements take turns, and get the same prompts and pauses within a round:

    routed   The router chooses the worker for each turn.
    pinned   Each agent stays on one worker, and the agents are divided evenly among the workers.

The agents call the router directly, because the HTTP API cannot name a worker. Each begins with the shared prompt and a
task of its own. After every answer, it waits for a tool and appends the tool's result. The agents start one after
another in the first half of a run, and only the turns that begin in the second half count.

A move is a turn that runs on another worker than the same agent's previous turn. Segue's own CPU time adds to each
simulated step, so run this on an idle machine.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import secrets
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.support.flags import parse_flags
from benchmarks.support.gpu_speed.cluster import (
    MODEL,
    TOKEN_IDS,
    end_preparation,
    gpu_speed_spec,
    run_disposable_cluster,
)
from benchmarks.support.report import earlier_systems, format_spread, print_table, progress, save_report, spread
from benchmarks.support.servers import log_file
from segue.continuation.tenancy import DEFAULT_TENANT, salt
from segue.contracts.v1 import common_pb2, router_pb2, router_pb2_grpc
from segue.service.access import Role

PLACEMENTS = ("routed", "pinned")
TOOL_TIME_RANGE_S = (1.0, 3.0)

# The lengths of the tools' results have a log-normal distribution.
_MEDIAN_RESULT_TOKENS = 700
_RESULT_SIGMA = 1.2
_MAX_RESULT_TOKENS = 12_000

_TURN_TIMEOUT_S = 300.0
_STATE_FOLDER = "/dev/shm"  # A disk would add its own delays to the assumed ones.


@dataclass(frozen=True)
class Settings:
    """The size of the benchmark. `seconds` is the length of one run, and a round has one run of each placement."""

    rounds: int = 3
    seconds: float = 48.0
    workers: int = 4
    agents: int = 16
    shared_tokens: int = 15_000
    task_tokens: int = 1_500
    output_tokens: int = 216


@dataclass(frozen=True)
class Turn:
    """One answer. Both times count from its request."""

    worker: str
    moved: bool
    ttft_s: float
    answer_s: float


class Agent:
    """One conversation.

    Args:
        router: The router's asyncio gRPC client.
        seed: Determines the agent's task, and its tools' results and times.
        pinned_worker: The worker for all its turns, or empty to let the router choose.
    """

    def __init__(self, settings: Settings, router: Any, tenant_salt: str, *, seed: str, pinned_worker: str) -> None:
        self._settings = settings
        self._router = router
        self._tenant_salt = tenant_salt
        self._pinned_worker = pinned_worker
        self._random = random.Random(seed)
        self._last_worker: str | None = None
        shared_prompt = random.Random(0).choices(TOKEN_IDS, k=settings.shared_tokens)
        self._history = shared_prompt + self._random.choices(TOKEN_IDS, k=settings.task_tokens)

    async def run(self, delay_s: float) -> list[Turn]:
        """Take turns from `delay_s` until the end of the run. Return the turns of its second half, at least one."""
        ends_at = time.monotonic() + self._settings.seconds
        counts_from = ends_at - self._settings.seconds / 2
        await asyncio.sleep(delay_s)

        counted: list[Turn] = []
        while time.monotonic() < ends_at or not counted:
            is_counted = time.monotonic() >= counts_from
            turn = await self._take_turn()
            if is_counted:
                counted.append(turn)
            await self._call_tool()
        return counted

    async def _take_turn(self) -> Turn:
        request = common_pb2.GenerationRequest(
            request_id=secrets.token_hex(8),
            model=MODEL,
            tenant=DEFAULT_TENANT,
            tenant_salt=self._tenant_salt,
            tokens=self._history,
            output_start=len(self._history),
            max_new_tokens=self._settings.output_tokens,
            preferred_worker=self._pinned_worker,
        )
        sent_at = time.monotonic()
        arrivals_s = []
        call = self._router.Generate(router_pb2.GenerateRequest(request=request), timeout=_TURN_TIMEOUT_S)
        async for delivery in call:
            if delivery.tokens.tokens:
                arrivals_s.append(time.monotonic() - sent_at)
                self._history.extend(delivery.tokens.tokens)
        if not delivery.HasField("completed"):
            raise RuntimeError(f"a turn of {len(request.tokens)} tokens did not complete: {delivery}")

        worker = delivery.completed.served.worker
        moved = self._last_worker not in (None, worker)
        self._last_worker = worker
        return Turn(worker, moved=moved, ttft_s=arrivals_s[0], answer_s=arrivals_s[-1])

    async def _call_tool(self) -> None:
        result_tokens = round(_MEDIAN_RESULT_TOKENS * self._random.lognormvariate(0, _RESULT_SIGMA))
        self._history += self._random.choices(TOKEN_IDS, k=min(result_tokens, _MAX_RESULT_TOKENS))
        await asyncio.sleep(self._random.uniform(*TOOL_TIME_RANGE_S))


async def measure(settings: Settings, placement: str, round_number: int) -> list[Turn]:
    """Run the agents on a fresh cluster, and return the turns that count."""
    with (
        tempfile.TemporaryDirectory(prefix="segue-bench-", dir=_STATE_FOLDER) as state,
        log_file(f"shared_prompt-{placement}-{round_number}") as sink,
    ):
        spec = gpu_speed_spec(Path(state), shape="8b", network="fast", workers=settings.workers)
        async with (
            run_disposable_cluster(spec, sink) as cluster,
            cluster.open_channel(cluster.router_target, Role.ROUTER) as channel,
            asyncio.TaskGroup() as tasks,
        ):
            end_preparation(cluster)
            router = router_pb2_grpc.RouterStub(channel)
            tenant_salt = salt(DEFAULT_TENANT, bytes.fromhex(cluster.tenant_secret))
            workers = list(cluster.workers)
            start_interval_s = settings.seconds / 2 / settings.agents

            conversations = []
            for index in range(settings.agents):
                worker = workers[index % len(workers)] if placement == "pinned" else ""
                agent = Agent(settings, router, tenant_salt, seed=f"{round_number} {index}", pinned_worker=worker)
                conversations.append(tasks.create_task(agent.run(delay_s=index * start_interval_s)))
    return [turn for conversation in conversations for turn in conversation.result()]


def turns_per_worker(turns: Sequence[Turn], workers: int) -> list[int]:
    """Count each worker's turns, the busiest worker first."""
    counts = sorted(Counter(turn.worker for turn in turns).values(), reverse=True)
    idle_workers = workers - len(counts)
    return counts + [0] * idle_workers


def summarize(runs: Sequence[Sequence[Turn]], workers: int) -> dict[str, Any]:
    """Return each run's turns per worker, and the median and range of the other figures."""
    counts_by_run = [turns_per_worker(turns, workers) for turns in runs]
    return {
        "turns_per_worker": counts_by_run,
        "busiest_percent": spread(100 * max(counts) / sum(counts) for counts in counts_by_run),
        "answer_s": spread(mean(turn.answer_s for turn in turns) for turns in runs),
        "ttft_s": spread(mean(turn.ttft_s for turn in turns) for turns in runs),
        "moves": spread(sum(turn.moved for turn in turns) for turns in runs),
    }


def table_row(placement: str, summary: Mapping[str, Any]) -> list[str]:
    counts_by_run = [", ".join(map(str, counts)) for counts in summary["turns_per_worker"]]
    return [
        f"`{placement}`",
        "; ".join(counts_by_run),
        format_spread(summary["busiest_percent"]),
        format_spread(summary["answer_s"], digits=2),
        format_spread(summary["ttft_s"], digits=2),
        format_spread(summary["moves"]),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    settings, args = parse_flags(parser, Settings, PLACEMENTS)
    results = earlier_systems("shared_prompt", asdict(settings))
    runs: dict[str, list[list[Turn]]] = {placement: [] for placement in args.systems}
    for round_number in range(1, settings.rounds + 1):
        for placement in args.systems:
            turns = asyncio.run(measure(settings, placement, round_number))
            progress(f"{placement} {round_number}: turns per worker {turns_per_worker(turns, settings.workers)}")
            runs[placement].append(turns)
            results[placement] = summarize(runs[placement], settings.workers)
            save_report("shared_prompt", {"settings": asdict(settings), "systems": results})

    print_table(
        ["Agents", "Turns per worker, by round", "Busiest worker, %", "Mean answer, s", "Mean TTFT, s", "Moves"],
        [table_row(placement, summary) for placement, summary in results.items()],
    )


if __name__ == "__main__":
    main()
