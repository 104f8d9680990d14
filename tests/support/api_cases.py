"""Requests that real clients send or that broke other servers, as checks for a cluster with any engine.

Each line of the `*_cases.jsonl` files has a request, its expected `status`, and `why` it matters. `after` names a case
that must run first. `check` is a Python expression over `r` (the JSON response, or a stream's list of events), `h` (the
headers) and `page_size`. For `CASES`, the cluster must serve `MODEL` with its full context of 8,192 tokens.
`GRANITE_CASES` and `SMOLLM3_CASES` need those models, in float32, and `IMAGE_CASES` need SmolVLM-256M.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.deployment import Deployment

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def _read_cases(*kinds: str) -> dict[str, Any]:
    files = [Path(__file__).with_name(f"{kind}_cases.jsonl") for kind in kinds]
    lines = [line for path in files for line in path.read_text(encoding="utf-8").splitlines()]
    return {case["name"]: case for case in map(json.loads, lines)}


CASES = _read_cases("api", "agent", "report")
GRANITE_CASES = _read_cases("granite")
SMOLLM3_CASES = _read_cases("smollm3")
IMAGE_CASES = _read_cases("image")
_ALL_CASES = CASES | GRANITE_CASES | SMOLLM3_CASES | IMAGE_CASES


async def check_case(deployment: Deployment, name: str, page_size: int) -> None:
    """Run one case. `page_size` is the number of tokens in a page (vLLM: block) of the engine's KV cache."""
    case = _ALL_CASES[name]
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
