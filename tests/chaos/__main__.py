"""Inject a seeded schedule of faults into a loaded cluster, and exit with status 1 if Segue breaks a promise."""

from __future__ import annotations

import os

# gRPC's fork handlers can crash a child between fork and exec. This must be set before gRPC is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

import argparse
import asyncio
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import TextIO

from segue_cli.embedded.cluster import ClusterSpec, EngineName
from segue_cli.exactness import reference_model
from tests.chaos import checks
from tests.chaos.background import Answer, BackgroundLoad
from tests.chaos.cluster import ChaosCluster, run_chaos_cluster
from tests.chaos.disks import can_mount, enter_mount_namespace
from tests.chaos.faults import Injector
from tests.chaos.load import Load, Stream
from tests.chaos.report import Report
from tests.chaos.schedule import KILL_ALL, KINDS, MAX_OUTAGE_S, Kind, make_schedule
from tests.support.engines import DEVICE, vllm_settings

_WORKER_SETTINGS = {
    "device": DEVICE,
    "dtype": "float32",
    "threads": "1",
    # The conversations do not fit on the device or in RAM, and small batches make prefill slower than a restore.
    "kv_cache_bytes": "6MiB",
    "max_context": "2048",
    "ram_bytes": "4MiB",
    "max_num_batched_tokens": "32",
    "lanes": "8",
    "chunk_dir_free": "0",
}


class Log:
    """One file with the faults and the output of all processes, in order of time."""

    def __init__(self, file: TextIO, seed: int) -> None:
        self.tracebacks = Counter[str]()
        self._file = file
        self._seed = seed
        self._start = time.monotonic()

    def write(self, process: str, line: str) -> None:
        if "Traceback (most recent call last)" in line:
            self.tracebacks[process] += 1
        print(f"{time.monotonic() - self._start:7.2f} {process:<9} | {line}", file=self._file, flush=True)

    def announce(self, line: str) -> None:
        self.write("chaos", line)
        print(f"seed {self._seed} {time.monotonic() - self._start:5.0f} s  {line}", flush=True)


def cluster_spec(state: Path, engine: EngineName) -> ClusterSpec:
    model, worker_settings = "tiny", _WORKER_SETTINGS
    if engine == "vllm":
        from tests.support.random_models import SLIDING_WINDOW_MODEL, write_random_model

        model = str(write_random_model(state / "random", **SLIDING_WINDOW_MODEL))
        # A stream must leave a hung vLLM well before the request counts as hung.
        worker_settings = vllm_settings() | worker_settings | {"engine_timeout_s": "60"}
    return ClusterSpec(
        state,
        (model,),
        engine=engine,
        worker_settings=worker_settings,
        router_settings={"lookup_budget_ms": "300"},  # Lookups pass through two proxies on a busy machine.
        ingress_settings={"shutdown_delay_s": "2"},  # As in Kubernetes, for connections that are on their way.
    )


def supported_kinds(cluster: ChaosCluster, log: Log) -> list[Kind]:
    kinds = list(KINDS)
    if not can_mount():
        log.announce("unsupported here: a full disk needs unprivileged user namespaces")
        kinds.remove(Kind("disk", "full"))
    if not cluster.etcd_server.safe_to_kill:
        log.announce("unsupported here: this etcd can lose data at SIGKILL; put 3.4.22+ or 3.5.6+ on PATH")
        kinds.remove(Kind("etcd", "SIGKILL"))
        kinds.remove(KILL_ALL)
    return kinds


async def run_seed(options: argparse.Namespace, seed: int, state: Path, log: Log) -> Report:
    log.announce("starting the cluster")
    async with run_chaos_cluster(cluster_spec(state, options.engine), log.write) as cluster:
        load = Load(cluster, seed, options.users)
        background = BackgroundLoad(cluster, seed)
        injector = Injector(cluster, load, background, log.announce)
        schedule = make_schedule(
            seed, options.rounds, options.round_s, supported_kinds(cluster, log), options.max_outage_s
        )
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(load.run())
            tasks.create_task(background.run())
            await injector.run(schedule)
            load.stop()
            background.stop()
        for injection in injector.injections:
            injection.measure_pause(injector.injections)
        report = Report(list(load.streams), injector.injections, injector.problems, greedy_streams=load.greedy_streams)
        log.announce("reading the background answers again")
        await background.read_again()
        report.answers = background.answers
        log.announce("checking checkpoints, leaks and stored chunks")
        report.problems += await checks.checkpoints(cluster, load)
        report.problems += await checks.leaks(cluster)
        report.problems += await checks.stored_chunks(cluster)
        report.problems += [f"{process} logged {count} tracebacks" for process, count in log.tracebacks.items()]
    report.problems += await checks.orphans(state)
    log.announce("comparing the tokens with transformers")
    received = [*load.streams, *load.greedy_streams, *background.answers]
    await compare_tokens(cluster.model_folders[cluster.model], received, report)
    return report


async def compare_tokens(model: Path, streams: Sequence[Stream | Answer], report: Report) -> None:
    """Check every token that a client received, also in streams that did not complete."""
    async with reference_model(model) as reference:
        for stream in streams:
            if stream.output:
                comparison = await reference.compare(stream.generation)
                report.checked_tokens += len(stream.output)
                report.differing_tokens += comparison.differing_tokens
                report.problems += comparison.errors[:1]


def run_and_report(options: argparse.Namespace, seed: int) -> Report:
    path = options.output / f"chaos-{options.engine}-{seed}.log"
    with path.open("w") as file, tempfile.TemporaryDirectory(prefix="segue-chaos-") as state:
        report = asyncio.run(run_seed(options, seed, Path(state), Log(file, seed)))
    path.with_suffix(".md").write_text(report.markdown())
    print(f"\nSeed {seed} (log: {path})\n\n{report.markdown()}", flush=True)
    return report


def positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.chaos", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--seed", type=int, nargs="+", default=[1], help="several seeds run side by side")
    parser.add_argument("--rounds", type=positive, default=5, help="times that each kind of fault is injected")
    parser.add_argument("--round-s", type=positive, default=180, help="seconds per round")
    parser.add_argument("--max-outage-s", type=positive, default=MAX_OUTAGE_S, help="longest duration of a fault")
    parser.add_argument("--users", type=positive, default=4, help="concurrent users")
    parser.add_argument("--engine", choices=("native", "vllm"), default="native", help="the workers' engine")
    parser.add_argument("--output", type=Path, default=Path("reports"), help="folder for logs and reports")
    options = parser.parse_args()
    enter_mount_namespace()
    options.output.mkdir(parents=True, exist_ok=True)
    seeds = sorted(set(options.seed))
    with ProcessPoolExecutor(len(seeds), get_context("fork")) as pool:
        reports = list(pool.map(partial(run_and_report, options), seeds))
    if len(reports) > 1:
        print(f"All seeds\n\n{sum(reports, Report()).markdown()}")
    return int(any(any(report.failures()) for report in reports))


if __name__ == "__main__":
    sys.exit(main())
