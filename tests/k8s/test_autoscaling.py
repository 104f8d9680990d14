"""The queries that KEDA is given, evaluated by promtool. KEDA itself does not run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from k8s.render import render
from tests.k8s.rendering import Rendering
from tests.support.prometheus import needs_prometheus, promtool

SCRAPED = {'segue_ingress_requests_in_flight{namespace="segue"}': "0+0x10"}


@pytest.fixture(scope="module")
def rendering() -> Rendering:
    return Rendering(render("production", {"models": {"qwen": {"name": "a", "scaling": {"min": 0}}}}))


def model(name: str, in_flight: int = 0, admitted_per_s: int = 0, shed_per_s: int = 0, queue_s: int = 0) -> dict:
    """Return the series of one model, with one value per minute."""
    labels = f'namespace="segue", model_name="{name}"'
    return SCRAPED | {
        f"segue_ingress_model_requests_in_flight{{{labels}}}": f"{in_flight}+0x10",
        f'segue_ingress_model_requests_total{{{labels}, outcome="admitted"}}': f"0+{60 * admitted_per_s}x10",
        f'segue_ingress_model_requests_total{{{labels}, outcome="shed"}}': f"0+{60 * shed_per_s}x10",
        **({f"segue_worker_queue_seconds{{{labels}}}": f"{queue_s}+0x10"} if queue_s else {}),
    }


def test_the_autoscaler_alone_sets_the_replicas(rendering: Rendering) -> None:
    (scaler,) = (each["spec"] for each in rendering.of_kind("ScaledObject"))
    assert (scaler["minReplicaCount"], scaler["maxReplicaCount"]) == (0, 8)
    assert "replicas" not in rendering.find(scaler["scaleTargetRef"]["kind"], scaler["scaleTargetRef"]["name"])["spec"]


@needs_prometheus
@pytest.mark.parametrize(
    ("series", "requests", "queue_s"),
    [
        pytest.param(
            model("a") | model("b", in_flight=50, admitted_per_s=5, shed_per_s=5, queue_s=9),
            0,
            0,
            id="idle beside a busy model",
        ),
        pytest.param(model("a", in_flight=3), 3, 0, id="held without a worker"),
        pytest.param(model("a", admitted_per_s=4), 1, 0, id="short requests between scrapes"),
        # 40 in flight, plus 15 for each request that is shed per second, plus 1 because there is any traffic.
        pytest.param(model("a", in_flight=40, shed_per_s=2, queue_s=9), 71, 9, id="shedding"),
        pytest.param(SCRAPED, 1, 0, id="never had a worker"),
        pytest.param({}, None, 0, id="not scraped"),
    ],
)
def test_demand(rendering: Rendering, series: dict, requests: int | None, queue_s: int, tmp_path: Path) -> None:
    triggers = rendering.find("ScaledObject", "segue-worker-qwen")["spec"]["triggers"]
    checks = [
        {
            "expr": trigger["metadata"]["query"],
            "eval_time": "10m",
            "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
        }
        for trigger, value in zip(triggers, (requests, queue_s), strict=True)
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    (tmp_path / "test.yaml").write_text(json.dumps({"tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yaml")
