"""The soak's verdict rejects growth and runs that prove nothing, and its schedule spares the survivors."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict
from importlib import import_module
from pathlib import Path

import pytest

from tests.chaos.schedule import (
    EXCLUSIVE_KINDS,
    KINDS,
    SICK_KINDS,
    SPOT_WAVE,
    WORKER_FROM_CATALOG,
    WORKER_FROM_ROUTER,
    WRITER_REPLACEMENT,
)
from tests.chaos.soak.cluster import SURVIVORS, soak_schedule
from tests.chaos.soak.samples import BUDGETS, JOBS, Sample, read_samples
from tests.chaos.soak.shortened import CONSTANTS
from tests.chaos.soak.verdict import MAX_OBJECT_AGE_S, failures, unjudged

REPLICAS = (*SURVIVORS, "worker-1")
THIRD_QUARTER = slice(46, 68)
LAST_QUARTER = slice(68, None)  # The minutes after 67.5, of 90.
STORES = ("etcd bytes", "etcd keys", "bucket bytes")


def level_run(minutes: int = 90) -> list[Sample]:
    """Return one sample for each minute of a run that passes.

    Every level is 1,000. After 90 minutes it has exactly the required 300 faults and 10 repeats of each job.
    """
    return [
        Sample(
            at_s=60 * minute,
            memory=dict.fromkeys(REPLICAS, 1_000),
            descriptors=dict.fromkeys(REPLICAS, 1_000),
            stores=dict.fromkeys(STORES, 1_000),
            jobs=dict.fromkeys(JOBS, minute // 9),
            turnovers=dict.fromkeys(BUDGETS, minute / 2),
            work=dict.fromkeys(REPLICAS, 10),
            faults=300 * minute // 90,
        )
        for minute in range(minutes + 1)
    ]


def test_each_shortened_constant_exists_and_is_larger_in_the_product() -> None:
    for modules in CONSTANTS.values():
        for module, constants in modules.items():
            for name, value in constants.items():
                assert getattr(import_module(module), name) > value, name


def test_the_schedule_has_every_fault_but_sick_workers_and_leaves_the_survivors_alive() -> None:
    schedule = soak_schedule(seed=1, duration_s=90 * 60, kinds=KINDS)
    assert len(schedule) > 500
    assert {fault.kind for fault in schedule} == {*KINDS, SPOT_WAVE} - {*EXCLUSIVE_KINDS, *SICK_KINDS}
    cuts = (WORKER_FROM_ROUTER, WORKER_FROM_CATALOG, WRITER_REPLACEMENT)
    on_survivors = {fault.kind.action for fault in schedule if set(fault.targets) & set(SURVIVORS)}
    assert on_survivors == {"SIGSTOP", "reset", "busy", "drop", *(kind.action for kind in cuts)}


@pytest.mark.parametrize("minutes", [20, 90])
def test_a_run_passes_despite_early_growth_a_burst_and_a_tenth_more(minutes: int) -> None:
    samples = level_run(minutes)
    for sample in samples[: minutes // 2]:
        sample.memory["router-0"] = 1
    for sample in samples[3 * minutes // 4 + 1 :]:
        sample.stores["etcd bytes"] = 1_100
    samples[-1].descriptors["ingress-0"] = 9_000
    assert not list(failures(samples))


def test_a_single_object_that_is_never_deleted_fails_a_run() -> None:
    samples = level_run()
    samples[-1].folders = {"models": {"oldest_s": 5_400}, "images": {"oldest_s": MAX_OBJECT_AGE_S}}
    assert not list(failures(samples))

    samples[30].folders = {"images": {"oldest_s": MAX_OBJECT_AGE_S + 1}}
    (failure,) = failures(samples)
    assert failure.startswith("an object in images/ stayed for 901 s")


def test_descriptors_may_return_to_their_level_of_the_second_quarter() -> None:
    samples = level_run()
    for sample in samples[THIRD_QUARTER]:
        sample.descriptors["catalog-0"] = 800
    assert not list(failures(samples))

    for sample in samples[LAST_QUARTER]:
        sample.descriptors["catalog-0"] = 1_001
    (failure,) = failures(samples)
    assert failure.startswith("descriptors of catalog-0")


@pytest.mark.parametrize(
    ("table", "name", "value", "reason"),
    [
        # A level may grow by a tenth, from 1,000 to 1,100.
        *(("memory", name, 1_101, f"memory of {name}") for name in SURVIVORS),
        *(("descriptors", name, 1_101, f"descriptors of {name}") for name in SURVIVORS),
        *(("stores", name, 1_101, name) for name in STORES),
        # The five replicas together may grow from 5,000 to 5,500.
        ("memory", "worker-1", 1_501, "memory of all services"),
        ("descriptors", "worker-1", 1_501, "descriptors of all services"),
    ],
)
def test_growth_in_the_last_quarter_fails_a_run(table: str, name: str, value: int, reason: str) -> None:
    samples = level_run()
    for sample in samples[LAST_QUARTER]:
        getattr(sample, table)[name] = value
    (failure,) = failures(samples)
    assert failure.startswith(reason)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda sample: setattr(sample, "faults", 299), "only 299 faults"),
        (lambda sample: sample.stores.pop("etcd keys"), "etcd keys: 1,000 in the third quarter, but nan"),
        (lambda sample: sample.memory.pop("worker-1"), "worker-1 was out of service"),
        (lambda sample: sample.jobs.update({JOBS[0]: 9}), "came round 9 times instead of 10"),
        (lambda sample: sample.turnovers.update(SSD=9.9), "the SSD budget turned over 9.9 times"),
        (lambda sample: sample.work.update({"worker-1": 200}), "worker-0 handled only 9%"),
    ],
)
def test_a_run_that_proves_too_little_fails(change: Callable[[Sample], object], reason: str) -> None:
    samples = level_run()
    for sample in samples[LAST_QUARTER]:
        change(sample)
    (failure,) = failures(samples)
    assert reason in failure


def test_a_job_that_stops_fails_a_run() -> None:
    samples = level_run()
    for sample in samples[40:]:
        sample.jobs["garbage collection"] = 50
    assert list(failures(samples)) == ["garbage collection has stopped in the first half of the run"]


def unsteady_run(minutes: int) -> list[Sample]:
    """Return a run whose totals suffice, but whose second half breaks each rule on trends."""
    samples = level_run(minutes)
    for sample in samples[minutes // 2 :]:
        sample.jobs["garbage collection"] = 50
        sample.work["worker-1"] = 200
    for sample in samples[3 * minutes // 4 + 1 :]:
        sample.stores["etcd keys"] = 1_101
        del sample.memory["worker-1"]
    return samples


@pytest.mark.parametrize("minutes", [1, 12, 19])
def test_a_short_run_says_that_its_trends_were_not_judged(minutes: int) -> None:
    for samples in (level_run(minutes), unsteady_run(minutes)):
        assert not list(failures(samples))
        assert unjudged(samples) == ["NOT JUDGED: too short to judge trends; run at least 20 minutes"]


@pytest.mark.parametrize("minutes", [20, 30])
def test_trends_are_judged_from_twenty_minutes_on(minutes: int) -> None:
    samples = unsteady_run(minutes)
    assert not unjudged(samples)
    assert list(failures(samples)) == [
        "etcd keys: 1,000 in the third quarter, but 1,101 in the last",
        "worker-1 was out of service for a whole quarter",
        "garbage collection has stopped in the first half of the run",
        "worker-0 handled only 5% of its service's requests in the second half",
    ]


def test_the_totals_of_a_short_run_still_count() -> None:
    samples = level_run(12)
    samples[-1].faults = 39
    samples[-1].jobs["garbage collection"] = 0
    samples[-1].turnovers["SSD"] = 5.9
    assert list(failures(samples)) == [
        "only 39 faults were injected instead of 40",
        "garbage collection came round 0 times instead of 1",
        "the SSD budget turned over 5.9 times instead of 6",
    ]


def test_the_samples_of_an_interrupted_run_can_be_read(tmp_path: Path) -> None:
    samples = level_run(3)
    path = tmp_path / "soak.jsonl"
    path.write_text("".join(json.dumps(asdict(sample)) + "\n" for sample in samples)[:-20])
    assert read_samples(path) == samples[:-1]
