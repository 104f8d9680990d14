"""The schedule is repeatable, and the verdict rejects both bad runs and runs that prove nothing."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from tests.chaos.background import Answer
from tests.chaos.cluster import GREEDY_TENANT
from tests.chaos.faults import Injection
from tests.chaos.load import Outcome, Stream
from tests.chaos.report import Report
from tests.chaos.schedule import GREEDY, KINDS, Fault, Kind, make_schedule
from tests.support.answer_kinds import FORCED_CALL, JSON_ANSWER, PENALTIES

ATTEMPTS = [{"worker": f"worker-{index}", "restored_by_tier": {"ssd": {"tokens": 256}}} for index in range(2)]
PLAIN = Stream([2], 2, output=[7, 8], times=[0.0, 3.0, 5.0], outcome=Outcome.COMPLETED)
RESUMED = replace(PLAIN, served={"attempt_details": ATTEMPTS})
KILL = Injection(
    Fault(0, Kind("worker", "SIGKILL"), "worker-0", 0), started=2.5, streams=[RESUMED], recovery_s=9, pause_s=2
)
DRAIN = Injection(Fault(0, Kind("worker", "SIGTERM"), "worker-0", 0), started=0, streams=[])
FLOOD = Injection(Fault(0, GREEDY, "tenant", 5), started=0, streams=[], symptoms=3)
REFUSED = replace(PLAIN, output=[], outcome=Outcome.REFUSED)
FINAL = {"id": "resp_1", "status": "incomplete", "segue": {"token_ids": [7, 8], "attempt_details": [{"resumed_at": 1}]}}
EVENTS = [
    {"sequence_number": 0, "delta": "a"},
    {"sequence_number": 1, "delta": "b"},
    {"sequence_number": 2, "response": FINAL},
]
ANSWER = Answer(2, response=FINAL, events=EVENTS, reconnects=1, replay=EVENTS, stored=FINAL)
POLLED = replace(ANSWER, polls=True, events=[], reconnects=0)
TAKEOVER = Injection(Fault(0, Kind("ingress", "SIGKILL"), "ingress-0", 0), started=0, streams=[], answers=[ANSWER])


def report_of(
    streams: Sequence[Stream] = (),
    injections: Sequence[Injection] = (),
    greedy_streams: Sequence[Stream] = (),
    answers: Sequence[Answer] = (),
) -> Report:
    report = Report(list(injections))
    for stream in (*streams, *(replace(stream, tenant=GREEDY_TENANT) for stream in greedy_streams)):
        report.add_stream(stream)
    for answer in answers:
        report.add_answer(answer)
    return report


GOOD = report_of([RESUMED] * 199, [KILL, TAKEOVER], answers=[ANSWER, POLLED])


def test_a_seed_fixes_the_schedule_and_each_round_has_every_fault() -> None:
    schedule = make_schedule(1, 5, 180)
    assert schedule == make_schedule(1, 5, 180) != make_schedule(2, 5, 180)
    assert Counter(fault.kind for fault in schedule) == dict.fromkeys(KINDS, 5)
    assert 890 < schedule[-1].at_s < 900


def test_one_failure_in_200_passes_and_is_reported() -> None:
    report = GOOD + report_of([replace(PLAIN, outcome=Outcome.FAILED, error="prompt quarantined")])
    assert not list(report.failures())
    assert "failed: prompt quarantined" in report.markdown()
    assert "| worker SIGKILL | 1 | 1 |  | 2.0 / 2.0 | 9.0 / 9.0 |" in report.markdown()


def test_a_greedy_tenant_may_be_refused_and_its_paused_attempts_are_reported() -> None:
    report = GOOD + report_of([], [FLOOD] * 4, greedy_streams=[PLAIN, REFUSED])
    assert not list(report.failures())
    assert "Greedy tenant: 2 requests, 1 refused with 429, 12 attempts paused" in report.markdown()


def test_an_engine_without_storage_passes_with_handovers_and_without_restores() -> None:
    outage = Injection(Fault(0, Kind("minio", "SIGKILL"), "minio", 5), started=0, streams=[])
    report = report_of([PLAIN], [KILL, TAKEOVER, *[DRAIN, outage] * 4]) + Report(handovers=1, without_storage=True)
    assert not list(report.failures())
    assert "to a warm successor: 1" in report.markdown()


def test_a_json_answer_must_fit_its_schema() -> None:
    text = json.dumps({"items": [{"name": "a", "size": 10}] * 4})
    moved = {"attempt_details": [attempt | {"resumed_at": index} for index, attempt in enumerate(ATTEMPTS)]}
    valid = replace(PLAIN, max_tokens=600, grammar=JSON_ANSWER, text=text, served=moved)
    report = GOOD + report_of([valid])
    assert not list(report.failures())
    assert "Answers with JSON: 1 completed, of which 1 were resumed" in report.markdown()

    begun_anew = replace(valid, grammar=FORCED_CALL, text=text[:12] + text)
    (failure,) = (GOOD + report_of([begun_anew])).failures()
    assert "does not fit its schema" in failure


def test_many_penalized_answers_prove_nothing_unless_one_was_resumed() -> None:
    report = GOOD + report_of([replace(PLAIN, sampling=PENALTIES)] * 100)
    assert list(report.failures()) == ["none of 100 answers with penalties was resumed"]


def test_a_pause_counts_from_the_fault_unless_another_fault_froze_the_stream() -> None:
    kill = replace(KILL, pause_s=None)
    freeze = Injection(Fault(0, Kind("router", "SIGSTOP"), "router-0", 10), 4.0, [])
    kill.measure_pause([kill, replace(freeze, started=6.0)])
    assert kill.pause_s == 2
    kill.measure_pause([kill, freeze])
    assert kill.pause_s is None


@pytest.mark.parametrize(
    ("report", "reason"),
    [
        (GOOD + report_of([replace(PLAIN, outcome=Outcome.FAILED)] * 2), "only 99.00%"),
        (GOOD + report_of([replace(PLAIN, outcome=Outcome.HUNG)]), "hung"),
        (GOOD + report_of([replace(PLAIN, output=[7])]), "got 1 tokens"),
        (GOOD + Report(problems=["a leak"]), "a leak"),
        (
            GOOD + report_of([], [Injection(Fault(0, Kind("disk", "full"), "disk-0", 5), 0, [])] * 5),
            "no visible effect",
        ),
        (GOOD + report_of([REFUSED]), "of an ordinary user was refused"),
        (GOOD + report_of([], [FLOOD] * 4), "never refused"),
        (GOOD + report_of([], [replace(FLOOD, symptoms=0)] * 4, greedy_streams=[REFUSED]), "no visible effect"),
        (GOOD + report_of([], [DRAIN] * 4), "no stream was handed over"),
        (report_of([PLAIN], [KILL, TAKEOVER]), "no KV cache was restored"),
        (report_of([RESUMED], [replace(KILL, streams=[PLAIN]), TAKEOVER]), "no stream was resumed"),
        (report_of([RESUMED], [KILL, replace(TAKEOVER, answers=[POLLED])]), "a reconnect and a takeover"),
        (report_of([RESUMED], [KILL, replace(TAKEOVER, answers=[replace(ANSWER, response={})])]), "and a takeover"),
        (report_of([RESUMED], [replace(KILL, answers=[ANSWER])]), "a reconnect and a takeover"),
        (GOOD + report_of(answers=[Answer(2, error="HTTP 429")]), "a background request was refused"),
    ],
)
def test_a_run_fails(report: Report, reason: str) -> None:
    (failure,) = report.failures()
    assert reason in failure


def test_background_answers_are_counted_and_a_request_that_was_not_accepted_is_no_loss() -> None:
    report = GOOD + report_of(answers=[Answer(2)])
    assert not list(report.failures())
    assert (
        "2 accepted (1 polled), 0 lost, 0 changed, 2 resumed from their tokens, 1 reconnects, 4 tokens; "
        "1 requests were not accepted"
    ) in report.markdown()


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (replace(ANSWER, error="HTTP 404"), "was lost: HTTP 404"),
        (replace(POLLED, response=FINAL | {"status": "failed"}), "was lost: its status is failed"),
        (replace(POLLED, response=FINAL | {"status": "in_progress"}), "was lost: its status is in_progress"),
        (replace(ANSWER, events=EVENTS[::2]), "changed: event 1 has the sequence number 2"),
        (replace(ANSWER, events=EVENTS[:1] + EVENTS), "changed: event 1 has the sequence number 0"),
        (replace(ANSWER, replay=[EVENTS[0] | {"delta": "x"}, *EVENTS[1:]]), "changed: event 0 was"),
        (replace(ANSWER, replay=[*EVENTS, EVENTS[-1]]), "changed: event 3 was None"),
        (replace(ANSWER, max_tokens=3), "changed: it has 2 tokens"),
        (replace(POLLED, stored=FINAL | {"output": []}), "changed: its final response object"),
        (replace(POLLED, replay=EVENTS[:2]), "changed: its final response object"),
    ],
)
def test_one_lost_or_changed_background_answer_fails_a_run(answer: Answer, reason: str) -> None:
    report = GOOD + report_of(answers=[answer])
    (failure,) = report.failures()
    assert reason in failure
    assert ("1 lost, 0 changed" if "lost" in reason else "0 lost, 1 changed") in report.markdown()
