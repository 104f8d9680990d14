"""Every alert has a unit test and a runbook entry, and the production preset ships the alerts and the dashboard."""

from __future__ import annotations

import re

import pytest
import yaml

from k8s.render import render
from tests.k8s.rendering import Rendering, preset
from tests.support.paths import REPO_ROOT
from tests.support.prometheus import ALERTS, DASHBOARD, alert_rules, needs_prometheus, promtool

UNIT_TESTS = REPO_ROOT / "tests/k8s/alerts_test.yaml"


@pytest.mark.slow
@needs_prometheus
def test_promtool_accepts_the_alerts_and_their_unit_tests() -> None:
    promtool("check", "rules", "--lint-fatal", ALERTS)
    promtool("test", "rules", UNIT_TESTS)


def test_every_alert_is_tested_quiet_and_firing() -> None:
    checks = [check for test in yaml.safe_load(UNIT_TESTS.read_text())["tests"] for check in test["alert_rule_test"]]
    tested = {(check["alertname"], bool(check.get("exp_alerts"))) for check in checks}
    assert tested == {(name, firing) for name in alert_rules() for firing in (False, True)}


def test_every_alert_links_to_its_runbook_entry() -> None:
    entries = re.findall(r"^## (Segue\w+)$", (REPO_ROOT / "docs/runbook.md").read_text(), re.MULTILINE)
    links = {name: rule["annotations"]["runbook"] for name, rule in alert_rules().items()}
    assert links == {name: f"docs/runbook.md#{name.lower()}" for name in entries}


def test_production_ships_the_alerts_and_the_dashboard() -> None:
    rendering = preset("production")
    (rule,) = rendering.of_kind("PrometheusRule")
    assert rule["spec"] == yaml.safe_load(ALERTS.read_text()), "run `make manifests`"
    dashboard = rendering.find("ConfigMap", "segue-grafana-dashboard")
    assert dashboard and dashboard["data"] == {"segue.json": DASHBOARD.read_text()}


def test_the_alert_for_a_model_without_workers_allows_for_a_cold_start_only_with_scaling_to_zero() -> None:
    rendering = Rendering(render("production", {"models": {"qwen": {"scaling": {"min": 0}}}}))
    (rule,) = rendering.of_kind("PrometheusRule")
    waits = {
        alert["alert"]: alert["for"] for group in rule["spec"]["groups"] for alert in group["rules"] if "for" in alert
    }
    assert (waits["SegueModelHasNoWorkers"], alert_rules()["SegueModelHasNoWorkers"]["for"]) == ("25m", "6m")
