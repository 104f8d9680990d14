"""Compare Segue with vLLM behind vllm-router, on agents whose histories grow with every step, served by two nodes.

Every system gets the same requests, cores and device KV cache. Segue and LMCache also get the same RAM on each node,
and a MinIO. Each system starts once, and is stopped with SIGSTOP while another one is measured. docs/benchmarks.md
describes the method. The report is saved after each system's round, and a run with the same settings replaces only the
systems and conditions that it measures.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import statistics
import sys
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

import httpx2
from matplotlib.figure import Figure

from benchmarks.support.flags import parse_flags
from benchmarks.support.fleets import NODES, Fleet, segue_fleet, vllm_fleet
from benchmarks.support.plots import system_color
from benchmarks.support.report import REPORTS, commit, earlier_systems, progress, save_report
from benchmarks.support.servers import log_file
from benchmarks.support.streams import Client, OnToken, Stream, http_client
from segue_cli.embedded.models import DEMO_MODEL, default_cache, served_name
from segue_cli.embedded.polling import poll
from segue_worker.models.source import resolve
from tests.support.engines import vllm_settings
from tests.support.prompts import PromptGenerator

SYSTEMS = {
    "segue": "Segue, native engine",
    "segue-vllm": "Segue on vLLM",
    "vllm": "vLLM + vllm-router",
    "vllm-lmcache": "vLLM + vllm-router + LMCache",
}
BASELINE = "vllm"
CONDITIONS = ("steady", "overflow", "node_loss")
SETTLE_S = 2.0
"""Time for Segue and LMCache to store the histories that were just opened."""

Summary = dict[str, Any]
"""The figures of one round of a condition."""
Results = dict[str, dict[str, list[Summary]]]
"""The rounds by system and condition."""


@dataclass(frozen=True)
class Settings:
    """The workload and each node's resources. Each field is a flag. Steps are counted per agent."""

    model: str = DEMO_MODEL
    threads: int = 1
    kv_cache_bytes: str = "224MiB"  # 5,100 tokens of SmolLM2-135M, so one node can hold the agents of a lost one.
    ram_bytes: str = "512MiB"
    vllm_args: str = ""  # For all three systems that run vLLM, which is eager unless these say --no-enforce-eager.
    system_tokens: int = 384
    task_tokens: int = 800  # Must exceed `system_tokens`, or vllm-router sends all agents to one node.
    tool_tokens: int = 32  # This and `pause_s` are means. Each is drawn from half to one and a half times its mean.
    pause_s: float = 0.4  # The time that an agent's tool takes.
    answer_tokens: int = 16
    agents: int = 4
    # When steady, the systems differ by less than a shared machine's speed drifts, so they run several rounds.
    steady_rounds: int = 4
    steady_steps: int = 4
    overflow_agents: int = 12  # Their histories grow from 1.4 to 1.5 times the KV cache of both nodes.
    overflow_steps: int = 2
    node_loss_rounds: int = 5
    node_loss_steps: int = 3


@dataclass(eq=False)
class Agent:
    history: str
    is_active: bool = False


@dataclass(frozen=True)
class Step:
    """A request that adds `new_tokens` to a history. It was first sent at `sent_s`, and sent again if it `broke`."""

    stream: Stream
    new_tokens: int
    sent_s: float
    broke: bool

    @property
    def attempts(self) -> Sequence[dict[str, Any]]:
        """Segue's attempts. There are several if it continued the stream on another worker."""
        attempts: Sequence[dict[str, Any]] = self.stream.served.get("attempt_details", [])
        return attempts

    @property
    def ttft_ms(self) -> float:
        """The wait for the first token. A resumed stream counts its longest wait, as a retry counts its own."""
        was_resumed = len(self.attempts) > 1
        arrivals_s = self.stream.arrivals_s if was_resumed else self.stream.arrivals_s[:1]
        times_s = [self.stream.sent_s, *arrivals_s]
        return max(later - earlier for earlier, later in itertools.pairwise(times_s)) * 1e3

    @property
    def recomputed_tokens(self) -> int:
        """Tokens that were prefilled although the system had seen them before."""
        unseen_tokens = 0 if self.broke else self.new_tokens  # The broken request had already sent the new tokens.
        missed = self.stream.usage["prompt_tokens"] - self.stream.cached_tokens - unseen_tokens
        return max(0, missed) + sum(resume["computed_tokens"] for resume in self.attempts[1:])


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
            if condition == "node_loss":
                self._agents = []  # Each history must be in the KV cache of one node, and only there.
            await self._open_agents(settings.overflow_agents if condition == "overflow" else settings.agents)

            before = await self._fleet.counters()
            self._steps = []
            if condition == "node_loss":
                await self._lose_node()
            else:
                steps = settings.steady_steps if condition == "steady" else settings.overflow_steps
                await self._run(self._script(steps), settings.agents)
            await self._fleet.settle()
            return summarize(self._steps, await self._fleet.counters() - before)
        finally:
            self._fleet.stop()

    async def _open_agents(self, count: int) -> None:
        """Add agents until there are `count`, and prefill their tasks, one for each node at a time."""
        tasks = [self._passage(self._settings.task_tokens) for _ in range(count - len(self._agents))]
        new = [Agent(f"{self._system_prompt}\n\nTask:{task}") for task in tasks]
        for first in range(0, len(new), NODES):
            await asyncio.gather(*(self._client.complete(agent.history, 1) for agent in new[first : first + NODES]))
        self._agents += new
        await asyncio.sleep(SETTLE_S if new else 0)

    async def _lose_node(self) -> None:
        """Lose the node that streams the first answer. The other agents wait for that, so it has exactly one stream."""
        script = self._script(self._settings.node_loss_steps)
        streaming = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._run(script, 1, lambda _: streaming.set()))
            await streaming.wait()
            async for _ in poll("a node is streaming the answer (raise --answer-tokens if it is too short)", 10):
                loads = await asyncio.gather(*map(self._fleet.running_requests, range(NODES)))
                if any(loads):
                    break
            tasks.create_task(self._fleet.lose(loads.index(max(loads))))
            tasks.create_task(self._run(script, self._settings.agents - 1))
        await self._run(self._script(1), self._settings.agents)

    def _script(self, steps: int) -> Script:
        """Give every agent `steps` steps, in an order that is shuffled for each."""
        settings = self._settings
        rng = self._rng
        order = [agent for _ in range(steps) for agent in rng.sample(self._agents, len(self._agents))]
        results = [self._passage(round(settings.tool_tokens * rng.uniform(0.5, 1.5))) for _ in order]
        tool_times_s = [settings.pause_s * rng.uniform(0.5, 1.5) for _ in order]
        return [PlannedStep(*parts) for parts in zip(order, tool_times_s, results, strict=True)]

    async def _run(self, script: Script, clients: int, on_token: OnToken | None = None) -> None:
        """Run the script with at most `clients` agents active. Each client takes the next step of an idle agent."""

        async def run_client() -> None:
            while planned := next((step for step in script if not step.agent.is_active), None):
                script.remove(planned)
                planned.agent.is_active = True
                await asyncio.sleep(planned.tool_s)
                await self._step(planned.agent, f"\n\nTool:{planned.tool_result}\n\nAgent:", on_token)
                planned.agent.is_active = False

        async with asyncio.TaskGroup() as tasks:
            for _ in range(clients):
                tasks.create_task(run_client())

    async def _step(self, agent: Agent, text: str, on_token: OnToken | None) -> None:
        """Extend a history and request its next answer. As agents do, send it again if the stream breaks."""
        prompt = agent.history + text
        length = self._settings.answer_tokens
        first = await self._client.attempt(prompt, length, on_token)
        stream = await self._client.complete(prompt, length, on_token) if first.error else first
        agent.history = prompt + stream.text
        self._steps.append(Step(stream, len(self._text.ids(text, special=False)), first.sent_s, bool(first.error)))

    def _passage(self, tokens: int) -> str:
        return self._text.text(self._text.continuation(tokens))


def summarize(steps: Sequence[Step], paths: Counter[str]) -> Summary:
    """Summarize a round. Throughput is over the time that agents waited for answers, without their tools' time."""
    for attempt in (attempt for step in steps for attempt in step.attempts):
        paths[f"requests_on_{attempt['worker']}"] += 1
        paths.update({f"tokens_from_{tier}": part["tokens"] for tier, part in attempt["restored_by_tier"].items()})
    ttfts_ms = [round(step.ttft_ms) for step in steps]
    waited_s = sum(step.stream.arrivals_s[-1] - step.sent_s for step in steps)
    return {
        "steps": len(steps),
        "ttft_mean_ms": round(statistics.mean(ttfts_ms)),
        "tokens_per_s": round(sum(len(step.stream.arrivals_s) for step in steps) / waited_s, 3),
        "prompt_tokens": sum(step.stream.usage["prompt_tokens"] for step in steps),
        "recomputed_tokens": sum(step.recomputed_tokens for step in steps),
        "broken_streams": sum(step.broke for step in steps),
        "resumed_streams": sum(len(step.attempts) > 1 for step in steps),
        "paths": paths,
        "ttfts_ms": ttfts_ms,
        "commit": commit(),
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
    elif condition == "overflow":
        claims = {"histories were restored from RAM": paths["tokens_from_ram"] + paths["tokens_from_peer"] > 0}
    else:
        claims = {"histories were restored from S3": paths["tokens_from_object"] > 0}
    interrupted = summary["broken_streams"] + summary["resumed_streams"]
    expected_interruptions = 1 if condition == "node_loss" else 0
    claims["only a lost node interrupted a stream"] = interrupted == expected_interruptions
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
    with log_file(f"headline-{system}") as sink:
        async with (
            segue_fleet(settings.model, worker, sink)
            if system.startswith("segue")
            else vllm_fleet(http, folder, settings.model, worker, sink, lmcache=system == "vllm-lmcache")
        ) as fleet:
            fleet.stop()
            try:
                yield Workload(settings, folder, fleet, Client(http, fleet.base_url, served_name(settings.model)))
            finally:
                fleet.resume()  # A stopped process would not act on SIGTERM.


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
        schedule = ["steady"] * settings.steady_rounds + ["overflow"] + ["node_loss"] * settings.node_loss_rounds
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
                save_report("headline", {"settings": asdict(settings), "systems": results})
                progress(f"{table_row(system, condition, results)} {dict(summary['paths'])} {failed or ''}")
    return problems


def speedups(system: str, condition: str, results: Results) -> list[float]:
    """Return a system's throughput over the baseline's, within each round that both have run."""
    baseline = results.get(BASELINE, {}).get(condition, []) if system != BASELINE else []
    rounds = zip(results[system][condition], baseline, strict=False)
    return [own["tokens_per_s"] / other["tokens_per_s"] for own, other in rounds]


def table_row(system: str, condition: str, results: Results) -> str:
    rounds = results[system][condition]

    def cell(values: Sequence[float], style: str = ",.0f") -> str:
        middle, low, high = (format(value, style) for value in (statistics.median(values), min(values), max(values)))
        return middle if low == high else f"{middle} ({low}–{high})"

    def column(name: str) -> list[Any]:
        return [summary[name] for summary in rounds]

    ratios = speedups(system, condition, results)
    cells = (
        *(condition, SYSTEMS[system], cell(column("ttft_mean_ms")), cell(list(map(max, column("ttfts_ms"))))),
        *(cell(column("tokens_per_s"), ".1f"), cell(ratios, ".2f") if ratios else ""),
        cell(column("recomputed_tokens")),
        cell([summary["paths"].get("tokens_from_object", 0) for summary in rounds]),
        f"{sum(column('broken_streams'))} of {sum(column('steps'))}",
    )
    return f"| {' | '.join(cells)} |"


def show(settings: Settings, results: Results) -> None:
    """Print the results as a Markdown table, and plot those of the lost nodes."""
    columns = ("Mean TTFT, ms", "Longest, ms", "Tokens/s", "Against vLLM", "Recomputed", "From S3", "Broken")
    print(f"| Condition | System | {' | '.join(columns)} |\n{'|---' * (len(columns) + 2)}|")
    for condition in CONDITIONS:
        for system in SYSTEMS:
            if condition in results.get(system, {}):
                print(table_row(system, condition, results), flush=True)

    losses = {}
    for system, name in SYSTEMS.items():
        rounds = results.get(system, {}).get("node_loss")
        if rounds:
            losses[name] = rounds
    if losses:
        plot_node_loss(settings, losses)


def plot_node_loss(settings: Settings, losses: Mapping[str, Sequence[Summary]]) -> None:
    """Write `reports/node-loss.png`, with each system's longest waits and broken streams, from its rounds."""
    figure = Figure(figsize=(9, 1.5 + 0.5 * len(losses)), layout="constrained")
    figure.suptitle("One of two nodes is killed under a stream", fontsize=14, fontweight="bold")
    model = served_name(settings.model).rpartition("/")[2]
    note = f"Bars are medians, and each dot is one kill. {model} in fp32, on two CPU cores."
    figure.supxlabel(note, fontsize=9, color="dimgray")
    waits, streams = figure.subplots(1, 2, sharey=True, width_ratios=(3, 1))
    for row, (name, rounds) in enumerate(losses.items()):
        longest_s = [max(summary["ttfts_ms"]) / 1e3 for summary in rounds]
        median_s = statistics.median(longest_s)
        waits.barh(row, median_s, 0.65, color=system_color(name))
        waits.scatter(longest_s, [row] * len(rounds), s=10, color="black")
        waits.annotate(f"{median_s:.1f} s", (0, row), (6, 0), textcoords="offset points", va="center", weight="bold")
        broken = sum(summary["broken_streams"] for summary in rounds)
        color = "firebrick" if broken else "darkgreen"
        streams.text(
            0.5, row, f"{broken} of {len(rounds)}", color=color, size=13, weight="bold", ha="center", va="center"
        )
    waits.set_title("Longest wait for a token, in seconds", loc="left")
    waits.set_yticks(range(len(losses)), list(losses), fontsize=11)
    waits.invert_yaxis()
    waits.tick_params(left=False)
    waits.spines[["top", "right"]].set_visible(False)
    streams.set_title("Broken streams")
    streams.set_axis_off()
    figure.savefig(REPORTS / "node-loss.png", dpi=130)
    progress(f"wrote {REPORTS / 'node-loss.png'}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conditions", nargs="+", choices=CONDITIONS, default=CONDITIONS)
    settings, args = parse_flags(parser, Settings, SYSTEMS)
    results = earlier_systems("headline", asdict(settings))
    problems = asyncio.run(measure(args.systems, args.conditions, settings, results))
    show(settings, results)
    if problems:
        sys.exit("\n".join([*problems, "See reports/logs, and repeat a system with --systems."]))


if __name__ == "__main__":
    main()
