"""Replay a stored routing decision to see whether the current code would decide the same.

A record holds the score terms of every ranked candidate. Replay applies the current TTFT formula and ranking to them.
Filtering, shortlisting and calibration are not replayed, because the state of the whole fleet is not recorded.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from segue.contracts.v1 import common_pb2, decisions_pb2
from segue.controller.protocol import Candidate
from segue.controller.routing.pick import rank
from segue.controller.routing.plan import TieBreak
from segue.controller.routing.score import predict_ttft_ms
from segue.controller.wire.convert import from_proto
from segue.service.access import WITHHELD
from segue_cli.decisions.records import tier_name


class NotReplayableError(ValueError):
    """A record lacks data that replay needs."""


class DifferenceKind(Enum):
    """How a replay differs from the record, most serious first."""

    CHOICE = "choice"  # Another candidate comes first.
    ORDER = "order"  # The fallbacks are in another order.
    SCORE = "score"  # The formula gives another TTFT for the same terms.


@dataclass(frozen=True, slots=True)
class Difference:
    """One difference, described for a person."""

    kind: DifferenceKind
    detail: str


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """The outcome of one replay. `chosen` (then) and `order` (now) are indices into the record's `ranked`.

    It copies fields from the record, because a reference would keep the record's whole response page in memory.
    """

    request_id: str
    plan_id: int
    router: str
    decided_ms: int
    chosen: int
    order: tuple[int, ...]
    differences: tuple[Difference, ...]


def replay(record: decisions_pb2.DecisionRecord) -> ReplayResult:
    """Score and rank a record's candidates again.

    Raises:
        NotReplayableError: If the record has no candidates, attempts, full-precision terms or tie-break key.
    """
    if not record.ranked or not record.attempts:
        raise NotReplayableError("the record has no candidates or no attempts")
    if len(record.terms) != len(record.ranked):
        raise NotReplayableError("the score terms were not recorded in full precision")
    if record.drawn_by == WITHHELD:
        raise NotReplayableError("the tie-break key is withheld from viewers; use an operator certificate")
    candidates = [_rescore(message, terms) for message, terms in zip(record.ranked, record.terms, strict=True)]
    tiebreak = TieBreak(
        key=record.drawn_by, offset=record.seat, window_ms=record.band_ms, min_cached_tokens=record.draw_tokens
    )
    # The input is reversed so that a ranking which merely kept its input order would not pass.
    ranked = rank(record.request_id, candidates[::-1], tuple(record.avoid), tiebreak)
    order = tuple(candidates.index(candidate) for candidate in ranked)
    differences = tuple(_differences(record, candidates, order))
    return ReplayResult(
        record.request_id,
        record.plan_id,
        record.router,
        record.decided_ms,
        record.attempts[0].choice,
        order,
        differences,
    )


def _rescore(message: common_pb2.Candidate, terms: decisions_pb2.ScoreTerms) -> Candidate:
    ttft_ms = predict_ttft_ms(
        terms.queue_ms,
        terms.load_ms,
        terms.restore_ms,
        message.compute_tokens,
        terms.prefill_ms_per_token,
        terms.first_token_ms,
    )
    return replace(from_proto(Candidate, message), ttft_ms=ttft_ms)


def _differences(
    record: decisions_pb2.DecisionRecord, rescored: Sequence[Candidate], order: Sequence[int]
) -> Iterator[Difference]:
    def describe(index: int) -> str:
        then_ms, now_ms = record.terms[index].ttft_ms, rescored[index].ttft_ms
        score = f"{then_ms:.3f} ms" if then_ms == now_ms else f"{then_ms:.3f} ms then, {now_ms:.3f} ms now"
        return f"{rescored[index].worker} (tier {tier_name(record.ranked[index])}, {score})"

    chosen = record.attempts[0].choice
    moved = next((place for place, index in enumerate(order) if index != place), None)
    if order[0] != chosen:
        yield Difference(DifferenceKind.CHOICE, f"chose {describe(chosen)}, would choose {describe(order[0])}")
    elif moved is not None:
        detail = f"rank {moved + 1} was {describe(moved)}, would be {describe(order[moved])}"
        yield Difference(DifferenceKind.ORDER, detail)
    for index, candidate in enumerate(rescored):
        if not math.isclose(candidate.ttft_ms, record.terms[index].ttft_ms):
            yield Difference(DifferenceKind.SCORE, describe(index))
            break
