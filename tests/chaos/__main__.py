"""Inject a seeded schedule of faults into a loaded cluster, and exit with status 1 if Segue breaks a promise."""

from __future__ import annotations

import os

# gRPC's fork handlers can crash a child between fork and exec. This must be set before gRPC is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

import argparse
import asyncio
import sys
import tempfile
from collections.abc import AsyncIterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from segue_cli.embedded.cluster import ClusterSpec, EngineName
from segue_cli.embedded.remote import find_server
from tests.chaos import checks
from tests.chaos.background import BackgroundLoad
from tests.chaos.cluster import ChaosCluster, run_chaos_cluster
from tests.chaos.disks import enter_mount_namespace
from tests.chaos.faults import Injector
from tests.chaos.load import Load
from tests.chaos.log import Log
from tests.chaos.report import Report
from tests.chaos.run import (
    INGRESS_SETTINGS,
    ROUTER_SETTINGS,
    THREE_WORKER_SETTINGS,
    WORKER_SETTINGS,
    check_idle_cluster,
    positive,
    run_under_load,
    supported_kinds,
)
from tests.chaos.schedule import MAX_OUTAGE_S, make_schedule
from tests.chaos.sick_workers import SERVER_MAX_REQUESTS
from tests.support.engines import VLLM_032_V1, vllm_settings
from tests.support.vllm_server import VllmServer, vllm_servers


@asynccontextmanager
async def cluster_spec(
    state: Path, engine: EngineName, log: Log
) -> AsyncIterator[tuple[ClusterSpec, list[VllmServer]]]:
    """Yield the cluster's configuration and the remote engine's servers, which run until the context ends."""
    spec = ClusterSpec(
        state, ("tiny",), engine=engine, router_settings=ROUTER_SETTINGS, ingress_settings=INGRESS_SETTINGS
    )
    if engine == "native":
        yield replace(spec, worker_settings=WORKER_SETTINGS), []
        return

    from tests.support.random_models import SLIDING_WINDOW_MODEL, write_random_model

    model = write_random_model(state / "random", **SLIDING_WINDOW_MODEL)
    spec = replace(spec, models=(str(model),))
    timeout = {"engine_timeout_s": "60"}  # A stream must leave a hung vLLM well before the request counts as hung.
    if engine == "vllm":
        # A prompt that was in prefill during a hang is a suspect of the crash quarantine. With only one other worker,
        # it would wait for vLLM's restart, whose duration depends on the machine.
        settings = vllm_settings() | WORKER_SETTINGS | THREE_WORKER_SETTINGS | timeout
        yield replace(spec, workers=3, worker_settings=settings), []
        return

    lanes = WORKER_SETTINGS["lanes"]
    arguments = (
        f"--max-num-seqs={lanes}",
        f"--max-num-queued-reqs={SERVER_MAX_REQUESTS}",
        f"--max-model-len={WORKER_SETTINGS['max_context']}",
    )
    async with vllm_servers(VLLM_032_V1, model, spec.workers, *arguments, sink=log.write) as servers:
        found = tuple([await find_server(server.url, str(model)) for server in servers])
        yield replace(spec, servers=found, worker_settings={"engine": "remote", "lanes": lanes, **timeout}), servers


async def run_seed(options: argparse.Namespace, seed: int, state: Path, log: Log) -> Report:
    log.announce("starting the cluster")
    async with (
        cluster_spec(state, options.engine, log) as (spec, servers),
        run_chaos_cluster(ChaosCluster, spec, log.write) as cluster,
    ):
        load = Load(cluster, seed, options.users)
        background = BackgroundLoad(cluster, seed)
        injector = Injector(cluster, load, background, log, servers)
        kinds = supported_kinds(cluster, log)
        schedule = make_schedule(seed, options.rounds, options.round_s, kinds, options.max_outage_s, spec.workers)
        report = Report(injector.injections, injector.problems, without_storage=not cluster.has_storage)
        await run_under_load(cluster, load, background, injector.run(schedule), report)
        report.handovers = log.handovers
        report.batched_attempts = log.batched_attempts
        report.standby_objects = log.standby_objects
        report.problems += await check_idle_cluster(cluster, load, log)
    report.problems += await checks.orphans(state)
    return report


def run_and_report(options: argparse.Namespace, seed: int) -> Report:
    path = options.output / f"chaos-{options.engine}-{seed}.log"
    with path.open("w") as file, tempfile.TemporaryDirectory(prefix="segue-chaos-") as state:
        report = asyncio.run(run_seed(options, seed, Path(state), Log(file, seed)))
    path.with_suffix(".md").write_text(report.markdown())
    print(f"\nSeed {seed} (log: {path})\n\n{report.markdown()}", flush=True)
    return report


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.chaos", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--seed", type=int, nargs="+", default=[1], help="several seeds run side by side")
    parser.add_argument("--rounds", type=positive, default=5, help="times that each kind of fault is injected")
    parser.add_argument("--round-s", type=positive, default=180, help="seconds per round")
    parser.add_argument("--max-outage-s", type=positive, default=MAX_OUTAGE_S, help="longest duration of a fault")
    parser.add_argument("--users", type=positive, default=4, help="concurrent users")
    parser.add_argument("--engine", choices=("native", "vllm", "remote"), default="native", help="the workers' engine")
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
