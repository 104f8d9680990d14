"""The metrics of all four services follow the Prometheus naming rules that `promtool check metrics` enforces."""

from __future__ import annotations

import re
from collections.abc import Iterator

import httpx
import pytest

from tests.e2e.support import random_prompt
from tests.support.deployment import Deployment

ABBREVIATED_UNIT = r"s|ms|us|ns|sec|b|kb|mb|gb|tb|pb|m|h|d"
DERIVED_UNIT = r"(nano|micro|milli|kilo|kibi|mega|mebi|giga|gibi)(seconds|bytes)|minutes|hours|days|weeks|bits"


def violations(name: str, kind: str) -> Iterator[str]:
    if not re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)*", name):
        yield "use snake_case"
    if name.endswith("_total") != (kind == "counter"):
        yield "counters, and only counters, end in _total"
    if name.endswith(("_bucket", "_count", "_sum")):
        yield "the suffix is reserved for histogram and summary samples"
    if re.search(rf"_({ABBREVIATED_UNIT}|{DERIVED_UNIT})(_|$)", name):
        yield "use a base unit, spelled out"
    if re.search(r"_(counter|gauge|histogram|summary)(_|$)", name):
        yield "leave the type out of the name"


@pytest.mark.parametrize("name", ["pages_total", "queue_ms", "age_hours", "pages_count", "freePages", "pages_gauge"])
def test_bad_gauge_names_are_detected(name: str) -> None:
    assert len(list(violations(name, "gauge"))) == 1


async def test_every_service_follows_the_naming_rules(deployment: Deployment) -> None:
    await deployment.api.complete(random_prompt(20, seed=1), 2)  # Some metrics appear with the first request.
    urls = deployment.cluster.metrics_urls | {"worker": next(iter(deployment.cluster.workers.values())).metrics_url}
    kinds: dict[str, str] = {}
    async with httpx.AsyncClient(trust_env=False, timeout=60) as http:
        for url in urls.values():
            # Not prometheus_client's parser: it repairs counter names.
            kinds.update(re.findall(r"^# TYPE (segue_\S+) (\S+)$", (await http.get(url)).text, re.MULTILINE))
    assert {name.split("_")[1] for name in kinds} >= {"catalog", "ingress", "router", "worker"}
    assert [(name, rule) for name, kind in kinds.items() for rule in violations(name, kind)] == []
