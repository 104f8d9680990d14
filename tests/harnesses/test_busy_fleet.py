"""The benchmarks' busy fleet hands streams over through the real storage code, and runs the real remote engine."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest

from benchmarks.support.busy_fleet.launcher import measure
from benchmarks.support.busy_fleet.workloads import WORKLOADS, Lengths
from benchmarks.tasks import RECLAIMS
from tests.support.paths import REPO_ROOT


def test_a_drain_moves_answers_with_their_kv_cache_and_without_a_stall() -> None:
    # Each user is in the middle of its first answer when the drain starts.
    workload = replace(
        WORKLOADS["agents"],
        users=4,
        first_prompt=Lengths(median=10_000, sigma=0, limit=10_000),
        answer=Lengths(median=1_200, sigma=0, limit=1_200),
        mean_pause_s=0.01,
        min_duration_s=12,
    )
    figures = measure(workload, seed=1, faults=["drain"])["drain"]

    assert figures["moved_answers"] >= 2
    assert figures["restored_from_peers_gb"] > 0
    assert figures["restored_from_s3_gb"] > 0
    assert figures["cut_requests"] == 0
    assert figures["stalls_over_1_s"] == 0


def test_a_crash_with_standby_copies_resumes_answers_from_ram() -> None:
    # Each worker has one user, who is in the middle of its first answer when the first worker is killed.
    workload = replace(
        WORKLOADS["66gib-standby"],
        users=3,
        first_prompt=Lengths(median=10_000, sigma=0, limit=10_000),
        answer=Lengths(median=1_200, sigma=0, limit=1_200),
        mean_turns=1_000,
        mean_pause_s=0.01,
        min_duration_s=0,
        idle_s=3,
    )
    figures = measure(workload, seed=1, faults=["crash"])["crash"]

    assert figures["crash_1_copied_percent"] > 90
    assert figures["crash_1_interrupted_answers"] == 1
    assert figures["restored_from_ram_gb"] > 10 * figures["restored_from_s3_gb"]
    assert figures["crash_1_mean_interruption_s"] < 0.3


@pytest.mark.slow
@pytest.mark.parametrize(("case", "min_finished"), [("remote", 18), ("offloading", 30)])
def test_agents_that_outgrow_a_remote_servers_cache_finish_their_tasks(case: str, min_finished: int) -> None:
    # Without offloading or deferral, the steps evict each other's prefixes, and only 12 tasks finish.
    workload, fault = RECLAIMS[case]
    figures = measure(workload, seed=1, faults=[fault])[fault]

    assert figures["broken"] == 0
    assert figures["finished"] >= min_finished


def test_admission_opens_again_after_a_short_burst() -> None:
    output = subprocess.check_output([sys.executable, "-m", "tests.harnesses.admission_burst"], cwd=REPO_ROOT)
    ttfts_s = json.loads(output)

    assert 15 < max(ttfts_s["later_steps"]) < 30, "a step is late, but not for long"
    assert None not in ttfts_s["first_steps"]
