"""An assignment's spans join its request's trace."""

from __future__ import annotations

import pytest

from segue.service import telemetry
from segue_worker.controller.state import Phase
from tests.services.worker.harness import (
    connect,
    running,
)
from tests.support.otlp import otlp_receiver

TRACEPARENT = "00-" + "4b" * 16 + "-" + "1a" * 8 + "-01"


@pytest.mark.parametrize(
    ("cancel", "phases"), [(False, ["reserve", "queue", "prefill", "decode"]), (True, ["reserve", "queue", "prefill"])]
)
async def test_each_phase_up_to_the_result_has_a_span(cancel: bool, phases: list[str]) -> None:
    async with otlp_receiver() as collector:
        assert telemetry.configure("worker", collector.endpoint)
        try:
            async with running(paused=True) as worker, connect(worker) as router:
                exchange = await router.offer((1, 2), traceparent=TRACEPARENT)
                await worker.wait_for_phase(exchange, Phase.PREFILLING)
                if cancel:
                    exchange.cancel()
                    await exchange.finish()
                worker.engine.resume()
                await worker.wait_idle()
        finally:
            await telemetry.shutdown()
    assert [span.name for span in collector.spans] == phases
