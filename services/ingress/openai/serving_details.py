"""Build the `segue` response object, an extension that reports workers, KV cache reuse and timings.

An attempt is one run of the request on one worker. A stream that resumed after a failure has several attempts.
docs/api.md describes each field.
"""

from __future__ import annotations

from itertools import groupby
from typing import Any

from libs.contracts.segue.v1.common_pb2 import Tier, Usage
from libs.contracts.segue.v1.router_pb2 import AttemptReport
from services.ingress.openai.generation import FinishedChoice

Json = dict[str, Any]


def serving_details(finished: FinishedChoice, include_token_ids: bool) -> Json:
    """Return the `segue` object of one choice."""
    choice, attempts = finished.choice, finished.result.attempts
    details: Json = {
        "request_id": choice.request.request_id,
        "routers": finished.result.routers_used,
        "ttft_ms": round(finished.ttft_ms, 3),
        "total_ms": round(finished.total_ms, 3),
        "prompt_tokens": finished.prompt_tokens,
        **_token_counts(finished.result.usage or Usage()),
        "cached_tokens": finished.cached_tokens,
        "spliced_tokens": choice.spliced_tokens,
    }
    if attempts:
        attempt_details, last = [_attempt_details(report) for report in attempts], attempts[-1]
        details |= {
            "worker": last.worker,
            "workers": [worker for worker, _ in groupby(report.worker for report in attempts)],
            "epoch": last.epoch,
            "attempts": last.attempt,
            # Like ttft_ms and the token counts, these describe how the first token was produced.
            **{name: attempt_details[0][name] for name in ("tier", "predicted_ttft_ms", "timings")},
            "attempt_details": attempt_details,
        }
    if include_token_ids:
        details |= {"prompt_token_ids": list(choice.request.tokens), "token_ids": choice.output.ids}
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
