"""Compare Segue with vLLM behind vllm-router, on agents whose histories grow with every step, served by two nodes.

Every system gets the same requests, cores and device KV cache. Segue and LMCache also get the same RAM on each node,
and a MinIO. Each system starts once, and is stopped with SIGSTOP while another one is measured. benchmarks/README.md
describes the method. The report is saved after each system's round, and a run with the same commit and settings
replaces only the systems and conditions that it measures.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import statistics
import sys
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

import httpx2

from benchmarks.support.flags import parse_flags
from benchmarks.support.fleets import NODES, Fleet, segue_fleet, vllm_fleet
from benchmarks.support.report import earlier_systems, format_spread, print_table, progress, save_report, spread
from benchmarks.support.servers import log_file
from benchmarks.support.streams import Client, Stream, http_client
from segue_cli.embedded.models import SMALL_MODEL, default_cache, served_name
from segue_worker.models.source import resolve
from tests.support.engines import VLLM_BLOCK_SIZE, vllm_settings
from tests.support.prompts import PromptGenerator

SYSTEMS = {
    "segue": "Segue, native engine",
    "segue-vllm": "Segue on vLLM",
    "vllm": "vLLM + vllm-router",
    "vllm-lmcache": "vLLM + vllm-router + LMCache",
}
BASELINE = "vllm"
CONDITIONS = ("steady", "overflow")
SETTLE_S = 2.0
"""Time for Segue and LMCache to store the histories that were just opened."""

Summary = dict[str, Any]
"""The figures of one round of a condition."""
Results = dict[str, dict[str, list[Summary]]]
"""The rounds by system and condition."""


@dataclass(frozen=True)
class Settings:
    """The workload and each node's resources. Each field is a flag. Steps are counted per agent."""

    model: str = SMALL_MODEL
    threads: int = 1
    kv_cache_bytes: str = "224MiB"  # 5,100 tokens of SmolLM2-135M.
    ram_bytes: str = "512MiB"
    vllm_args: str = ""  # For all three systems that run vLLM, which is eager unless these say --no-enforce-eager.
    system_tokens: int = 384
    task_tokens: int = 800  # Must exceed `system_tokens`, or vllm-router sends all agents to one node.
    tool_tokens: int = 32  # This and `pause_s` are means. Each is drawn from half to one and a half times its mean.
    pause_s: float = 0.4  # The time that an agent's tool takes.
    answer_tokens: int = 16
    agents: int = 4
    # The systems differ by less than a shared machine's speed drifts, so each condition runs several rounds.
    steady_rounds: int = 4
    steady_steps: int = 4
    overflow_rounds: int = 3
    overflow_agents: int = 12  # Their histories grow from about 1.4 to 1.7 times the KV cache of both nodes.
    overflow_steps: int = 2


@dataclass(eq=False)
class Agent:
    history: str
    is_active: bool = False


@dataclass(frozen=True)
class Step:
    """A request that adds `new_tokens` to a history."""

    stream: Stream
    new_tokens: int

    @property
    def attempts(self) -> Sequence[dict[str, Any]]:
        """Segue's attempts. There are several only if it continued the stream on another worker."""
        attempts: Sequence[dict[str, Any]] = self.stream.served.get("attempt_details", [])
        return attempts

    @property
    def recomputed_tokens(self) -> int:
        """Tokens that were prefilled although the system had seen them before."""
        missed: int = self.stream.usage["prompt_tokens"] - self.stream.cached_tokens - self.new_tokens
        return max(0, missed)


class PlannedStep(NamedTuple):
    """A step that has yet to run: an agent waits for its tool, and then sends the tool's result."""

    agent: Agent
    tool_s: float
    tool_result: str


Script = list[PlannedStep]


class Workload:
    """Drives one system. The seeds give every system the same texts, delays and order."""

    def __init__(self, settings: Settings, folder: Path, fleet: Fleet, client: Client) -> None:
        self._settings = settings
        self._fleet = fleet
        self._client = client
        self._text = PromptGenerator(folder, seed=1)
        self._rng = random.Random(1)
        self._system_prompt = self._passage(settings.system_tokens)
        self._agents: list[Agent] = []
        self._steps: list[Step] = []

    async def measure(self, condition: str) -> Summary:
        """Wake the system, run one round of a condition, and stop the system again."""
        settings = self._settings
        try:
            await self._fleet.wake()
            await asyncio.gather(*(self._client.complete(self._passage(8), 2) for _ in range(2 * NODES)))
            await self._open_agents(settings.overflow_agents if condition == "overflow" else settings.agents)

            before = await self._fleet.counters()
            cpu_before_ms = self._fleet.cpu_ms()
            self._steps = []
            steps = settings.steady_steps if condition == "steady" else settings.overflow_steps
            await self._run(self._script(steps))
            await self._fleet.settle()
            cpu_ms = self._fleet.cpu_ms() - cpu_before_ms
            return summarize(self._steps, await self._fleet.counters() - before, cpu_ms)
        finally:
            self._fleet.signal_all(signal.SIGSTOP)

    async def _open_agents(self, count: int) -> None:
        """Add agents until there are `count`, and prefill their tasks, one for each node at a time."""
        tasks = [self._passage(self._settings.task_tokens) for _ in range(count - len(self._agents))]
        new = [Agent(f"{self._system_prompt}\n\nTask:{task}") for task in tasks]
        for first in range(0, len(new), NODES):
            await asyncio.gather(*(self._client.complete(agent.history, 1) for agent in new[first : first + NODES]))
        self._agents += new
        await asyncio.sleep(SETTLE_S if new else 0)

    def _script(self, steps: int) -> Script:
        """Give every agent `steps` steps, in an order that is shuffled for each."""
        settings = self._settings
        rng = self._rng
        order = [agent for _ in range(steps) for agent in rng.sample(self._agents, len(self._agents))]
        results = [self._passage(round(settings.tool_tokens * rng.uniform(0.5, 1.5))) for _ in order]
        tool_times_s = [settings.pause_s * rng.uniform(0.5, 1.5) for _ in order]
        return [PlannedStep(*parts) for parts in zip(order, tool_times_s, results, strict=True)]

    async def _run(self, script: Script) -> None:
        """Run the script with at most `agents` agents active. Each client takes the next step of an idle agent."""

        async def run_client() -> None:
            while planned := next((step for step in script if not step.agent.is_active), None):
                script.remove(planned)
                planned.agent.is_active = True
                await asyncio.sleep(planned.tool_s)
                await self._step(planned.agent, f"\n\nTool:{planned.tool_result}\n\nAgent:")
                planned.agent.is_active = False

        async with asyncio.TaskGroup() as tasks:
            for _ in range(self._settings.agents):
                tasks.create_task(run_client())

    async def _step(self, agent: Agent, text: str) -> None:
        """Extend a history and request its next answer."""
        prompt = agent.history + text
        stream = await self._client.complete(prompt, self._settings.answer_tokens)
        agent.history = prompt + stream.text
        self._steps.append(Step(stream, len(self._text.ids(text, special=False))))

    def _passage(self, tokens: int) -> str:
        return self._text.text(self._text.continuation(tokens))


def summarize(steps: Sequence[Step], paths: Counter[str], cpu_ms: Counter[str]) -> Summary:
    """Summarize a round. Throughput is over the time that agents waited for answers, without their tools' time."""
    for attempt in (attempt for step in steps for attempt in step.attempts):
        paths[f"requests_on_{attempt['worker']}"] += 1
        paths.update({f"tokens_from_{tier}": part["tokens"] for tier, part in attempt["restored_by_tier"].items()})
    ttfts_ms = [round(step.stream.ttft_ms) for step in steps]
    waited_s = sum(step.stream.arrivals_s[-1] - step.stream.sent_s for step in steps)
    return {
        "steps": len(steps),
        "ttft_mean_ms": round(statistics.mean(ttfts_ms)),
        "tokens_per_s": round(sum(len(step.stream.arrivals_s) for step in steps) / waited_s, 3),
        "prompt_tokens": sum(step.stream.usage["prompt_tokens"] for step in steps),
        "recomputed_tokens": sum(step.recomputed_tokens for step in steps),
        "resumed_streams": sum(len(step.attempts) > 1 for step in steps),
        "cpu_ms_per_step": {process: round(used / len(steps), 1) for process, used in cpu_ms.items()},
        "paths": paths,
        "ttfts_ms": ttfts_ms,
    }


def failed_checks(system: str, condition: str, summary: Summary) -> list[str]:
    """Return the claims about a round that its counters do not support."""
    paths = Counter[str](summary["paths"])
    steps = summary["steps"]
    is_segue = system.startswith("segue")
    recomputed = summary["recomputed_tokens"] / summary["prompt_tokens"]
    if condition == "steady":
        claims = {"the histories hit the prefix cache": recomputed < 0.1}
        if not is_segue:
            claims["vllm-router routed every step by its prefix"] = paths["routed_by_prefix"] == steps
            claims["vllm-router gave each node half of the steps"] = paths["requests_on_worker-0"] == steps / NODES
    elif system == BASELINE:
        claims = {"histories were lost from the KV cache": recomputed > 0.05}
    else:
        claims = {"histories were restored from RAM": paths["tokens_from_ram"] + paths["tokens_from_peer"] > 0}
    claims["no stream was interrupted"] = summary["resumed_streams"] == 0
    return [claim for claim, holds in claims.items() if not holds]


@asynccontextmanager
async def start(system: str, settings: Settings, http: httpx2.AsyncClient) -> AsyncIterator[Workload]:
    """Start a system, and leave it stopped."""
    folder = resolve(settings.model, default_cache(), lambda *_: None)
    # vLLM gets the native engine's default lanes and batch size.
    worker = vllm_settings(settings.vllm_args) | {"lanes": "8", "max_num_batched_tokens": "512"}
    worker = ({} if system == "segue" else worker) | {
        "dtype": "float32",
        "threads": str(settings.threads),
        "kv_cache_bytes": settings.kv_cache_bytes,
        "ram_bytes": settings.ram_bytes,
        "max_context": "4096",
        "engine_timeout_s": "900",  # The time for which a system is stopped must not count as a hang.
    }
    # With LMCache's default of 256, each restored turn would prefill up to 255 tokens again. Segue stores those too.
    lmcache_chunk_tokens = VLLM_BLOCK_SIZE if system == "vllm-lmcache" else None
    with log_file(f"conversations-{system}") as sink:
        async with (
            segue_fleet(settings.model, worker, sink)
            if system.startswith("segue")
            else vllm_fleet(http, folder, settings.model, worker, sink, lmcache_chunk_tokens=lmcache_chunk_tokens)
        ) as fleet:
            fleet.signal_all(signal.SIGSTOP)
            try:
                yield Workload(settings, folder, fleet, Client(http, fleet.base_url, served_name(settings.model)))
            finally:
                fleet.signal_all(signal.SIGCONT)  # A stopped process would not act on SIGTERM.


async def measure(systems: Sequence[str], conditions: Sequence[str], settings: Settings, results: Results) -> list[str]:
    """Add the systems' rounds to `results`, and return the problems. A system that fails runs no further rounds.

    Any error counts as that system's failure, because the others' rounds take minutes and can only be compared within
    one run. Its traceback is printed, and the benchmark exits with an error.
    """
    workloads = {}
    problems = []
    async with http_client() as http, AsyncExitStack() as stack:
        for system in systems:
            progress(f"{SYSTEMS[system]}: starting")
            try:
                workloads[system] = await stack.enter_async_context(start(system, settings, http))
                earlier = results.get(system, {})
                results[system] = {name: rounds for name, rounds in earlier.items() if name not in conditions}
            except Exception:
                traceback.print_exc()
                problems.append(f"{system} did not start")
        schedule = ["steady"] * settings.steady_rounds + ["overflow"] * settings.overflow_rounds
        for number, condition in enumerate(name for name in schedule if name in conditions):
            for system in list(workloads)[:: -1 if number % 2 else 1]:
                try:
                    summary = await workloads[system].measure(condition)
                except Exception:
                    traceback.print_exc()
                    problems.append(f"{system} failed in {condition}")
                    del workloads[system]
                    continue
                failed = failed_checks(system, condition, summary)
                summary["failed_checks"] = failed
                problems += [f"{system}, {condition}: it is not true that {claim}" for claim in failed]
                results[system].setdefault(condition, []).append(summary)
                save_report("conversations", {"settings": asdict(settings), "systems": results})
                progress(f"{' | '.join(table_row(system, condition, results))} {dict(summary['paths'])} {failed or ''}")
    return problems


def speedups(system: str, condition: str, results: Results) -> list[float]:
    """Return a system's throughput over the baseline's, within each round that both have run."""
    baseline = results.get(BASELINE, {}).get(condition, []) if system != BASELINE else []
    rounds = zip(results[system][condition], baseline, strict=False)
    return [own["tokens_per_s"] / other["tokens_per_s"] for own, other in rounds]


def table_row(system: str, condition: str, results: Results) -> list[str]:
    rounds = results[system][condition]
    ratios = speedups(system, condition, results)
    return [
        condition,
        SYSTEMS[system],
        format_spread(spread(summary["ttft_mean_ms"] for summary in rounds)),
        format_spread(spread(max(summary["ttfts_ms"]) for summary in rounds)),
        format_spread(spread(summary["tokens_per_s"] for summary in rounds), 1),
        format_spread(spread(ratios), 2) if ratios else "",
        format_spread(spread(summary["recomputed_tokens"] for summary in rounds)),
        format_spread(spread(summary["paths"].get("tokens_from_object", 0) for summary in rounds)),
    ]


def show(results: Results) -> None:
    """Print the results as a Markdown table."""
    rows = [
        table_row(system, condition, results)
        for condition in CONDITIONS
        for system in SYSTEMS
        if condition in results.get(system, {})
    ]
    figures = ("Mean TTFT, ms", "Longest, ms", "Tokens/s", "Against vLLM", "Recomputed", "From S3")
    print_table(("Condition", "System", *figures), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conditions", nargs="+", choices=CONDITIONS, default=CONDITIONS)
    settings, args = parse_flags(parser, Settings, SYSTEMS)
    results = earlier_systems("conversations", asdict(settings))
    problems = asyncio.run(measure(args.systems, args.conditions, settings, results))
    show(results)
    if problems:
        sys.exit("\n".join([*problems, "See reports/logs, and repeat a system with --systems."]))


if __name__ == "__main__":
    main()
