"""`make test-release` records results truthfully, resumes, and leaves no process behind."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from segue_cli.embedded.polling import poll
from tests.release.__main__ import COULD_NOT_RUN, FAILED, NOT_RUN, PASSED, STALE, judge, load
from tests.release.record import RECORD, read_passes
from tests.release.suites import STEPS, SUITES
from tests.support.paths import REPO_ROOT
from tests.support.processes import alive, run_command, start_process

pytestmark = pytest.mark.slow

TIMEOUT_S = 100
SCREEN_LINES = 24
RUNNER = (sys.executable, "-m", "tests.release")
# These are the variables that `make test-release ARGS=outer` would set.
ENV = os.environ | {"PYTHONPATH": str(REPO_ROOT), "MAKEFLAGS": "-- ARGS=outer", "ARGS": "outer"}
ALL_PASS = ".DEFAULT:\n\ttrue\n"
# Whether the other steps can run depends on the machine.
PORTABLE_STEPS = [name for name, step in STEPS.items() if step.needs is None]


def git(folder: Path, *arguments: str) -> str:
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *arguments]
    return subprocess.check_output(command, cwd=folder, env={"PATH": os.environ["PATH"]}, text=True).strip()


def commit(folder: Path, makefile: str) -> str:
    (folder / "Makefile").write_text(makefile)
    (folder / ".ci").mkdir(exist_ok=True)
    (folder / ".ci/run").write_text("make lint\n")
    (folder / ".gitignore").write_text("reports\n")
    if not (folder / RECORD).exists():
        (folder / RECORD).parent.mkdir(parents=True)
        (folder / RECORD).write_text("{}")
    git(folder, "init", "--quiet")
    git(folder, "add", ".")
    git(folder, "commit", "--message=test")
    return git(folder, "rev-parse", "--short=10", "HEAD")


async def run(folder: Path, *arguments: str) -> tuple[int, list[str]]:
    """Return the runner's exit code, and the portable steps that it ran."""
    result = await run_command([*RUNNER, *arguments], TIMEOUT_S, env=ENV, cwd=folder)
    assert "Traceback" not in result.output, result.output
    names = re.findall(r"^(\S+): (?:passed|failed)", result.stdout, re.MULTILINE)
    return result.code, [name for name in names if name in PORTABLE_STEPS]


def record(folder: Path) -> dict[str, dict[str, object]]:
    return json.loads((folder / RECORD).read_text())


def table(folder: Path) -> dict[str, str]:
    """Return each step's result in results.md."""
    rows = [line.split(" | ") for line in (folder / "reports/release/results.md").read_text().splitlines()[2:]]
    return {row[1]: row[2] for row in rows}


def test_make_help_lists_the_suites_and_only_targets_that_exist() -> None:
    lines = subprocess.check_output(["make", "--no-print-directory", "help"], cwd=REPO_ROOT, text=True).splitlines()
    assert len(lines) < SCREEN_LINES
    listed = {line.split()[0]: line.replace(",", "").split()[1:] for line in lines[-len(SUITES) :]}
    assert listed.keys() == SUITES.keys()
    for suite, steps in SUITES.items():
        assert {step.command[1] for step in steps if step.command[0] == "make"} <= set(listed[suite])
    targets = [target for targets in listed.values() for target in targets]
    subprocess.run(["make", "--dry-run", "CONTEXT=any", *set(targets) - {"test-gpu"}], cwd=REPO_ROOT, check=True)


def test_make_test_stale_passes_the_minutes_on() -> None:
    command = subprocess.check_output(["make", "--dry-run", "test-stale", "MINUTES=7"], cwd=REPO_ROOT, text=True)
    assert re.search(r"-m tests\.release .*--minutes='7'", command)


def test_the_committed_record_is_readable_and_names_only_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(REPO_ROOT)
    assert read_passes().keys() <= STEPS.keys()


def test_the_weekly_workflow_has_every_step_that_a_hosted_runner_can_run() -> None:
    jobs = yaml.safe_load((REPO_ROOT / ".github/workflows/weekly.yml").read_text())["jobs"]
    # A job has the name of its step, or a matrix of make's arguments.
    covered = jobs.keys() & STEPS.keys()
    for arguments in jobs["test"]["strategy"]["matrix"]["make"]:
        if arguments.startswith("test-release "):
            covered.add(arguments.removeprefix("test-release ARGS="))
    assert covered == {name for name, step in STEPS.items() if step.needs not in ("gpu", "nodes")}


@pytest.mark.parametrize(
    ("code", "log", "result", "tests"),
    [
        (0, "9 passed, 2 skipped, 7 deselected, 1 warning in 63.20s (0:01:03)\n", PASSED, "9 passed, 2 skipped"),
        (
            2,
            "3 passed in 0.1s\n== 1 failed, 8 errors in 1.0s ==\nmake: Error\n",
            FAILED,
            "3 passed; 1 failed, 8 errors",
        ),
        (0, "7 skipped in 0.10s\n", FAILED, "7 skipped"),
        (0, "3 passed in 0.10s\n7 skipped in 0.10s\n", FAILED, "3 passed; 7 skipped"),
        (None, "", FAILED, ""),
        (0, "All checks passed!\n", PASSED, ""),
    ],
)
def test_a_step_passes_only_if_it_ran_and_exited_with_0(code: int | None, log: str, result: str, tests: str) -> None:
    assert (judge(code, log).result, judge(code, log).tests) == (result, tests)


async def test_only_passes_are_recorded_and_a_run_resumes_before_it_repeats_a_failure(tmp_path: Path) -> None:
    head = commit(tmp_path, "lint:\n\tfalse\ntest-k8s:\n\ttest $(CONTEXT) = mine\n.DEFAULT:\n\ttest -z '$(ARGS)'\n")
    assert await run(tmp_path, "ci", "vllm", "test-k8s") == (1, ["ci", "test-vllm", "test-paper-gpu"])
    assert {name: entry["commit"] for name, entry in record(tmp_path).items()} == {
        "test-vllm": head,
        "test-paper-gpu": head,
    }
    results = table(tmp_path)
    assert (results["ci"], results["test-k8s"], results["demo"]) == (FAILED, COULD_NOT_RUN, NOT_RUN)

    not_run = [name for name in PORTABLE_STEPS if results[name] == NOT_RUN]
    assert await run(tmp_path, "--context=mine") == (1, [*not_run, "ci"])
    assert await run(tmp_path, "test-k8s") == (0, [])
    assert table(tmp_path)["test-k8s"] == PASSED


async def test_a_pass_counts_until_a_file_other_than_the_record_changes(tmp_path: Path) -> None:
    origin = tmp_path / "origin"
    origin.mkdir()
    head = commit(origin, ALL_PASS)
    assert await run(origin) == (0, PORTABLE_STEPS)

    # The record is squashed into the commit that it names, so a clone does not have that commit.
    git(origin, "commit", "--all", "--amend", "--message=squashed")
    git(tmp_path, "clone", "--no-local", "origin", "clone")
    clone = tmp_path / "clone"
    assert head not in git(clone, "cat-file", "--batch-all-objects", "--batch-check")
    assert await run(clone) == (0, [])
    assert table(clone)["demo"] == PASSED

    (clone / RECORD).with_name("suites.txt").touch()
    assert await run(clone, "--table") == (0, [])
    assert table(clone)["demo"] == STALE
    second = commit(clone, ALL_PASS)
    assert await run(clone, "--table") == (0, [])
    assert table(clone)["demo"] == STALE
    code, repeated = await run(clone)
    assert (code, set(repeated), record(clone)["demo"]["commit"]) == (0, set(PORTABLE_STEPS), second)


async def test_a_later_failure_on_the_same_files_outweighs_a_pass(tmp_path: Path) -> None:
    commit(tmp_path, "demo:\n\tmkdir reports/only-once\n")
    assert await run(tmp_path, "demo") == (0, ["demo"])
    assert await run(tmp_path, "demo") == (1, ["demo"])
    assert table(tmp_path)["demo"] == FAILED


@pytest.mark.parametrize(
    ("before", "during"),
    [
        ("echo >> .ci/run", "true"),
        ("touch untracked", "rm untracked"),
        ("true", "touch untracked"),
        ("true", "git rm .ci/run && git -c user.name=test -c user.email=test@example.org commit --message=test"),
    ],
)
async def test_a_pass_on_uncommitted_or_changing_files_is_not_recorded(
    tmp_path: Path, before: str, during: str
) -> None:
    commit(tmp_path, f"demo:\n\t{during}\n")
    assert (await run_command(["sh", "-c", before], TIMEOUT_S, cwd=tmp_path)).code == 0
    assert await run(tmp_path, "demo") == (0, ["demo"])
    assert (record(tmp_path), table(tmp_path)["demo"]) == ({}, STALE)


async def test_a_run_without_names_stops_once_it_could_record_nothing(tmp_path: Path) -> None:
    commit(tmp_path, ALL_PASS + "test-vllm:\n\ttouch leftover\n")
    assert await run(tmp_path) == (1, ["ci", "test-vllm"])
    assert record(tmp_path).keys() == {"ci"}


async def test_the_minutes_go_to_the_stalest_steps_that_fit(tmp_path: Path) -> None:
    def old_pass(year: int, hours: int) -> dict[str, object]:
        date = f"{year}-01-01 00:00:00"
        return {"commit": "0" * 10, "checkout": "other", "date": date, "duration_s": hours * 3_600, "tests": ""}

    commit(tmp_path, ALL_PASS)
    passes = dict.fromkeys(STEPS, old_pass(year=2001, hours=2))
    passes["ci"] = old_pass(year=2003, hours=0)
    passes["demo"] = old_pass(year=2002, hours=0)
    del passes["soak-native"]
    (tmp_path / RECORD).write_text(json.dumps(passes))

    # These minutes are over before the first step could start.
    assert await run(tmp_path, "--minutes=1e-12") == (0, [])
    assert await run(tmp_path, "--minutes=60") == (0, ["soak-native", "demo", "ci"])
    assert record(tmp_path)["test-vllm"] == passes["test-vllm"]
    assert await run(tmp_path, "--minutes=0") == (2, [])


async def test_a_record_with_a_merge_conflict_is_reported_before_any_step_runs(tmp_path: Path) -> None:
    commit(tmp_path, ALL_PASS)
    (tmp_path / RECORD).write_text("<<<<<<< HEAD\n")
    result = await run_command([*RUNNER, "demo"], TIMEOUT_S, env=ENV, cwd=tmp_path)
    assert (result.code, result.stdout) == (1, "") and f"git checkout HEAD -- {RECORD}" in result.output


async def test_an_interrupted_step_cleans_up_and_leaves_no_orphan(tmp_path: Path) -> None:
    # The orphan leads its own session, so no signal to the step's process group reaches it.
    orphan = "setsid --fork sh -c 'echo $$$$ > pid; mv pid orphan; exec sleep 600'"
    commit(tmp_path, f"lint:\n\ttrue\ndemo:\n\ttrap 'touch cleaned; exit 1' INT; {orphan}; while :; do sleep 1; done\n")
    async with start_process([*RUNNER, "ci", "demo"], env=ENV, cwd=tmp_path) as runner:
        async for _ in poll("the step has an orphan", TIMEOUT_S):
            if (tmp_path / "orphan").exists():
                break
        runner.send_signal(signal.SIGINT)
        assert await runner.wait() == 130
    assert (tmp_path / "cleaned").exists() and not alive(int((tmp_path / "orphan").read_text()))
    results = load(tmp_path / "reports/release")
    assert (results["ci"].result, results["demo"].result) == (PASSED, NOT_RUN)
