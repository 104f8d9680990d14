"""The schedule is repeatable, and the verdict rejects both bad runs and runs that prove nothing."""

from __future__ import annotations

import io
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from tests.chaos.background import Answer
from tests.chaos.catalog_restarts import Conversation
from tests.chaos.cluster import GREEDY_TENANT
from tests.chaos.faults import Injection
from tests.chaos.load import Outcome, Stream
from tests.chaos.log import Log
from tests.chaos.report import Report
from tests.chaos.schedule import GREEDY, KINDS, Fault, Kind, make_schedule
from tests.support.answer_kinds import FORCED_CALL, JSON_ANSWER, PENALTIES
from tests.support.sickness import Sickness, SicknessSwitch, stretched_step_s


def fault(component: str, action: str, target: str, duration_s: float = 0) -> Fault:
    return Fault(at_s=0, kind=Kind(component, action), target=target, duration_s=duration_s)


ATTEMPTS = [{"worker": f"worker-{index}", "restored_by_tier": {"peer": {"tokens": 256}}} for index in range(2)]
PLAIN = Stream(prompt=[2], max_tokens=2, output=[7, 8], times=[0.0, 3.0, 5.0], outcome=Outcome.COMPLETED)
RESUMED = replace(PLAIN, served={"attempt_details": ATTEMPTS})
KILL = Injection(fault("worker", "SIGKILL", "worker-0"), started=2.5, streams=[RESUMED], recovery_s=9, longest_gap_s=2)
DRAIN = Injection(fault("worker", "SIGTERM", "worker-0"), started=0, streams=[])
FLOOD = Injection(Fault(at_s=0, kind=GREEDY, target="tenant", duration_s=5), started=0, streams=[], symptoms=3)
REFUSED = replace(PLAIN, output=[], outcome=Outcome.REFUSED)
FINAL = {"id": "resp_1", "status": "incomplete", "segue": {"token_ids": [7, 8], "attempt_details": [{"resumed_at": 1}]}}
EVENTS = [
    {"sequence_number": 0, "delta": "a"},
    {"sequence_number": 1, "delta": "b"},
    {"sequence_number": 2, "response": FINAL},
]
ANSWER = Answer(max_tokens=2, response=FINAL, events=EVENTS, reconnects=1, replay=EVENTS, stored=FINAL)
POLLED = replace(ANSWER, polls=True, events=[], reconnects=0)
TAKEOVER = Injection(fault("ingress", "SIGKILL", "ingress-0"), started=0, streams=[], answers=[ANSWER])


def report_of(
    streams: Sequence[Stream] = (),
    injections: Sequence[Injection] = (),
    greedy_streams: Sequence[Stream] = (),
    answers: Sequence[Answer] = (),
) -> Report:
    report = Report(list(injections), batched_attempts=len(streams), standby_objects=len(streams))
    for stream in (*streams, *(replace(stream, tenant=GREEDY_TENANT) for stream in greedy_streams)):
        report.add_stream(stream)
    for answer in answers:
        report.add_answer(answer)
    return report


# With one more request that fails, exactly the required 99.5 % complete.
GOOD = report_of([RESUMED] * 199, [KILL, TAKEOVER], answers=[ANSWER, POLLED])


def test_a_seed_fixes_the_schedule_and_each_round_has_every_fault() -> None:
    schedule = make_schedule(seed=1, rounds=5, round_s=180)
    assert schedule == make_schedule(seed=1, rounds=5, round_s=180) != make_schedule(seed=2, rounds=5, round_s=180)
    assert Counter(entry.kind for entry in schedule) == dict.fromkeys(KINDS, 5)
    assert 890 < schedule[-1].at_s < 5 * 180  # The last fault is in the last of the equal slots.


def test_a_slow_worker_stays_ten_times_slower_when_the_machine_becomes_faster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SICKNESS_FOLDER", str(tmp_path))
    monkeypatch.setenv("SICKNESS_MIN_STEP_S", "0.008")
    monkeypatch.setenv("SEGUE_WORKER_WORKER_ID", "worker-0")
    switch = SicknessSwitch(tmp_path)

    switch.infect("worker-0", Sickness.SLOW, healthy_step_s=0.03)
    assert stretched_step_s(elapsed_s=0.005) == pytest.approx(0.3)
    assert stretched_step_s(elapsed_s=0.04) == pytest.approx(0.4)

    switch.cure("worker-0")
    assert stretched_step_s(elapsed_s=0.005) == 0.008


def test_a_third_worker_and_its_disk_get_faults_too() -> None:
    targets = {fault.target for fault in make_schedule(seed=1, rounds=5, round_s=180, workers=3)}
    assert {target for target in targets if target.endswith("-2")} == {"worker-2", "disk-2"}


def test_one_failure_in_200_passes_and_is_reported() -> None:
    report = GOOD + report_of([replace(PLAIN, outcome=Outcome.FAILED, error="prompt quarantined")])
    assert not list(report.failures())
    assert "failed: prompt quarantined" in report.markdown()
    assert "| worker SIGKILL | 1 | 1 |  | 2.0 / 2.0 | 9.0 / 9.0 |" in report.markdown()


def test_a_greedy_tenant_may_be_refused_and_its_preempted_attempts_are_reported() -> None:
    report = GOOD + report_of([], [FLOOD] * 4, greedy_streams=[PLAIN, REFUSED])
    assert not list(report.failures())
    # Each of the four floods has three symptoms.
    assert "Greedy tenant: 2 requests, 1 refused with 429, 12 attempts preempted" in report.markdown()


def test_an_engine_without_storage_passes_with_handovers_and_without_restores() -> None:
    outage = Injection(fault("minio", "SIGKILL", "minio", duration_s=5), started=0, streams=[])
    report = report_of([PLAIN], [KILL, TAKEOVER, *[DRAIN, outage] * 4]) + Report(handovers=1, without_storage=True)
    report.standby_objects = 0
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


def test_only_the_traceback_of_a_full_vllm_is_not_counted() -> None:
    log = Log(io.StringIO(), seed=1)
    for process, error in (("vllm-0", "vllm.exceptions.QueueOverflowError: busy"), ("vllm-1", "KeyError: 1")):
        log.write(process, "Traceback (most recent call last):")
        log.write(process, error)
    assert dict(log.tracebacks) == {"vllm-1": 1}


def test_a_gap_counts_from_the_fault_unless_another_fault_froze_the_stream() -> None:
    kill = replace(KILL, longest_gap_s=None)
    freeze = Injection(fault("router", "SIGSTOP", "router-0", duration_s=10), started=4.0, streams=[])
    kill.measure_gap([kill, replace(freeze, started=6.0)])
    assert kill.longest_gap_s == 2  # After the kill at 2.5 s, the stream has chunks at 3 s and 5 s.
    kill.measure_gap([kill, freeze])
    assert kill.longest_gap_s is None


@pytest.mark.parametrize(
    ("report", "reason"),
    [
        (GOOD + report_of([replace(PLAIN, outcome=Outcome.FAILED)] * 2), "only 99.00%"),
        (GOOD + report_of([replace(PLAIN, outcome=Outcome.HUNG)]), "hung"),
        (GOOD + report_of([replace(PLAIN, output=[7])]), "got 1 tokens"),
        (GOOD + Report(problems=["a leak"]), "a leak"),
        (replace(GOOD, batched_attempts=0), "no worker sent a batch"),
        (replace(GOOD, standby_objects=0), "no standby copy was made"),
        (
            GOOD + report_of([], [Injection(fault("disk", "full", "disk-0", duration_s=5), started=0, streams=[])] * 5),
            "no visible effect",
        ),
        (GOOD + report_of([REFUSED]), "of an ordinary user was refused"),
        (GOOD + report_of([], [FLOOD] * 4), "never refused"),
        (GOOD + report_of([], [replace(FLOOD, symptoms=0)] * 4, greedy_streams=[REFUSED]), "no visible effect"),
        (GOOD + report_of([], [DRAIN] * 4), "no stream was handed over"),
        (replace(GOOD + report_of([], [DRAIN] * 4), handovers=1, restored_tokens=Counter(ssd=256)), "from a peer"),
        (report_of([PLAIN], [KILL, TAKEOVER]), "no KV cache was restored"),
        (report_of([RESUMED], [replace(KILL, streams=[PLAIN]), TAKEOVER]), "no stream was resumed"),
        (report_of([RESUMED], [KILL, replace(TAKEOVER, answers=[POLLED])]), "a reconnect and a takeover"),
        (report_of([RESUMED], [KILL, replace(TAKEOVER, answers=[replace(ANSWER, response={})])]), "and a takeover"),
        (report_of([RESUMED], [replace(KILL, answers=[ANSWER])]), "a reconnect and a takeover"),
        (GOOD + report_of(answers=[Answer(max_tokens=2, error="HTTP 429")]), "a background request was refused"),
    ],
)
def test_a_run_fails(report: Report, reason: str) -> None:
    (failure,) = report.failures()
    assert reason in failure


def test_one_broken_conversation_fails_a_run() -> None:
    conversations = [Conversation(background=False), Conversation(background=True, loss="HTTP 503")]
    restart = Injection(fault("catalog", "SIGTERM in turn", "catalog"), 0, streams=[], conversations=conversations)
    report = GOOD + report_of(injections=[restart])
    assert list(report.failures()) == ["a stored conversation broke while the catalogs restarted: HTTP 503"]
    assert "restarts of the catalogs: 2 (1 in the background), 1 broken" in report.markdown()


def test_background_answers_are_counted_and_a_request_that_was_not_accepted_is_no_loss() -> None:
    report = GOOD + report_of(answers=[Answer(max_tokens=2, interruption="ReadTimeout")])
    assert not list(report.failures())
    assert (
        "2 accepted (1 polled), 0 lost, 0 changed, 2 resumed from their tokens, 1 reconnects, 4 tokens; "
        "1 requests were not accepted\n- Not accepted: 1 after ReadTimeout"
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
