"""The queries that KEDA is given, evaluated by promtool. KEDA itself does not run.

`tests/e2e/test_autoscaling.py` runs them on the metrics of real services.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from k8s.render import render
from tests.k8s.rendering import Object, Rendering
from tests.support.prometheus import needs_prometheus, promtool

SCRAPED = {'segue_ingress_requests_in_flight{namespace="segue"}': "0+0x10"}


@pytest.fixture(scope="module")
def rendering() -> Rendering:
    models = {
        "qwen": {"name": "a", "scaling": {"min": 0}},
        "adapters": {"source": "tiny", "name": "org/b.1", "scaling": {"max": 2, "otherNames": ["sql.v1", "c++|(x)"]}},
    }
    return Rendering(render("production", {"models": models}))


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
    scaler = rendering.find("ScaledObject", "segue-worker-qwen")["spec"]
    assert (scaler["minReplicaCount"], scaler["maxReplicaCount"]) == (0, 8)
    assert "replicas" not in rendering.find(scaler["scaleTargetRef"]["kind"], scaler["scaleTargetRef"]["name"])["spec"]


def test_the_pace_of_scaling_can_be_set() -> None:
    own = {"busySeconds": 0, "up": {"workers": "100%"}, "down": {"seconds": 60}}
    values = {
        "worker": {"scaling": {"up": {"seconds": 15}, "down": {"workers": 3}}},
        "models": {"qwen": {"scaling": own}},
    }
    scaler = Rendering(render("production", values)).find("ScaledObject", "segue-worker-qwen")
    assert scaler["spec"]["advanced"]["horizontalPodAutoscalerConfig"]["behavior"] == {
        "scaleUp": {
            "stabilizationWindowSeconds": 0,
            "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}],
        },
        "scaleDown": {
            "stabilizationWindowSeconds": 900,
            "policies": [{"type": "Pods", "value": 3, "periodSeconds": 60}],
        },
    }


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
        pytest.param(model("a", in_flight=3), 3, 0, id="waiting without a worker"),
        pytest.param(model("a", admitted_per_s=4), 1, 0, id="short requests between scrapes"),
        # 40 in flight, plus 15 for each request that is shed per second, plus 1 because there is any traffic.
        pytest.param(model("a", in_flight=40, shed_per_s=2, queue_s=9), 71, 9, id="shedding"),
        pytest.param(SCRAPED, 1, 0, id="never had a worker"),
        pytest.param({}, None, 0, id="not scraped"),
    ],
)
def test_demand(rendering: Rendering, series: dict, requests: int | None, queue_s: int, tmp_path: Path) -> None:
    assert_demand(rendering.find("ScaledObject", "segue-worker-qwen"), series, requests, queue_s, tmp_path)


@needs_prometheus
@pytest.mark.parametrize(
    ("series", "requests", "queue_s"),
    [
        pytest.param(model("org/b.1") | model("sql.v1"), 0, 0, id="idle, and one adapter is not listed"),
        pytest.param(model("org/b.1") | model("sql.v1", in_flight=3), 3, 0, id="only an adapter is in use"),
        pytest.param(
            model("org/b.1", in_flight=2, queue_s=9) | model("sql.v1", in_flight=3) | model("c++|(x)", in_flight=4),
            9,
            9,
            id="all names add up",
        ),
        pytest.param(model("org/b.1") | model("sql.v1", shed_per_s=2), 31, 0, id="an adapter's requests are shed"),
        pytest.param(
            model("org/b.1")
            | model("org/b-1", in_flight=1, queue_s=9)
            | model("sql-v1", in_flight=2)
            | model("sql.v10", in_flight=4)
            | model("x", in_flight=8),
            0,
            0,
            id="similar names",
        ),
        pytest.param(model("sql.v1"), 1, 0, id="the base model was renamed and never had a worker"),
        pytest.param({}, None, 0, id="not scraped"),
    ],
)
def test_demand_with_adapters(
    rendering: Rendering, series: dict, requests: int | None, queue_s: int, tmp_path: Path
) -> None:
    assert_demand(rendering.find("ScaledObject", "segue-worker-adapters"), series, requests, queue_s, tmp_path)


def assert_demand(scaler: Object, series: dict, requests: int | None, queue_s: int, tmp_path: Path) -> None:
    """Assert the values of a ScaledObject's two queries. None stands for an empty result."""
    triggers = scaler["spec"]["triggers"]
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
