"""The figures of a run, and the verdict on them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

from tests.chaos.background import Answer
from tests.chaos.catalog_restarts import Conversation
from tests.chaos.cluster import GREEDY_TENANT
from tests.chaos.faults import Injection
from tests.chaos.load import HUNG_AFTER_S, Outcome, Stream
from tests.chaos.schedule import COMPUTES_NAN, GREEDY, KINDS, SLOW, SPOT_WAVE, STORES, WORKER_FROM_ROUTER, Kind
from tests.support.answer_kinds import fits_schema

MIN_COMPLETION = 0.995
_MUST_SHOW = (
    *(Kind(component, "SIGKILL") for component in ("worker", "router", "ingress", "etcd", "minio")),
    *(Kind(component, action) for component in ("worker", "router") for action in ("reset", "drop")),
    WORKER_FROM_ROUTER,
    Kind("worker", "hang"),
    SLOW,
    COMPUTES_NAN,
    *(Kind("disk", action) for action in ("full", "vanished")),
    GREEDY,
    SPOT_WAVE,
)
_INGRESS_EXITS = (Kind("ingress", "SIGKILL"), Kind("ingress", "SIGTERM"))
_WORKER_LEAVES = (Kind("worker", "SIGTERM"), Kind("worker", "SIGSTOP"))
# One fault can be masked by another. For example, nothing is uploaded to MinIO while etcd is down.
_MIN_TRIES = 4
# Few answers meet a fault. Among this many of one kind, some must have.
_MIN_ANSWERS = 100


@dataclass
class Report:
    """The results of one run, or of several together. Requests are only counted, so that a long run fits in memory.

    Attributes:
        problems: The findings about single requests, and those of the injector and the final checks.
        outcomes: Counts the requests that the users sent while the schedule ran.
        greedy_outcomes: Counts the requests of the greedy tenant. They may be refused, but their tokens must be right.
        features: Counts the completed answers by `Stream.feature`.
        resumed_features: Counts those that were resumed after their first token.
        unserved: One sentence for each user's request that failed.
        answers: Counts the requests for background responses, by the words of `markdown`.
        not_accepted: Counts those that got no id, by `Answer.interruption`.
        restored_tokens: By tier.
        checked_tokens: Output tokens that were compared with the reference.
        differing_tokens: Those that the reference would not have chosen, including floating-point ties.
        handovers: Streams that switched to a successor that had their KV cache.
        batched_attempts: Attempts whose worker sent several tokens in one token run.
        standby_objects: Objects that workers read into their RAM for standby copies.
        without_storage: The engine stores no KV cache, so nothing is restored and no worker notices a store's outage.
    """

    injections: list[Injection] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    outcomes: Counter[Outcome] = field(default_factory=Counter)
    greedy_outcomes: Counter[Outcome] = field(default_factory=Counter)
    features: Counter[str] = field(default_factory=Counter)
    resumed_features: Counter[str] = field(default_factory=Counter)
    unserved: list[str] = field(default_factory=list)
    answers: Counter[str] = field(default_factory=Counter)
    not_accepted: Counter[str] = field(default_factory=Counter)
    restored_tokens: Counter[str] = field(default_factory=Counter)
    checked_tokens: int = 0
    differing_tokens: int = 0
    handovers: int = 0
    batched_attempts: int = 0
    standby_objects: int = 0
    without_storage: bool = False

    def __add__(self, other: Report) -> Report:
        return Report(**{name: value + getattr(other, name) for name, value in vars(self).items()})

    def add_stream(self, stream: Stream) -> None:
        if stream.tenant == GREEDY_TENANT:
            self.greedy_outcomes[stream.outcome] += 1
            return
        self.outcomes[stream.outcome] += 1
        for attempt in stream.attempts:
            self.restored_tokens += {tier: share["tokens"] for tier, share in attempt["restored_by_tier"].items()}
        if stream.feature and stream.outcome is Outcome.COMPLETED:
            self.features[stream.feature] += 1
            self.resumed_features[stream.feature] += any(attempt["resumed_at"] for attempt in stream.attempts)
        request = f"request {stream.request_id}"
        match stream.outcome:
            case Outcome.HUNG:
                self.problems.append(f"{request} hung for {HUNG_AFTER_S:g} s")
            case Outcome.REFUSED:
                self.problems.append(f"{request} of an ordinary user was refused: {stream.error}")
            case Outcome.COMPLETED if stream.grammar:
                if not fits_schema(stream.text):
                    self.problems.append(f"{request} does not fit its schema: {stream.text!r}")
            case Outcome.COMPLETED if len(stream.output) != stream.max_tokens:
                self.problems.append(f"{request} got {len(stream.output)} tokens instead of {stream.max_tokens}")
            case Outcome.FAILED:
                self.unserved.append(f"{request} {stream.outcome}: {stream.error}")

    def add_answer(self, answer: Answer) -> None:
        if not answer.response:
            self.not_accepted[answer.interruption or answer.error] += 1
            if answer.error:
                self.problems.append(f"a background request was refused: {answer.error}")
            return
        self.answers.update(accepted=1, polled=answer.polls, resumed=answer.resumed)
        self.answers.update(reconnects=answer.reconnects, tokens=len(answer.output))
        if answer.loss:
            self.answers["lost"] += 1
            self.problems.append(f"background answer {answer.id} was lost: {answer.loss}")
        elif answer.change:
            self.answers["changed"] += 1
            self.problems.append(f"background answer {answer.id} changed: {answer.change}")

    @property
    def conversations(self) -> list[Conversation]:
        return [conversation for item in self.injections for conversation in item.conversations]

    @property
    def completion(self) -> float:
        """The share of requests that completed, leaving out abandoned ones."""
        completed, failed, hung = (self.outcomes[key] for key in (Outcome.COMPLETED, Outcome.FAILED, Outcome.HUNG))
        return completed / max(1, completed + failed + hung)

    def failures(self) -> Iterator[str]:
        """Yield the reasons why the run did not pass. Faults that had no effect prove nothing, so they are one."""
        yield from self.problems
        for conversation in self.conversations:
            if conversation.loss:
                yield f"a stored conversation broke while the catalogs restarted: {conversation.loss}"
        if self.completion < MIN_COMPLETION:
            yield f"only {self.completion:.2%} of the requests completed"
        if not self.restored_tokens and not self.without_storage:
            yield "no KV cache was restored"
        if not self.standby_objects and not self.without_storage:
            yield "no standby copy was made"
        if not self.batched_attempts:
            yield "no worker sent a batch of tokens"
        if not any(item.moved for item in self.injections if item.fault.kind.component == "worker"):
            yield "no stream was resumed on another worker"
        for feature, count in self.features.items():
            if count >= _MIN_ANSWERS and not self.resumed_features[feature]:
                yield f"none of {count} answers with {feature} was resumed"
        departures = sum(item.fault.kind in _WORKER_LEAVES for item in self.injections)
        if departures >= _MIN_TRIES and not self.handovers:
            yield f"no stream was handed over in {departures} drains and freezes of a worker"
        if departures >= _MIN_TRIES and not self.restored_tokens["peer"] and not self.without_storage:
            yield f"no KV cache was read from a peer in {departures} drains and freezes of a worker"
        for kind in _MUST_SHOW:
            if self.without_storage and kind.component in STORES:
                continue
            effects = [item.moved + item.symptoms for item in self.injections if item.fault.kind == kind]
            if len(effects) >= _MIN_TRIES and not any(effects):
                yield f"{kind} had no visible effect in {len(effects)} tries"
        floods = sum(item.fault.kind == GREEDY for item in self.injections)
        if floods >= _MIN_TRIES and not self.greedy_outcomes[Outcome.REFUSED]:
            yield "the greedy tenant was never refused"
        # An ingress also resumes its own answers after an outage, so only those whose holder exited prove a takeover.
        exits = [item for item in self.injections if item.fault.kind in _INGRESS_EXITS]
        if not any(answer.reconnects and answer.resumed for item in exits for answer in item.answers):
            yield "no background answer went through a reconnect and a takeover"

    def markdown(self) -> str:
        return "\n".join([*self.figures(), "", *verdict(self.failures())]) + "\n"

    def figures(self) -> list[str]:
        """Return the lines of the report without its verdict."""
        outcomes = self.outcomes
        greedy = self.greedy_outcomes
        answers = self.answers
        conversations = self.conversations
        restored = ", ".join(f"{count:,} from {tier}" for tier, count in self.restored_tokens.most_common())
        preempted = sum(item.symptoms for item in self.injections if item.fault.kind == GREEDY)
        return [
            f"- Faults: {len(self.injections)}",
            f"- Requests: {outcomes[Outcome.COMPLETED]:,} completed ({self.completion:.2%}), "
            f"{outcomes[Outcome.FAILED]} failed, {outcomes[Outcome.HUNG]} hung, "
            f"{outcomes[Outcome.ABANDONED]} abandoned on purpose",
            f"- Retries after the death of an ingress: {outcomes[Outcome.RETRIED]}",
            f"- Greedy tenant: {greedy.total():,} requests, {greedy[Outcome.REFUSED]:,} refused with 429, "
            f"{preempted:,} attempts preempted",
            f"- Background answers: {answers['accepted']:,} accepted ({answers['polled']:,} polled), "
            f"{answers['lost']} lost, {answers['changed']} changed, {answers['resumed']} resumed from their tokens, "
            f"{answers['reconnects']} reconnects, {answers['tokens']:,} tokens; "
            f"{self.not_accepted.total()} requests were not accepted",
            *(f"- Not accepted: {count} after {cause}" for cause, count in self.not_accepted.most_common()),
            f"- Stored conversations during restarts of the catalogs: {len(conversations):,} "
            f"({sum(item.background for item in conversations):,} in the background), "
            f"{sum(bool(item.loss) for item in conversations)} broken",
            f"- Tokens compared with transformers: {self.checked_tokens:,}, of which {self.differing_tokens} differ",
            *(
                f"- Answers with {feature}: {count:,} completed, of which {self.resumed_features[feature]} were resumed"
                for feature, count in sorted(self.features.items())
            ),
            f"- Streams handed over to a warm successor: {self.handovers}",
            f"- Attempts that sent tokens in batches: {self.batched_attempts:,}",
            f"- Objects read for standby copies: {self.standby_objects:,}",
            f"- Tokens restored: {restored or 'none'}",
            *(f"- Unserved: {sentence}" for sentence in self.unserved),
            "",
            *self._recovery_table(),
        ]

    def _recovery_table(self) -> Iterator[str]:
        yield (
            "| Fault | Count | Streams moved | Storage errors | Longest gap (median / max s) "
            "| Recovery (median / max s) | Background answers (resumed / running) |"
        )
        yield "|---|--:|--:|--:|--:|--:|--:|"
        for kind in (SPOT_WAVE, *KINDS):
            group = [injection for injection in self.injections if injection.fault.kind == kind]
            if group:
                moved = sum(item.moved for item in group)
                errors = 0 if kind == GREEDY else sum(item.symptoms for item in group)
                gap = _median_and_max([item.longest_gap_s for item in group if item.longest_gap_s is not None])
                recovery = _median_and_max([item.recovery_s for item in group if item.recovery_s is not None])
                resumed = [answer.resumed for item in group for answer in item.answers]
                answers = f"{sum(resumed)} / {len(resumed)}" if resumed else ""
                yield f"| {kind} | {len(group)} | {moved or ''} | {errors or ''} | {gap} | {recovery} | {answers} |"


def verdict(failures: Iterable[str]) -> list[str]:
    return [f"FAILED: {failure}" for failure in failures] or ["PASSED"]


def _median_and_max(values: Sequence[float]) -> str:
    return f"{median(values):.1f} / {max(values):.1f}" if values else ""
