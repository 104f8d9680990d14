"""Compare Segue with vLLM behind vllm-router, on conversations about long documents that two workers serve.

Every system gets the same requests, cores and device KV cache. Segue also has its RAM, SSD and MinIO tiers, and LMCache
has its RAM. docs/benchmarks.md describes the workload. The report is saved after each condition, and a run with the
same settings replaces only the systems and conditions that it measures.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import statistics
import sys
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import httpx
import numpy as np

from benchmarks.support.flags import parse_flags
from benchmarks.support.fleets import WORKERS, Fleet, segue_fleet, vllm_fleet
from benchmarks.support.plots import Bar, Panel, plot
from benchmarks.support.report import commit, earlier_systems, progress, save_report, spread
from benchmarks.support.servers import log_file
from benchmarks.support.streams import Client, OnToken, Stream, http_client
from segue_cli.embedded.children import Sink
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
# They run in this order, because the last one evicts the documents that the first two share.
CONDITIONS = {"steady": "Steady", "restart": "Rolling restart, one kill -9", "overflow": "Working set over KV cache"}
TARGET_P95_SPEEDUP = {"steady": 1, "restart": 5, "overflow": 5}
PAUSE_S = 2.0

Summary = dict[str, Any]
"""The figures of one run of a condition."""
Results = dict[str, dict[str, list[Summary]]]
"""The runs by system and condition."""
Fault = Callable[[Callable[[], None]], Awaitable[None]]
"""Restarts a worker. It calls its argument just before, to let the waiting clients start."""


@dataclass(frozen=True)
class Settings:
    """The workload and the workers' resources. Each field is a flag. In a round, each conversation has one turn."""

    model: str = DEMO_MODEL
    threads: int = 1
    kv_cache_bytes: str = "256MiB"  # 5,800 tokens of SmolLM2-135M, so one worker can hold the four conversations.
    lmcache_gib: float = 2.0
    vllm_args: str = ""  # For all three systems that run vLLM, which is eager unless these say --no-enforce-eager.
    clients: int = 2
    document_tokens: int = 1_000
    question_tokens: int = 16
    answer_tokens: int = 16
    conversations: int = 4
    steady_rounds: int = 6
    # In this condition the systems differ by less than a shared machine's speed drifts, so they take several turns.
    steady_runs: int = 3
    restart_rounds: int = 3  # For each of the two restarts.
    overflow_conversations: int = 16  # 1.5 times the KV cache of both workers.
    overflow_rounds: int = 2


@dataclass
class Conversation:
    """A transcript, and a lock that keeps its turns in order."""

    text: str
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass(frozen=True)
class Turn:
    """A follow-up question and its answer."""

    stream: Stream
    question_tokens: int

    @property
    def resumes(self) -> Sequence[Mapping[str, Any]]:
        """The attempts with which Segue continued the stream on another worker."""
        return self.stream.served.get("attempt_details", [])[1:]

    @property
    def recomputed_tokens(self) -> int:
        """Tokens that were prefilled although the system had seen them before. A broken stream reports none."""
        history = self.stream.usage.get("prompt_tokens", 0) - self.question_tokens
        return max(0, history - self.stream.cached_tokens) + sum(resume["computed_tokens"] for resume in self.resumes)


class Workload:
    """Drives one fleet with clients that each send their next request when the last one has ended."""

    def __init__(self, settings: Settings, folder: Path, fleet: Fleet, client: Client) -> None:
        self._settings, self._folder, self._fleet, self._client = settings, folder, fleet, client
        self._documents = PromptGenerator(folder, seed=1)
        self._first_turns: list[Conversation] = []

    async def warm_up(self) -> None:
        text = PromptGenerator(self._folder, seed=0)
        await asyncio.gather(*(self._client.complete(text.text(text.prompt(64)), 4) for _ in range(2 * WORKERS)))

    async def measure(self, condition: str) -> Summary:
        """Run one condition. Its conversations continue from their first turns, which are not measured."""
        settings = self._settings
        count = settings.overflow_conversations if condition == "overflow" else settings.conversations
        await self._open_conversations(count)
        await asyncio.sleep(PAUSE_S)
        conversations = [Conversation(first.text) for first in self._first_turns[:count]]
        run = Run(settings, self._client, conversations, self._folder, seed=2 + list(CONDITIONS).index(condition))
        if condition == "restart":
            await self._rolling_restart(run)
        else:
            await run.rounds(settings.overflow_rounds if condition == "overflow" else settings.steady_rounds)
        return run.summary()

    async def _open_conversations(self, count: int) -> None:
        text, missing = self._documents, count - len(self._first_turns)
        if missing <= 0:
            return
        progress(f"  first turns of {missing} conversations")
        new = [Conversation(text.text(text.prompt(self._settings.document_tokens))) for _ in range(missing)]
        run = Run(self._settings, self._client, new, self._folder, seed=100 + count)
        await run.rounds(1)
        if errors := [turn.stream.error for turn in run.turns if turn.stream.error]:
            raise RuntimeError(f"first turns failed: {errors}")
        self._first_turns += new

    async def _rolling_restart(self, run: Run) -> None:
        """Kill the worker that is streaming an answer, then replace the other one gracefully, both under load."""
        victim = -1

        async def kill(resume_clients: Callable[[], None]) -> None:
            nonlocal victim
            victim = await self._busy_worker()
            progress(f"  kill -9 of worker {victim}")
            resume_clients()
            await self._fleet.restart(victim, graceful=False)

        async def replace(resume_clients: Callable[[], None]) -> None:
            progress(f"  graceful restart of worker {1 - victim}")
            resume_clients()
            await self._fleet.restart(1 - victim, graceful=True)

        for fault in (kill, replace):
            await run.rounds(self._settings.restart_rounds, fault)
        progress("  both workers are back")
        await run.rounds(1)

    async def _busy_worker(self) -> int:
        async for _ in poll("a worker is streaming the answer (raise --answer-tokens if it is too short)", 10):
            loads = await asyncio.gather(*(self._fleet.running_requests(worker) for worker in range(WORKERS)))
            if any(loads):
                break
        return loads.index(max(loads))


class Run:
    """The turns of one condition. The seed fixes their order and their questions."""

    def __init__(
        self, settings: Settings, client: Client, conversations: Sequence[Conversation], folder: Path, seed: int
    ) -> None:
        self.turns: list[Turn] = []
        self._settings, self._client, self._conversations = settings, client, conversations
        self._text, self._rng = PromptGenerator(folder, seed), random.Random(seed)
        self._load_s = 0.0

    async def rounds(self, count: int, fault: Fault | None = None) -> None:
        """Give each conversation `count` turns, in an order that is shuffled for each round.

        A `fault` starts at the first token of the first answer. The other clients wait until it has found its victim,
        so that it meets exactly one stream in every system. This returns when the turns and the fault have ended.
        """
        script = iter(
            [
                (conversation, self._question())
                for _ in range(count)
                for conversation in self._rng.sample(self._conversations, len(self._conversations))
            ]
        )
        streaming, struck = asyncio.Event(), asyncio.Event()

        async def inject(fault: Fault) -> None:
            await streaming.wait()
            await fault(struck.set)

        async with asyncio.TaskGroup() as tasks:
            start_s = time.perf_counter()
            clients = [tasks.create_task(self._converse(script, lambda _: streaming.set()))]
            if fault:
                clients[0].add_done_callback(lambda _: streaming.set())  # In case every request fails.
                tasks.create_task(inject(fault))
                await struck.wait()
            clients += [tasks.create_task(self._converse(script)) for _ in range(self._settings.clients - 1)]
            await asyncio.gather(*clients)
            self._load_s += time.perf_counter() - start_s

    def summary(self) -> Summary:
        """Summarize the turns. Throughput leaves out the time in which the clients waited for a restart to end."""
        streams = [turn.stream for turn in self.turns]
        ttfts_ms = [stream.ttft_ms for stream in streams if stream.arrivals_s]
        gaps_s = [later - earlier for stream in streams for earlier, later in itertools.pairwise(stream.arrivals_s)]
        return {
            "turns": len(streams),
            "ttft_mean_ms": round(statistics.mean(ttfts_ms)),
            "ttft_median_ms": round(statistics.median(ttfts_ms)),
            "ttft_p95_ms": round(float(np.percentile(ttfts_ms, 95))),
            "output_tokens_per_s": round(sum(len(stream.arrivals_s) for stream in streams) / self._load_s, 2),
            "recomputed_tokens": sum(turn.recomputed_tokens for turn in self.turns),
            "broken_streams": sum(bool(stream.error) for stream in streams),
            "resumed_streams": sum(bool(turn.resumes) for turn in self.turns),
            "longest_token_gap_ms": round(max(gaps_s, default=0) * 1e3),
            "errors": [stream.error for stream in streams if stream.error],
            "tiers": Counter(stream.served["tier"] for stream in streams if stream.served),
            "ttfts_ms": [round(ttft_ms) for ttft_ms in ttfts_ms],
            "recomputed_by_turn": [turn.recomputed_tokens for turn in self.turns],
            "commit": commit(),
        }

    def _question(self) -> str:
        return f"\n\nQuestion:{self._text.text(self._text.continuation(self._settings.question_tokens))}?\nAnswer:"

    async def _converse(self, script: Iterator[tuple[Conversation, str]], on_token: OnToken | None = None) -> None:
        for conversation, question in script:
            async with conversation.lock:
                conversation.text += question
                stream = await self._client.attempt(conversation.text, self._settings.answer_tokens, on_token)
                conversation.text += stream.text
            self.turns.append(Turn(stream, len(self._text.ids(question, special=False))))
            outcome = f"broken: {stream.error}" if stream.error else f"TTFT {stream.ttft_ms:,.0f} ms"
            progress(f"    turn {len(self.turns)}: {outcome}, {stream.cached_tokens} tokens cached")


def start(
    system: str, settings: Settings, folder: Path, http: httpx.AsyncClient, sink: Sink
) -> AbstractAsyncContextManager[Fleet]:
    worker = {
        "dtype": "float32",
        "threads": str(settings.threads),
        "kv_cache_bytes": settings.kv_cache_bytes,
        "max_context": str(settings.document_tokens + 1_024),
    }
    if system != "segue":
        # These are the native engine's defaults.
        worker = vllm_settings(settings.vllm_args) | worker | {"lanes": "8", "max_num_batched_tokens": "512"}
    if system.startswith("segue"):
        return segue_fleet(settings.model, worker, sink)
    lmcache_gib = settings.lmcache_gib if system == "vllm-lmcache" else 0
    return vllm_fleet(http, folder, settings.model, worker, sink, lmcache_gib)


async def measure(system: str, number: int, conditions: Sequence[str], settings: Settings, results: Results) -> None:
    """Start a system for the `number`th time, and run each condition once. The first run replaces saved ones."""
    folder = resolve(settings.model, default_cache(), lambda *_: None)
    progress(f"{SYSTEMS[system]}: starting")
    with log_file(f"headline-{system}-{number}") as sink:
        async with http_client() as http, start(system, settings, folder, http, sink) as fleet:
            workload = Workload(settings, folder, fleet, Client(http, fleet.base_url, served_name(settings.model)))
            await workload.warm_up()
            for condition in conditions:
                progress(f"{SYSTEMS[system]}: {condition}")
                summary = await workload.measure(condition)
                saved = results.setdefault(system, {})
                saved[condition] = [*saved[condition], summary] if number > 1 else [summary]
                save_report("headline", {"settings": asdict(settings), "systems": results})
                progress(table_row(system, condition, results))


def median(runs: Sequence[Summary], name: str) -> float:
    return float(statistics.median(run[name] for run in runs))


def table_row(system: str, condition: str, results: Results) -> str:
    runs, baseline = results[system][condition], results.get(BASELINE, {}).get(condition)

    def cell(name: str, style: str = ",.0f") -> str:
        values = [run[name] for run in runs]
        middle, low, high = (format(value, style) for value in (median(runs, name), min(values), max(values)))
        return middle if low == high else f"{middle} ({low}–{high})"

    versus = ""
    if baseline and system != BASELINE:
        speedup, target = median(baseline, "ttft_p95_ms") / median(runs, "ttft_p95_ms"), TARGET_P95_SPEEDUP[condition]
        versus = f"{speedup:.2f}x"
        if system.startswith("segue"):
            versus += f" (target {target}x: {'met' if speedup >= target else 'missed'})"
    return (
        f"| {condition} | {SYSTEMS[system]} | {cell('ttft_mean_ms')} | {cell('ttft_p95_ms')} | {versus} "
        f"| {cell('output_tokens_per_s', '.1f')} | {cell('recomputed_tokens')} "
        f"| {sum(run['broken_streams'] for run in runs)} of {sum(run['turns'] for run in runs)} |"
    )


def show(settings: Settings, results: Results) -> None:
    """Print the results as a Markdown table, and plot them."""
    print("| Condition | System | Mean TTFT, ms | p95, ms | p95 speedup over vLLM | Tokens/s | Recomputed | Broken |")
    print("|---" * 8 + "|")
    cells = {
        condition: {system: results[system][condition] for system in SYSTEMS if condition in results.get(system, {})}
        for condition in CONDITIONS
    }
    for condition, systems in cells.items():
        for system in systems:
            print(table_row(system, condition, results))

    def bar(runs: Sequence[Summary], name: str) -> Bar:
        scale, style = (1e-3, ".2f") if name.endswith("_ms") else (1, ".1f")
        middle, low, high = spread(run[name] * scale for run in runs).values()
        broken = sum(run["broken_streams"] for run in runs)
        note = f"\n{broken} broken" if broken and name == "ttft_p95_ms" else ""
        return Bar(middle, f"{middle:{style}}{note}", (low, high) if len(runs) > 1 else None)

    metrics = {
        "p95 TTFT, s (lower is better)": "ttft_p95_ms",
        "mean TTFT, s (lower is better)": "ttft_mean_ms",
        "output tokens/s (higher is better)": "output_tokens_per_s",
    }
    rows = [
        [
            Panel(
                "" if row else CONDITIONS[condition],
                unit,
                {SYSTEMS[system]: bar(runs, name) for system, runs in systems.items()},
            )
            for condition, systems in cells.items()
        ]
        for row, (unit, name) in enumerate(metrics.items())
    ]
    title = (
        f"Follow-up turns about {settings.document_tokens:,}-token documents: "
        f"{served_name(settings.model).rpartition('/')[2]} in fp32 on two CPU workers\n"
        f"Each worker has {settings.kv_cache_bytes} of KV cache. Segue adds RAM, SSD and S3, and LMCache adds RAM.\n"
        f"The steady bars show the median and the range of {settings.steady_runs} runs."
    )
    plot("headline", title, [SYSTEMS[system] for system in SYSTEMS if system in results], rows, share_rows=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conditions", nargs="+", choices=CONDITIONS, default=list(CONDITIONS))
    settings, args = parse_flags(parser, Settings, SYSTEMS)
    conditions = [condition for condition in CONDITIONS if condition in args.conditions]
    results, failed = earlier_systems("headline", asdict(settings)), set[str]()
    passes = [conditions, *[["steady"]] * (settings.steady_runs - 1)] if "steady" in conditions else [conditions]

    async def measure_all() -> None:
        for number, selected in enumerate(passes, start=1):
            for system in args.systems[:: 1 if number % 2 else -1]:
                if system in failed:
                    continue
                try:
                    await measure(system, number, selected, settings, results)
                except Exception:
                    traceback.print_exc()
                    failed.add(system)

    asyncio.run(measure_all())
    if results:
        show(settings, results)
    if failed:
        sys.exit(f"not completed: {' '.join(sorted(failed))}. See reports/logs, and repeat them with --systems")


if __name__ == "__main__":
    main()
