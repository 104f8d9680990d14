"""`make test-release` records results truthfully, resumes, and leaves no process behind."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from segue_cli.embedded.polling import poll
from tests.release.__main__ import COULD_NOT_RUN, FAILED, NOT_RUN, PASSED, judge, load
from tests.release.suites import SUITES
from tests.support.paths import REPO_ROOT
from tests.support.processes import alive, run_command, start_process

pytestmark = pytest.mark.slow

TIMEOUT_S = 100
SCREEN_LINES = 24
RUNNER = (sys.executable, "-m", "tests.release")
# These are the variables that `make test-release ARGS=outer` would set.
ENV = os.environ | {"PYTHONPATH": str(REPO_ROOT), "MAKEFLAGS": "-- ARGS=outer", "ARGS": "outer"}


def git(folder: Path, *arguments: str) -> str:
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *arguments]
    return subprocess.check_output(command, cwd=folder, env={"PATH": os.environ["PATH"]}, text=True).strip()


def commit(folder: Path, makefile: str) -> str:
    (folder / "Makefile").write_text(makefile)
    (folder / ".ci").mkdir(exist_ok=True)
    (folder / ".ci/run").write_text("make lint\n")
    (folder / ".gitignore").write_text("reports\n")
    git(folder, "init", "--quiet")
    git(folder, "add", ".")
    git(folder, "commit", "--message=test")
    return git(folder, "rev-parse", "--short", "HEAD")


def test_make_help_lists_the_suites_and_only_targets_that_exist() -> None:
    lines = subprocess.check_output(["make", "--no-print-directory", "help"], cwd=REPO_ROOT, text=True).splitlines()
    assert len(lines) < SCREEN_LINES
    listed = {line.split()[0]: line.replace(",", "").split()[1:] for line in lines[-len(SUITES) :]}
    assert listed.keys() == SUITES.keys()
    for suite, steps in SUITES.items():
        assert {step.command[1] for step in steps if step.command[0] == "make"} <= set(listed[suite])
    targets = [target for targets in listed.values() for target in targets]
    subprocess.run(["make", "--dry-run", "CONTEXT=any", *set(targets) - {"test-gpu"}], cwd=REPO_ROOT, check=True)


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


async def test_a_run_resumes_and_keeps_the_results_of_earlier_commits(tmp_path: Path) -> None:
    async def run(*arguments: str) -> tuple[int, list[str]]:
        result = await run_command([*RUNNER, *arguments], TIMEOUT_S, env=ENV, cwd=tmp_path)
        return result.code, re.findall(r"^(\S+): (?:passed|failed)", result.stdout, re.MULTILINE)

    makefile = "lint:\n\tfalse\ntest-k8s:\n\ttest $(CONTEXT) = mine\n.DEFAULT:\n\ttest -z '$(ARGS)'\n"
    first = commit(tmp_path, makefile)
    assert await run("ci", "vllm", "test-k8s") == (1, ["ci", "test-vllm", "test-paper-gpu"])
    assert load(tmp_path / "reports/release")["test-k8s"].result == COULD_NOT_RUN
    assert await run("test-k8s", "--context=mine") == (0, ["test-k8s"])

    second = commit(tmp_path, ".DEFAULT:\n\ttrue\ndemo:\n\ttouch changed\n")
    code, resumed = await run()
    assert (code, resumed[0], resumed[-1]) == (0, "test-clients", "ci") and "test-vllm" not in resumed
    assert await run("test-k8s") == await run() == (0, [])
    table = (tmp_path / "reports/release/results.md").read_text()
    commits = {"test-vllm": first, "test-k8s": first, "test-clients": second, "demo": f"{second} (dirty)"}
    for step, version in commits.items():
        assert re.search(rf"\| {step} \| passed \|.* {re.escape(version)} \|", table), table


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
