"""The `segue` object of a response that resumed after a failure."""

from __future__ import annotations

from pathlib import Path

import pytest

from segue.contracts.v1.common_pb2 import FinishReason, Tier, TierTokens, Timings, Usage
from segue.contracts.v1.router_pb2 import AttemptReport, CompletedDelivery, TokensDelivery
from segue.tunnel import CloseReason
from tests.services.ingress.support.fakes import RouterCall
from tests.services.ingress.support.harness import running

COLD = Usage(prompt_tokens=4, computed_tokens=4)
RESTORED = Usage(
    prompt_tokens=4, cached_tokens=4, restored_tokens=4, computed_tokens=1,
    restored_by_tier=[TierTokens(tier=Tier.TIER_OBJECT, tokens=4, bytes=99)],
)  # fmt: skip


@pytest.mark.parametrize("routers", [1, 2], ids=["worker lost", "router lost"])
async def test_each_attempt_has_its_own_figures(folder: Path, routers: int) -> None:
    first = AttemptReport(
        attempt=1, worker="a", tier=Tier.TIER_NONE, usage=COLD,
        timings=Timings(prefill_ms=9), predicted_ttft_ms=10, ttft_ms=11,
    )  # fmt: skip
    second = AttemptReport(
        attempt=2 if routers == 1 else 1, worker="b", resumed_at=1, tier=Tier.TIER_OBJECT, usage=RESTORED,
        timings=Timings(restore_ms=70), predicted_ttft_ms=80, ttft_ms=75,
    )  # fmt: skip

    async def script(call: RouterCall) -> None:
        usage = RESTORED if call.submit.delivered else COLD
        if not call.submit.delivered:
            call.send(tokens=TokensDelivery(index=0, tokens=[70], usage=usage, started=[first]))
        if routers == 1 or call.submit.delivered:
            call.send(tokens=TokensDelivery(index=1, tokens=[71], usage=usage, started=[second]))
            call.send(completed=CompletedDelivery(finish_reason=FinishReason.FINISH_REASON_LENGTH, usage=usage))
        call.route.close(CloseReason.DONE)

    async with running(folder, script, script) as harness:
        details = (await harness.chat(max_tokens=2)).json()["segue"]

    assert (details["routers"], details["attempts"], details["workers"], details["worker"]) == (
        routers,
        2,
        ["a", "b"],
        "b",
    )
    fields = ("attempt", "resumed_at", "tier", "restored_tokens", "predicted_ttft_ms", "ttft_ms")
    assert [[attempt[name] for name in fields] for attempt in details["attempt_details"]] == [
        [1, 0, "none", 0, 10, 11],
        [2, 1, "object", 4, 80, 75],
    ]
    for name in ("tier", "cached_tokens", "restored_tokens", "computed_tokens", "predicted_ttft_ms", "timings"):
        assert details[name] == details["attempt_details"][0][name], name
