"""The figures of a run, and the verdict on them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

from tests.chaos.background import Answer
from tests.chaos.faults import Injection
from tests.chaos.load import HUNG_AFTER_S, Outcome, Stream
from tests.chaos.schedule import GREEDY, KINDS, Kind

MIN_COMPLETION = 0.995
_MUST_SHOW = (
    *(Kind(component, "SIGKILL") for component in ("worker", "router", "ingress", "etcd", "minio")),
    *(Kind(component, "reset") for component in ("worker", "router")),
    Kind("worker", "hang"),
    *(Kind("disk", action) for action in ("full", "vanished")),
    GREEDY,
)
_INGRESS_EXITS = (Kind("ingress", "SIGKILL"), Kind("ingress", "SIGTERM"))
# One fault can be masked by another. For example, nothing is uploaded to MinIO while etcd is down.
_MIN_TRIES = 4


@dataclass
class Report:
    """The results of one run, or of several together.

    Attributes:
        streams: The requests that the users sent while the schedule ran.
        problems: The findings of the injector, the final checks and the reference model.
        checked_tokens: Output tokens that were compared with the reference.
        differing_tokens: Those that the reference would not have chosen, including floating-point ties.
        greedy_streams: The requests of the greedy tenant. They may be refused, but their tokens must be right.
        answers: The requests for background responses.
    """

    streams: list[Stream] = field(default_factory=list)
    injections: list[Injection] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    checked_tokens: int = 0
    differing_tokens: int = 0
    greedy_streams: list[Stream] = field(default_factory=list)
    answers: list[Answer] = field(default_factory=list)

    def __add__(self, other: Report) -> Report:
        return Report(**{name: value + getattr(other, name) for name, value in vars(self).items()})

    @property
    def outcomes(self) -> Counter[Outcome]:
        return Counter(stream.outcome for stream in self.streams)

    @property
    def completion(self) -> float:
        """The share of requests that completed, leaving out abandoned and quarantined ones."""
        completed, failed, hung = (self.outcomes[key] for key in (Outcome.COMPLETED, Outcome.FAILED, Outcome.HUNG))
        return completed / max(1, completed + failed + hung)

    @property
    def greedy_refusals(self) -> int:
        return sum(stream.outcome is Outcome.REFUSED for stream in self.greedy_streams)

    @property
    def restored_tokens(self) -> Counter[str]:
        tokens = Counter()
        for stream in self.streams:
            for attempt in stream.attempts:
                tokens += {tier: share["tokens"] for tier, share in attempt["restored_by_tier"].items()}
        return tokens

    def failures(self) -> Iterator[str]:
        """Yield the reasons why the run did not pass. Faults that had no effect prove nothing, so they are one."""
        yield from self.problems
        for stream in self.streams:
            if stream.outcome is Outcome.HUNG:
                yield f"request {stream.request_id} hung for {HUNG_AFTER_S:g} s"
            if stream.outcome is Outcome.REFUSED:
                yield f"request {stream.request_id} of an ordinary user was refused: {stream.error}"
            if stream.outcome is Outcome.COMPLETED and len(stream.output) != stream.max_tokens:
                yield f"request {stream.request_id} got {len(stream.output)} tokens instead of {stream.max_tokens}"
        if self.completion < MIN_COMPLETION:
            yield f"only {self.completion:.2%} of the requests completed"
        if not self.restored_tokens:
            yield "no KV cache was restored"
        if not any(item.moved for item in self.injections if item.fault.kind.component == "worker"):
            yield "no stream was resumed on another worker"
        for kind in _MUST_SHOW:
            effects = [item.moved + item.symptoms for item in self.injections if item.fault.kind == kind]
            if len(effects) >= _MIN_TRIES and not any(effects):
                yield f"{kind} had no visible effect in {len(effects)} tries"
        if sum(item.fault.kind == GREEDY for item in self.injections) >= _MIN_TRIES and not self.greedy_refusals:
            yield "the greedy tenant was never refused"
        yield from self._background_failures()

    def _background_failures(self) -> Iterator[str]:
        for answer in self.answers:
            if not answer.response:
                if answer.error:
                    yield f"a background request was refused: {answer.error}"
            elif answer.loss:
                yield f"background answer {answer.id} was lost: {answer.loss}"
            elif answer.change:
                yield f"background answer {answer.id} changed: {answer.change}"
        # An ingress also resumes its own answers after an outage, so only those whose holder exited prove a takeover.
        exits = [item for item in self.injections if item.fault.kind in _INGRESS_EXITS]
        if not any(answer.reconnects and answer.resumed for item in exits for answer in item.answers):
            yield "no background answer went through a reconnect and a takeover"

    def markdown(self) -> str:
        outcomes = self.outcomes
        restored = ", ".join(f"{count:,} from {tier}" for tier, count in self.restored_tokens.most_common())
        unserved = [stream for stream in self.streams if stream.outcome in (Outcome.FAILED, Outcome.QUARANTINED)]
        paused = sum(item.symptoms for item in self.injections if item.fault.kind == GREEDY)
        lines = [
            f"- Faults: {len(self.injections)}",
            f"- Requests: {outcomes[Outcome.COMPLETED]:,} completed ({self.completion:.2%}), "
            f"{outcomes[Outcome.FAILED]} failed, {outcomes[Outcome.HUNG]} hung, "
            f"{outcomes[Outcome.ABANDONED]} abandoned on purpose",
            f"- Retries after the death of an ingress: {outcomes[Outcome.RETRIED]}",
            f"- Refused by the crash quarantine, all of them innocent: {outcomes[Outcome.QUARANTINED]}",
            f"- Greedy tenant: {len(self.greedy_streams):,} requests, {self.greedy_refusals:,} refused with 429, "
            f"{paused:,} attempts paused",
            self._background_summary(),
            f"- Tokens compared with transformers: {self.checked_tokens:,}, of which {self.differing_tokens} differ",
            f"- Tokens restored: {restored or 'none'}",
            *(f"- Request {stream.request_id} {stream.outcome}: {stream.error}" for stream in unserved),
            "",
            *self._recovery_table(),
            "",
            *([f"FAILED: {failure}" for failure in self.failures()] or ["PASSED"]),
        ]
        return "\n".join(lines) + "\n"

    def _background_summary(self) -> str:
        accepted = [answer for answer in self.answers if answer.response]
        kept = [answer for answer in accepted if not answer.loss]
        return (
            f"- Background answers: {len(accepted):,} accepted ({sum(answer.polls for answer in accepted):,} polled), "
            f"{len(accepted) - len(kept)} lost, {sum(bool(answer.change) for answer in kept)} changed, "
            f"{sum(answer.resumed for answer in accepted)} resumed from their tokens, "
            f"{sum(answer.reconnects for answer in accepted)} reconnects, "
            f"{sum(len(answer.output) for answer in accepted):,} tokens; "
            f"{len(self.answers) - len(accepted)} requests were not accepted"
        )

    def _recovery_table(self) -> Iterator[str]:
        yield (
            "| Fault | Count | Streams moved | Storage errors | Pause (median / max s) | Recovery (median / max s) "
            "| Background answers (resumed / running) |"
        )
        yield "|---|--:|--:|--:|--:|--:|--:|"
        for kind in KINDS:
            if group := [injection for injection in self.injections if injection.fault.kind == kind]:
                moved = sum(item.moved for item in group)
                errors = 0 if kind == GREEDY else sum(item.symptoms for item in group)
                pause = _median_and_max([item.pause_s for item in group if item.pause_s is not None])
                recovery = _median_and_max([item.recovery_s for item in group if item.recovery_s is not None])
                resumed = [answer.resumed for item in group for answer in item.answers]
                answers = f"{sum(resumed)} / {len(resumed)}" if resumed else ""
                yield f"| {kind} | {len(group)} | {moved or ''} | {errors or ''} | {pause} | {recovery} | {answers} |"


def _median_and_max(values: Sequence[float]) -> str:
    return f"{median(values):.1f} / {max(values):.1f}" if values else ""
