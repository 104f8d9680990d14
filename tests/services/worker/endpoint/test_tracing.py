"""An assignment's spans and checkpoints join its request's trace."""

from __future__ import annotations

import pytest

from segue.controller.worker.state import Phase
from segue.service import telemetry
from tests.services.worker.harness import (
    connect,
    running,
)
from tests.support.otlp import otlp_receiver

TRACEPARENT = "00-" + "4b" * 16 + "-" + "1a" * 8 + "-01"


@pytest.mark.parametrize("traceparent", [TRACEPARENT, ""])
async def test_checkpoints_carry_the_trace_of_their_request(traceparent: str) -> None:
    async with running() as worker, connect(worker) as router:
        ranges = []
        worker.storage.checkpointer.enqueue = ranges.append
        await router.generate(tuple(range(600)), traceparent=traceparent)
        await worker.wait_idle()
    assert [(chunk.start, chunk.end) for chunk in ranges] == [(0, 256), (256, 512), (512, 592)]
    assert {chunk.traceparent for chunk in ranges} == {traceparent}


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
    names = [span.name for span in collector.spans if span.name.startswith("worker.")]
    assert names == [f"worker.{phase}" for phase in phases]
