"""No request that schemathesis derives from the served OpenAPI document causes a server error.

A random body rarely satisfies the rules between its fields, such as that a chosen tool exists. When a body is refused,
the field at fault is therefore repaired and the rest is sent again, so that odd values also reach the workers.
"""

from __future__ import annotations

import asyncio
import copy
import json
import re
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import Any

import httpx2
import pytest
from hypothesis import HealthCheck, Phase, given, settings

from tests.e2e.support import TIMEOUT_S, print_log
from tests.support.deployment import Deployment, deploy

pytestmark = [pytest.mark.slow, pytest.mark.long]

MESSAGES = [{"role": "user", "content": "hi"}]
FUNCTION = {"name": "f", "parameters": {"type": "object", "properties": {"a": {"type": "integer"}}}}
VALID_BODIES: dict[str, dict[str, Any]] = {
    "/v1/chat/completions": {"messages": MESSAGES, "max_tokens": 2, "tools": [{"function": FUNCTION}]},
    "/v1/completions": {"prompt": "hi", "max_tokens": 2},
    "/v1/responses": {"input": "hi", "max_output_tokens": 2, "tools": [{"type": "function", **FUNCTION}]},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 2, "tools": [{"name": "f", "input_schema": {}}]},
}
"""For each route that generates, the values that replace refused fields. Other refused fields are removed."""
TOKEN_LIMITS = ("max_tokens", "max_completion_tokens", "max_output_tokens")
MAX_REPAIRS = 12
EXTREMES: dict[str, list[Any]] = {
    "integer": [0, -(2**63) - 1, 2**31, 2**32, 10**400],
    "number": [5e-324, 1e-44, 1e-38, 1e39, 10**400],
    "array": [[], [2**32 - 1], ["\0"]],
    "object": [{"7": 10**400}, {"const": float("nan")}, {"4294967296": 1}, {"self": 1, "messages": 1, "tools": 1}],
}
"""Values by JSON type that overflow or vanish in a proto field, or collide with a template's own variables."""
SERVER_ERROR_EVENT = re.compile(r'"(type|code)":"(server_error|api_error|internal_error|service_unavailable_error)"')


class Fuzzer:
    """Send cases and collect all server errors, so that one long run shows every kind.

    Attributes:
        document: The served OpenAPI document.
        cases: The number of generated cases by path. Repaired copies are not counted.
        served: The number of those that got status 200, possibly after repairs.
        failures: Each failed request with its response.
    """

    def __init__(self, http: httpx2.Client, model: str) -> None:
        self.document = http.get("/openapi.json").json()
        self.cases: Counter[str] = Counter()
        self.served: Counter[str] = Counter()
        self.failures: list[str] = []
        self._http = http
        self._model = model
        self._stored_ids: list[str] = []

    def run(self, total: int) -> None:
        """Run at least `total` cases, most of them valid by the schema and on the routes that generate."""
        import schemathesis  # This takes seconds, so it is not done during collection.

        config = schemathesis.Config.from_dict({"generation": {"with-security-parameters": False}})
        whole = schemathesis.openapi.from_dict(self.document, config=config)
        focused = schemathesis.openapi.from_dict(without_inert_fields(self.document), config=config)
        for result in whole.get_all_operations():
            operation = result.ok()
            path = operation.path
            method = operation.method
            if operation.body:
                # A route that generates gets a fifth of the cases. Of those, 80 % have only fields with an effect,
                # 10 % have any fields, and 10 % violate the schema.
                count = total * (0.2 if path in VALID_BODIES else 0.035)
                self._run_strategy(focused[path][method].as_strategy(), 0.8 * count)
                self._run_strategy(operation.as_strategy(), 0.1 * count)
                self._run_strategy(operation.as_strategy(schemathesis.GenerationMode.NEGATIVE), 0.1 * count)
            else:
                self._run_strategy(operation.as_strategy(), total * 0.02)
            print(f"fuzzed {path}: {self.served[path]} of {self.cases[path]} cases were served", flush=True)

    def _run_strategy(self, strategy: Any, count: float) -> None:
        @settings(max_examples=int(count) + 1, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
        @given(strategy)
        def run_case(case: Any) -> None:
            self.cases[case.path] += 1
            if self._send_with_repairs(case).status_code == 200:
                self.served[case.path] += 1

        run_case()

    def _send_with_repairs(self, case: Any) -> httpx2.Response:
        body = case.body if case.operation.body else b""
        valid = VALID_BODIES.get(case.path, {})
        if not isinstance(body, dict):
            response = self.send(case.method, case.formatted_path, body)
            if response.status_code == 404 and self._stored_ids and "{response_id}" in case.path:
                return self.send(case.method, case.path.format(response_id=self._stored_ids.pop()), body)
            return response
        replacements = {"model": self._model, "messages": MESSAGES, "prompt": "hi", "input": "hi", **valid}
        if self._stored_ids:
            replacements["previous_response_id"] = self._stored_ids[-1]
        for _ in range(MAX_REPAIRS):
            body = make_cheap(body, valid)
            response = self.send(case.method, case.formatted_path, body)
            field = field_at_fault(response)
            if field in replacements and body.get(field) != replacements[field]:
                body[field] = replacements[field]
            elif field == "tool_choice" and "tools" in valid and not body.get("tools"):
                body["tools"] = valid["tools"]
            elif field in body:
                del body[field]
            else:
                break
        return response

    def send(self, method: str, path: str, body: object) -> httpx2.Response:
        """Send one request, and record a server error in its status or in its event stream."""
        content = body if isinstance(body, bytes) else json.dumps(body, default=repr).encode()
        response = self._http.request(method, path, content=content)
        is_stream = response.headers.get("content-type", "").startswith("text/event-stream")
        if response.is_server_error or (is_stream and SERVER_ERROR_EVENT.search(response.text)):
            self.failures.append(f"{method} {path} {content!r} -> {response.text[-500:]}")
            print("server error:", self.failures[-1], flush=True)
        elif path == "/v1/responses" and response.is_success and not is_stream and response.json()["store"]:
            self._stored_ids.append(response.json()["id"])
        return response


def without_inert_fields(document: dict[str, Any]) -> dict[str, Any]:
    """Leave out unknown, metadata and unsupported fields, which would take up most of each generated body."""
    document = copy.deepcopy(document)
    for schema in document["components"]["schemas"].values():
        if "properties" in schema:
            schema["additionalProperties"] = False
            schema["properties"] = {
                name: field
                for name, field in schema["properties"].items()
                if field.keys() & {"type", "anyOf", "oneOf", "$ref"} or name in schema.get("required", ())
            }
    return document


def make_cheap(body: dict[str, Any], valid: dict[str, Any]) -> dict[str, Any]:
    """Lower the numbers that multiply the work. Numbers that should be refused are kept."""
    body = body | {name: valid[name] for name in TOKEN_LIMITS if name in valid and body.get(name) is None}
    # Some APIs clamp a token limit to the context, so even a huge one can be expensive.
    ceilings = dict.fromkeys(TOKEN_LIMITS, float("inf")) | {"n": 128, "best_of": 128}
    numbers = {name: value for name, value in body.items() if isinstance(value, int | float)}
    return body | {name: 2 for name, top in ceilings.items() if 2 < numbers.get(name, 0) <= top}


def field_at_fault(response: httpx2.Response) -> str:
    """Return the top-level field that an error names, if any. Anthropic's errors do so only in their message."""
    if not response.is_client_error:
        return ""
    error = response.json()["error"]
    if error.get("param"):
        return re.split(r"\W", error["param"])[0]
    if response.status_code == 404:
        return "model"
    match = re.search(r"(?<=')\w+|tool_choice|tools|messages", error["message"])
    return match[0] if match else "messages"


@pytest.fixture(scope="module")
async def deployment() -> AsyncIterator[Deployment]:
    """A cluster in which neither a second worker nor a restart can hide a crash."""
    async with deploy("tiny", workers=1, threads=1, restart=False, sink=print_log) as deployment:
        yield deployment
        await deployment.assert_no_leaks()


@pytest.fixture
def fuzzer(deployment: Deployment) -> Iterator[Fuzzer]:
    with httpx2.Client(
        base_url=deployment.cluster.base_url.removesuffix("/v1"),
        headers={"content-type": "application/json"},
        # Reusing an idle connection would race with the server's keep-alive timeout on a busy machine.
        limits=httpx2.Limits(max_keepalive_connections=0),
        timeout=TIMEOUT_S,
        trust_env=False,
    ) as http:
        yield Fuzzer(http, deployment.model)


@pytest.mark.parametrize("path", VALID_BODIES)
async def test_extreme_values_cause_no_server_error(fuzzer: Fuzzer, path: str) -> None:
    """Random cases rarely put one particular value into one particular field, so this tries each pair."""
    reference = fuzzer.document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"]["$ref"]
    fields = fuzzer.document["components"]["schemas"][reference.rpartition("/")[2]]["properties"]
    valid = VALID_BODIES[path] | {"model": "tiny", "tools": None}
    statuses = set()
    for name, field in fields.items():
        for alternative in field.get("anyOf", [field]):
            for value in EXTREMES.get(alternative.get("type"), ()):
                body = make_cheap(valid | {name: value}, valid)
                statuses.add((await asyncio.to_thread(fuzzer.send, "POST", path, body)).status_code)
    assert not fuzzer.failures, min(fuzzer.failures, key=len)
    # Both must occur: some of the values are legal, and the others are refused.
    assert statuses == {200, 400}


async def test_generated_requests_cause_no_server_error(fuzzer: Fuzzer, soak: bool) -> None:
    total = 10_000 if soak else 200
    await asyncio.to_thread(fuzzer.run, total)
    assert not fuzzer.failures, min(fuzzer.failures, key=len)
    assert fuzzer.cases.total() >= total
    for path in VALID_BODIES:
        assert fuzzer.served[path] > fuzzer.cases[path] / 2, f"too few cases of {path} reached a worker"
