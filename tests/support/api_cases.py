"""Requests that real clients send or that broke other servers, as checks for a cluster with any engine.

Each line of the `*_cases.jsonl` files has a request, its expected `status`, and `why` it matters. `after` names a case
that must run first. `check` is a Python expression over `r` (the JSON response, or a stream's list of events), `h` (the
headers) and `page_size`. The cluster must serve `MODEL` with its full context of 8,192 tokens.
"""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.deployment import Deployment

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_FILES = [Path(__file__).with_name(f"{kind}_cases.jsonl") for kind in ("api", "agent", "report")]
_LINES = [line for path in _FILES for line in path.read_text(encoding="utf-8").splitlines()]
CASES = {case["name"]: case for case in map(json.loads, _LINES)}


async def check_case(deployment: Deployment, name: str, page_size: int) -> None:
    """Run one case. `page_size` is the number of tokens in a page (vLLM: block) of the engine's KV cache."""
    case = CASES[name]
    if "after" in case:
        await check_case(deployment, case["after"], page_size)
    response = await deployment.http.request(
        case.get("method", "POST"),
        deployment.cluster.base_url.removesuffix("/v1") + case["path"],
        # The client's own encoder would refuse a lone surrogate.
        content=json.dumps(case["body"] | {"model": deployment.model}) if case.get("body") else None,
        headers={"content-type": "application/json"} | case.get("headers", {}),
    )
    context = f"{case['why']}\n{response.text}"
    assert response.status_code == case["status"], context
    if response.headers["content-type"].startswith("text/event-stream"):
        *events, last = (event.partition("data: ")[2] for event in response.text.strip().split("\n\n"))
        assert last == "[DONE]", context
        result = [json.loads(event) for event in events]
    else:
        result = response.json()
    names = {"r": result, "h": response.headers, "page_size": page_size, "json": json}
    assert eval(case.get("check", "True"), names), f"{case['check']}\n{context}"
