"""The `segue` object of an answer that was resumed."""

from __future__ import annotations

from pathlib import Path

import pytest

from libs.contracts.segue.v1.common_pb2 import FinishReason, Tier, TierTokens, Timings, Usage
from libs.contracts.segue.v1.router_pb2 import AttemptReport, CompletedDelivery, TokensDelivery
from libs.tunnel import CloseReason
from tests.services.ingress.fake_router import Exchange
from tests.services.ingress.harness import running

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

    async def script(exchange: Exchange) -> None:
        usage = RESTORED if exchange.submit.delivered else COLD
        if not exchange.submit.delivered:
            exchange.send(tokens=TokensDelivery(index=0, tokens=[70], usage=usage, started=[first]))
        if routers == 1 or exchange.submit.delivered:
            exchange.send(tokens=TokensDelivery(index=1, tokens=[71], usage=usage, started=[second]))
            exchange.send(completed=CompletedDelivery(finish_reason=FinishReason.FINISH_REASON_LENGTH, usage=usage))
        exchange.route.close(CloseReason.DONE)

    async with running(folder, script, script) as rig:
        served = (await rig.chat(max_tokens=2)).json()["segue"]

    assert (served["routers"], served["attempts"], served["workers"], served["worker"]) == (routers, 2, ["a", "b"], "b")
    fields = ("attempt", "resumed_at", "tier", "restored_tokens", "predicted_ttft_ms", "ttft_ms")
    assert [[one[name] for name in fields] for one in served["attempt_details"]] == [
        [1, 0, "none", 0, 10, 11],
        [2, 1, "object", 4, 80, 75],
    ]
    for name in ("tier", "cached_tokens", "restored_tokens", "computed_tokens", "predicted_ttft_ms", "timings"):
        assert served[name] == served["attempt_details"][0][name], name
