"""A request produces one trace across the ingress, the router and the worker, with a span for each phase."""

from __future__ import annotations

import secrets

import pytest

from tests.e2e.support import random_prompt
from tests.support.deployment import Deployment
from tests.support.otlp import ReceivedSpan

ROOT = "POST /v1/completions"
SEQUENTIAL_PHASES = ["worker.reserve", "worker.restore", "worker.prefill", "worker.decode"]
# The service and the parent of each span.
EXPECTED_SPANS = {
    ROOT: ("segue-ingress", "caller"),
    "generate": ("segue-ingress", ROOT),
    "route": ("segue-router", "generate"),
    "plan": ("segue-router", "route"),
    "offer": ("segue-router", "route"),
    **dict.fromkeys([*SEQUENTIAL_PHASES, "worker.queue", "worker.checkpoint"], ("segue-worker", "offer")),
}


@pytest.mark.slow
async def test_restored_request_has_a_span_for_every_phase(deployment: Deployment) -> None:
    first = await deployment.api.complete(random_prompt(4_096, seed=7_000), 16)
    await deployment.admin.wait_until_durable(first.processed)
    await deployment.admin.kill_worker(deployment.cluster.workers[first.served.worker])

    trace_id, caller_id = secrets.token_hex(16), secrets.token_hex(8)
    body = {"model": deployment.model, "prompt": first.all_tokens + [7] * 20, "max_tokens": 16, "temperature": 0}
    headers = {"traceparent": f"00-{trace_id}-{caller_id}-01"}
    response = await deployment.http.post(deployment.cluster.base_url + "/completions", json=body, headers=headers)
    assert response.raise_for_status().json()["segue"]["restored_tokens"] > 0

    def is_complete(spans: list[ReceivedSpan]) -> bool:
        return spans[0].trace_id == trace_id and {span.name for span in spans} >= EXPECTED_SPANS.keys()

    spans = await deployment.spans.wait_for(is_complete, "a span for every phase")
    names = {span.span_id: span.name for span in spans} | {caller_id: "caller"}
    for span in spans:
        assert span.error is None, span
        if span.name in EXPECTED_SPANS:
            assert (span.service, names.get(span.parent_id)) == EXPECTED_SPANS[span.name], span
    by_name = {span.name: span for span in spans}
    starts = [by_name[name].start_ns for name in (ROOT, *SEQUENTIAL_PHASES)]
    assert starts == sorted(starts) and starts[-1] < by_name[ROOT].end_ns
