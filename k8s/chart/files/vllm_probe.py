"""Probe the vLLM sidecar. The arguments are its port, its model, its number of ranks, and optionally the worker's port.

vLLM's /health succeeds while its engine hangs, so each rank must generate a token. A busy server would queue that
request. A ready worker therefore counts as success, because it exits when its server stops making progress.
"""

import json
import sys
from contextlib import suppress
from http.client import HTTPConnection, HTTPException


def status(port: str, path: str, body: str | None = None, rank: int | None = None) -> int:
    headers = {"Content-Type": "application/json"}
    if rank is not None:
        headers["X-data-parallel-rank"] = str(rank)
    connection = HTTPConnection("127.0.0.1", int(port), timeout=50 if body else 5)
    connection.request("POST" if body else "GET", path, body, headers)
    return connection.getresponse().status


def main(port: str, model: str, ranks: str, worker_port: str = "") -> None:
    with suppress(OSError, HTTPException):
        if worker_port and status(worker_port, "/readyz") == 200:
            return
    body = json.dumps({"model": model, "prompt": [1], "max_tokens": 1, "temperature": 0})
    for rank in range(int(ranks)):
        try:
            code = status(port, "/v1/completions", body, rank if int(ranks) > 1 else None)
        except (OSError, HTTPException) as error:
            sys.exit(f"vLLM is loading or hangs ({error})")
        if code >= 500:  # A restart would not cure any other status.
            sys.exit(f"vLLM answers with status {code}")


if __name__ == "__main__":
    main(*sys.argv[1:])
