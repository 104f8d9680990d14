"""Run the steps of the release's suites one at a time, on Linux, and keep a table of each step's latest result.

Each pass on committed files goes into tests/release/passes.json, and counts until any other file changes.
Without names, this runs the steps that have no such pass, the stalest first.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import math
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict, astuple, dataclass, fields, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.release.record import RECORD, Pass, git, hash_checkout, read_passes, record_pass, uncommitted_changes
from tests.release.suites import STEPS, SUITES
from tests.support.processes import descendants

PASSED = "passed"
STALE = "stale"
FAILED = "failed"
COULD_NOT_RUN = "could not run"
NOT_RUN = "not run yet"
_STEP_TIMEOUT_S = 4 * 3_600
_CLEANUP_TIMEOUT_S = 120
_PR_SET_CHILD_SUBREAPER = 36
# Make would pass the variables of `make test-release` on to every step.
_MAKE_VARIABLES = ("MAKEFLAGS", "MAKEOVERRIDES", "MAKELEVEL", "MFLAGS", "ARGS")


@dataclass
class Result:
    """One row of the table. The date is that of the step's start, in UTC."""

    result: str = NOT_RUN
    tests: str = ""
    duration: str = ""
    commit: str = ""
    date: str = ""
    notes: str = ""


def load(folder: Path) -> dict[str, Result]:
    """Return the result of each step's latest run on this machine."""
    paths = {name: folder / f"{name}.json" for name in STEPS}
    return {name: Result(**json.loads(path.read_text())) if path.exists() else Result() for name, path in paths.items()}


def save(folder: Path, name: str, result: Result) -> None:
    """Give each result a file of its own, so that runs of different steps can share the folder."""
    partial = folder / f"{name}.partial"
    partial.write_text(json.dumps(asdict(result)))
    partial.replace(folder / f"{name}.json")
    write_table(folder)


def combine(local: Result, recorded: Pass | None, checkout: str | None) -> Result:
    """Return a step's row, from its latest run on this machine, its recorded pass and the hash of the checkout."""
    if recorded is None:
        return replace(local, result=STALE) if local.result == PASSED else local
    if local.result == FAILED and local.date >= recorded.date:
        return local
    is_current = recorded.checkout == checkout
    is_same_run = local.date == recorded.date
    is_blocked = local.result == COULD_NOT_RUN and not is_current
    return Result(
        result=PASSED if is_current else STALE,
        tests=recorded.tests,
        duration=str(timedelta(seconds=recorded.duration_s)),
        commit=recorded.commit,
        date=recorded.date,
        notes=local.notes if is_same_run or is_blocked else "",
    )


def current_results(folder: Path) -> dict[str, Result]:
    passes = read_passes()
    checkout = hash_checkout()
    return {name: combine(local, passes.get(name), checkout) for name, local in load(folder).items()}


def stalest_first(results: dict[str, Result]) -> list[str]:
    """Return the steps without a current pass: those that never ran, and then the others from the oldest run on.

    A failure counts as a run, so that a broken step cannot use up the minutes of every call.
    """
    pending = [name for name, row in results.items() if row.result != PASSED]
    return sorted(pending, key=lambda name: "" if results[name].result == COULD_NOT_RUN else results[name].date)


def write_table(folder: Path) -> str:
    header = ["Suite", "Step", *(field.name.capitalize() for field in fields(Result))]
    rows = [header, ["---"] * len(header)]
    results = current_results(folder)
    for suite, steps in SUITES.items():
        rows += [[suite, step.name, *astuple(results[step.name])] for step in steps]
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    (folder / "results.md").write_text(table)
    return table


def run_step(name: str, options: argparse.Namespace) -> Result:
    """Run one step, and record it if it passed on files that were committed and did not change meanwhile."""
    step = STEPS[name]
    start = time.monotonic()
    now = datetime.now(UTC)
    date = f"{now:%Y-%m-%d %H:%M:%S}"
    commit = git("rev-parse", "--short=10", "HEAD")
    checkout = hash_checkout()
    obstacle = step.obstacle(options.context)
    if obstacle:
        return Result(COULD_NOT_RUN, commit=commit, date=date, notes=obstacle)

    cluster = (f"CONTEXT={options.context}", f"VALUES={options.values}") if step.needs == "cluster" else ()
    command = [*step.command, *cluster]
    log = options.output / f"{name}-{now:%Y%m%d-%H%M%S}.log"
    print(f"{now:%H:%M} {shlex.join(command)} > {log}", flush=True)
    result = judge(run_command(command, log), log.read_text(errors="replace"))
    duration_s = round(time.monotonic() - start)

    if checkout is None or hash_checkout() != checkout:
        commit += " (dirty)"
        print(f"{name} is not recorded, because it ran on uncommitted or changing files", flush=True)
    elif result.result == PASSED:
        record_pass(name, Pass(commit=commit, checkout=checkout, date=date, duration_s=duration_s, tests=result.tests))
    return replace(result, duration=str(timedelta(seconds=duration_s)), commit=commit, date=date)


def fits(name: str, remaining_s: float) -> bool:
    """Return whether a step would end in time, to judge by its latest pass. Without one, any time will do."""
    recorded = read_passes().get(name)
    expected_s = recorded.duration_s if recorded else 0
    return expected_s < remaining_s


def judge(code: int | None, log: str) -> Result:
    """Return the result for an exit code, which is None after a timeout, and for pytest's summaries in the log."""
    summaries = re.findall(r"^[= ]*(\d+ \w+(?:, \d+ \w+)*) in [\d.]+s", log, re.MULTILINE)
    tests = "; ".join(re.sub(r", \d+ (deselected|warnings?)", "", summary) for summary in summaries)
    notes = re.findall(r"unsupported here: ([^|\n]+)$", log, re.MULTILINE)
    if code is None:
        return Result(FAILED, tests, notes=f"timed out after {_STEP_TIMEOUT_S} s")
    # pytest also exits with 0 if a missing program made it skip every test.
    passed = code == 0 and all("passed" in summary for summary in summaries)
    return Result(PASSED if passed else FAILED, tests, notes=". ".join(f"Skipped: {note}" for note in notes))


def run_command(command: list[str], log: Path) -> int | None:
    """Return the command's exit code, or None if it timed out. None of its descendants outlives the call."""
    env = {key: value for key, value in os.environ.items() if key not in _MAKE_VARIABLES} | {"PYTHONUNBUFFERED": "1"}
    with log.open("w") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=env, start_new_session=True
        )
    try:
        deadline = time.monotonic() + _STEP_TIMEOUT_S
        while process.returncode is None and time.monotonic() < deadline:
            reap(process)
        return process.returncode
    finally:
        stop(process)


def reap(process: subprocess.Popen[bytes]) -> None:
    """Collect one child that has exited, or wait briefly. Tests would mistake an uncollected orphan for a leak."""
    pid = 0
    status = 0
    with suppress(ChildProcessError):
        pid, status = os.waitpid(-1, os.WNOHANG)
    if pid == process.pid:
        process.returncode = os.waitstatus_to_exitcode(status)
    elif not pid:
        time.sleep(0.05)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a running step so that its fixtures clean up, and then kill whatever is left."""
    try:
        if process.returncode is None:
            print("stopping the step; press Ctrl-C again to kill it", flush=True)
            os.killpg(process.pid, signal.SIGINT)
            deadline = time.monotonic() + _CLEANUP_TIMEOUT_S
            while process.returncode is None and time.monotonic() < deadline:
                reap(process)
    finally:
        deadline = time.monotonic() + _CLEANUP_TIMEOUT_S
        while (left := descendants(os.getpid())) and time.monotonic() < deadline:
            for pid in left:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            reap(process)


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.release", description=__doc__)
    parser.add_argument("names", nargs="*", help="run these suites or steps, even if they have passed")
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="start only steps that should end within this many minutes"
    )
    parser.add_argument("--table", action="store_true", help="only print the table")
    parser.add_argument("--context", default="", help="the kubectl context for test-k8s")
    parser.add_argument("--values", default="", help="a file of chart values for that cluster")
    parser.add_argument("--output", type=Path, default=Path("reports/release"), help="folder for results and logs")
    options = parser.parse_args()
    if not options.minutes > 0:
        parser.error(f"the minutes must be more than 0, not {options.minutes:g}")
    named = []
    for name in options.names:
        if name in SUITES:
            named += [step.name for step in SUITES[name]]
        elif name in STEPS:
            named.append(name)
        else:
            parser.error(f"{name!r} is neither a suite ({', '.join(SUITES)}) nor a step ({', '.join(STEPS)})")
    options.output.mkdir(parents=True, exist_ok=True)
    pending = stalest_first(current_results(options.output))
    deadline = time.monotonic() + 60 * options.minutes

    # The tests' servers lead sessions of their own. As their subreaper, this process finds them once they are orphans.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    hangup = [] if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else [signal.SIGHUP]
    for number in (signal.SIGINT, signal.SIGTERM, *hangup):
        signal.signal(number, signal.default_int_handler)
    failed = False
    try:
        for name in [] if options.table else named or pending:
            changes = uncommitted_changes()
            if changes and not named:
                sys.exit(f"No pass would be recorded. Commit these changes, or name the steps to run:\n{changes}")
            if not fits(name, deadline - time.monotonic()):
                print(f"{name}: skipped for lack of time", flush=True)
                continue
            result = run_step(name, options)
            print(f"{name}: {result.result} {result.tests or result.notes}", flush=True)
            failed |= result.result == FAILED
            if result.result != COULD_NOT_RUN or load(options.output)[name].result not in (PASSED, FAILED):
                save(options.output, name, result)
    except KeyboardInterrupt:
        print("interrupted; the finished steps are saved, so run this again to resume")
        return 130
    print(f"\n{write_table(options.output)}\nThis table is in {options.output / 'results.md'}.")
    if git("status", "--porcelain", "--", str(RECORD)):
        print(f"Commit {RECORD} to keep the new passes.")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
