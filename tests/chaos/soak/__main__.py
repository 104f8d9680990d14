"""Run one cluster under load and faults for a long time, and exit with status 1 if an answer or a store suffers."""

from __future__ import annotations

import os

# gRPC's fork handlers can crash a child between fork and exec. This must be set before gRPC is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

import argparse
import asyncio
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

from tests.chaos import checks
from tests.chaos.cluster import run_chaos_cluster
from tests.chaos.disks import enter_mount_namespace
from tests.chaos.load import Outcome
from tests.chaos.report import Report, verdict
from tests.chaos.run import check_idle_cluster, positive, run_under_load, supported_kinds
from tests.chaos.soak.cluster import SURVIVORS, Rotation, SoakCluster, SoakInjector, soak_schedule, soak_spec
from tests.chaos.soak.load import SoakBackgroundLoad, SoakLoad
from tests.chaos.soak.plot import draw
from tests.chaos.soak.samples import Sampler, SoakLog, read_samples
from tests.chaos.soak.verdict import FULL_MINUTES, MIN_TREND_MINUTES, failures, figures, unjudged


async def run_soak(seed: int, duration_s: float, state: Path, samples: Path, log: SoakLog, report: Report) -> None:
    """Run the cluster, and fill in `report` and the file `samples` as the run goes."""
    spec = soak_spec(state)
    log.announce("starting the cluster")
    async with asyncio.TaskGroup() as tasks:
        rotation = tasks.create_task(Rotation(spec.tls_dir).run())
        async with run_chaos_cluster(SoakCluster, spec, log.write) as cluster:
            survivors = [cluster.replicas[name].child for name in SURVIVORS]
            load = SoakLoad(cluster, seed)
            background = SoakBackgroundLoad(cluster, seed)
            injector = SoakInjector(cluster, load, background, log)
            report.injections = injector.injections
            report.problems = injector.problems
            schedule = soak_schedule(seed, duration_s, supported_kinds(cluster, log))

            async def inject_and_sample() -> None:
                with samples.open("w") as file:
                    async with asyncio.TaskGroup() as work:
                        work.create_task(Sampler(cluster, load, report, log).run(file, duration_s))
                        work.create_task(injector.run(schedule, time.monotonic() + duration_s))

            await run_under_load(cluster, load, background, inject_and_sample(), report)
            report.handovers = log.handovers
            report.batched_attempts = log.batched_attempts
            report.standby_objects = log.standby_objects
            report.problems += await check_idle_cluster(cluster, load, log)
            report.problems += [f"{child.spec.name} did not survive" for child in survivors if child.pid is None]
        rotation.cancel()
    report.problems += await checks.orphans(state)


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.chaos.soak", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument(
        "--minutes", type=positive, default=FULL_MINUTES, help=f"length; trends need at least {MIN_TREND_MINUTES}"
    )
    parser.add_argument("--seed", type=int, default=1, help="fixes the faults and the prompts")
    parser.add_argument("--output", type=Path, default=Path("reports"), help="folder for the log, samples and report")
    parser.add_argument("--redraw", action="store_true", help="run nothing, and only plot the samples so far")
    options = parser.parse_args()
    path = options.output / f"soak-{options.seed}.jsonl"
    if options.redraw:
        samples = read_samples(path)
        draw(samples, path.with_suffix(".png"))
        print("\n".join(figures(samples)))
        return 0

    enter_mount_namespace()
    options.output.mkdir(parents=True, exist_ok=True)
    path.write_text("")
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background job would ignore it.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    report = Report()
    with path.with_suffix(".log").open("w") as file, tempfile.TemporaryDirectory(prefix="segue-soak-") as state:
        log = SoakLog(file, options.seed)
        try:
            asyncio.run(run_soak(options.seed, 60 * options.minutes, Path(state), path, log, report))
        except (Exception, KeyboardInterrupt) as error:  # The figures up to this point are still of use.
            traceback.print_exc()
            report.problems.append(f"the run ended early: {error!r}")

    # Unlike `make chaos`, the soak allows no request to fail.
    lines = report.figures()
    found = [*report.failures(), *report.unserved]
    samples = read_samples(path)
    if len(samples) > 1:
        deferred = f"- Retries of chats whose image the bucket could not take: {report.outcomes[Outcome.DEFERRED]}"
        lines = [*lines, "", deferred, *figures(samples)]
        found = [*found, *failures(samples)]
    text = "\n".join([*lines, "", *verdict(found), *unjudged(samples)]) + "\n"
    path.with_suffix(".md").write_text(text)
    print(f"\nLog, samples and plot: {path.with_suffix('.*')}\n\n{text}", flush=True)
    if len(samples) > 1:
        draw(samples, path.with_suffix(".png"))
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
