"""Merging of consecutive token deliveries."""

from __future__ import annotations

from segue.controller.protocol import (
    MAX_PROMPT_LOGPROBS,
    AttemptReport,
    PromptLogprobs,
    Tier,
    Timings,
    TokenLogprobs,
    TokensDelivery,
    Usage,
)
from segue.controller.wire.codec import AttachCodec
from segue.controller.wire.merging import merge_deliveries, merge_token_deliveries
from segue.tunnel import TunnelConfig


def test_merging_across_a_resume_keeps_the_reports_of_both_attempts() -> None:
    reports = tuple(AttemptReport(n + 1, f"w{n}", 1, n, Tier.NONE, Usage(), Timings(), 1.0, 2.0) for n in range(2))
    first = TokensDelivery("r", 0, (7,), usage=Usage(generated_tokens=1), started=reports[:1])
    second = TokensDelivery("r", 1, (8,), usage=Usage(generated_tokens=2), started=reports[1:])
    expected = TokensDelivery("r", 0, (7, 8), usage=second.usage, started=reports)
    codec = AttachCodec()

    assert merge_token_deliveries(first, second) == expected
    assert merge_deliveries(codec.encode(first), codec.encode(second)) == codec.encode(expected)
    assert merge_token_deliveries(second, first) is None


def test_merging_keeps_the_largest_prompt_logprobs_within_one_frame() -> None:
    values, entry = (-1.0,) * MAX_PROMPT_LOGPROBS, TokenLogprobs(-2.0)
    scores = PromptLogprobs((), (2**21 - 1,) * len(values), values)
    first = TokensDelivery("r", 0, (7,), (entry,), prompt_logprobs=scores)
    second, codec = TokensDelivery("r", 1, (8,), (entry,)), AttachCodec()
    encoded = merge_deliveries(codec.encode(first), codec.encode(second))
    assert len(encoded) < TunnelConfig().max_frame_bytes
    for merged in (codec.decode(encoded), merge_token_deliveries(first, second)):
        assert (merged.logprobs, len(merged.prompt_logprobs.top_ids)) == ((entry, entry), len(values))
