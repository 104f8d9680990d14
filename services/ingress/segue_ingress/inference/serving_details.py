"""Build the `segue` response object, an extension that reports workers, KV cache reuse and timings.

docs/api.md describes each field.
"""

from __future__ import annotations

from itertools import groupby

from segue.contracts.v1.common_pb2 import Tier, Usage
from segue.contracts.v1.router_pb2 import AttemptReport
from segue_ingress.inference.events import Json
from segue_ingress.upstream.progress import Progress


def serving_details(progress: Progress, spliced_tokens: int, ttft_s: float, total_s: float) -> Json:
    """Return the `segue` object of one choice.

    Args:
        progress: The choice's attempts and cache hits.
        spliced_tokens: The prompt's tokens up to the last earlier answer whose generated ids were reused.
        ttft_s: The time from the choice's submission to its first token.
        total_s: The time from its submission to its end.
    """
    attempts = progress.attempts
    usage = progress.usage
    details: Json = {
        "request_id": progress.request.request_id,
        "routers": progress.routers_used,
        "ttft_ms": round(1_000 * ttft_s, 3),
        "total_ms": round(1_000 * total_s, 3),
        "prompt_tokens": progress.request.output_start,
        **_token_counts(usage),
        "cached_tokens": progress.cached_tokens,
        "spliced_tokens": spliced_tokens,
    }
    if attempts:
        attempt_details = [_attempt_details(report) for report in attempts]
        last = attempts[-1]
        details |= {
            "worker": last.worker,
            "workers": [worker for worker, _ in groupby(report.worker for report in attempts)],
            "epoch": last.epoch,
            "attempts": last.attempt,
            # Like ttft_ms and the token counts, these describe how the first token was produced.
            **{name: attempt_details[0][name] for name in ("tier", "predicted_ttft_ms", "timings")},
            "attempt_details": attempt_details,
        }
    return details


def _attempt_details(report: AttemptReport) -> Json:
    timings = report.timings
    return {
        "attempt": report.attempt,
        "worker": report.worker,
        "epoch": report.epoch,
        "resumed_at": report.resumed_at,
        "tier": _tier_name(report.tier),
        **_token_counts(report.usage),
        "predicted_ttft_ms": round(report.predicted_ttft_ms, 3),
        "ttft_ms": round(report.ttft_ms, 3),
        "timings": {
            "queue_ms": round(timings.queue_ms, 3),
            "restore_ms": round(timings.restore_ms, 3),
            "prefill_ms": round(timings.prefill_ms, 3),
            "first_token_ms": round(timings.first_token_ms, 3),
            "ttft_ms": round(timings.ttft_ms, 3),
        },
    }


def _token_counts(usage: Usage) -> Json:
    return {
        "cached_tokens": usage.cached_tokens,
        "restored_tokens": usage.restored_tokens,
        "computed_tokens": usage.computed_tokens,
        "restored_by_tier": {
            _tier_name(part.tier): {"tokens": part.tokens, "bytes": part.bytes} for part in usage.restored_by_tier
        },
    }


def _tier_name(tier: Tier) -> str:
    return Tier.Name(tier).removeprefix("TIER_").lower()
