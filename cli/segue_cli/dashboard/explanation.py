"""Explain in a few sentences why a request went to its worker, for the dashboard's "Routing decision" panel.

A decision record does not name the rule that decided, so this module infers it. docs/routing.md has the rules.
"""

from __future__ import annotations

from segue.contracts.v1 import common_pb2, decisions_pb2
from segue_cli.decisions.records import decline_name, has_prediction, outcome_name, score_ms, tier_name
from segue_router.routing.pick import tie_limit_ms

_PLACES = {
    "gpu": "in its device memory",
    "inflight": "in a prefill that it was running",
    "ram": "in its RAM",
    "ssd": "on its SSD",
    "peer": "on a peer",
    "object": "in the object store",
}


def explain(record: decisions_pb2.DecisionRecord) -> list[str]:
    """Explain the plan's first offer, and list all attempts if any of them did not complete."""
    if record.shed_reason:
        return [f"The router shed the request: {record.shed_reason}."]
    if not record.attempts:
        return ["The request ended while it waited for a worker."]
    chosen = record.ranked[record.attempts[0].choice]
    sentences = [_reason(record, chosen)]

    if chosen.cached_tokens:
        place = _PLACES.get(tier_name(chosen), "cached")
        # The input of a resumed stream includes the `resumed_at` tokens that it has already generated.
        total = record.prompt_tokens + record.resumed_at
        sentences.append(f"The router found {chosen.cached_tokens:,} of the {total:,} input tokens {place}.")
    else:
        sentences.append("The plan was to compute the whole input.")

    if any(attempt.outcome != decisions_pb2.ATTEMPT_OUTCOME_COMPLETED for attempt in record.attempts):
        for attempt in record.attempts:
            outcome = ", ".join(filter(None, (outcome_name(attempt), decline_name(attempt), attempt.detail)))
            sentences.append(f"Attempt {attempt.attempt} on {record.ranked[attempt.choice].worker}: {outcome}.")
    return sentences


def _reason(record: decisions_pb2.DecisionRecord, chosen: common_pb2.Candidate) -> str:
    """Say why `chosen` got the first offer."""
    worker = chosen.worker

    # First come the cases in which the router compared no workers.
    # This reason means that the router considered only the worker that had just computed the same input.
    if any(pruned.reason == "not-preferred" for pruned in record.pruned):
        return f"{worker} had just computed this input, so it got the first offer."
    if not has_prediction(chosen):
        return f"{worker} got the first offer without a predicted TTFT."
    others = [candidate for candidate in record.ranked if candidate.worker != worker]
    if others and not any(map(has_prediction, others)):
        return f"{worker} took over the stream from {others[0].worker} in a handover."
    if not others:
        return f"{worker} was the only worker that the router ranked."

    # Compare with the best other worker. Scores up to `tie_limit_ms` of the best one count as equal.
    rivals = [candidate for candidate in others if has_prediction(candidate)]
    rival = min(rivals, key=score_ms)
    scores = f"{score_ms(chosen):,.0f} ms against {score_ms(rival):,.0f} ms on {rival.worker}"
    if score_ms(rival) > tie_limit_ms(score_ms(chosen), chosen.decode_ms):
        reason = f"{worker} had the lowest score: {scores}."
        fastest = min(rivals, key=lambda candidate: candidate.ttft_ms)
        if fastest.ttft_ms < chosen.ttft_ms:
            return f"{reason} {_deciding_term(chosen, fastest)}"
        return reason

    # The rival's score was about as low or lower, so something else decided.
    detail = f"score {scores}"
    if rival.worker in record.avoid and worker not in record.avoid:
        cause = "had just failed this request or was held for a waiting stream"
        return f"{worker} was chosen because {rival.worker} {cause} ({detail})."
    if record.ranked[0].worker != worker:
        return f"{worker} was chosen because {record.ranked[0].worker} could no longer take the offer ({detail})."
    return f"{worker} won a tie ({detail}). Ties go to the longest prefix on the device, then by a hash."


def _deciding_term(chosen: common_pb2.Candidate, fastest: common_pb2.Candidate) -> str:
    """Name the term in which the candidate with the lowest TTFT lost the most against `chosen`."""
    excess_ms = {
        "decode": fastest.decode_ms - chosen.decode_ms,
        "interference": fastest.interference_ms - chosen.interference_ms,
        "copy": fastest.copy_ms - chosen.copy_ms,
    }
    term = max(excess_ms, key=lambda name: excess_ms[name])
    return f"{fastest.worker} had a lower predicted TTFT, but its {term} term was {excess_ms[term]:,.0f} ms higher."
