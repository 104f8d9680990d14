"""The liveness probe of the vLLM sidecar.

Loading has no time limit, so the probe succeeds until /health has answered once, which a file then records.
/health also succeeds while the engine hangs, so from then on each rank must generate a token. A busy server would queue
that request. A ready worker therefore counts as success, because it exits when its server stops making progress.
"""

import json
import sys
from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path


def status(port: str, path: str, body: str | None = None, rank: int | None = None) -> int:
    headers = {"Content-Type": "application/json"}
    if rank is not None:
        headers["X-data-parallel-rank"] = str(rank)
    connection = HTTPConnection("127.0.0.1", int(port), timeout=50 if body else 5)
    connection.request("POST" if body else "GET", path, body, headers)
    return connection.getresponse().status


def succeeds(port: str, path: str) -> bool:
    with suppress(OSError, HTTPException):
        return status(port, path) == 200
    return False


def main(loaded_file: str, port: str, worker_port: str, model: str, ranks: str) -> None:
    if not Path(loaded_file).exists():
        if succeeds(port, "/health"):
            Path(loaded_file).touch()
        return
    if succeeds(worker_port, "/readyz"):
        return
    body = json.dumps({"model": model, "prompt": [1], "max_tokens": 1, "temperature": 0})
    for rank in range(int(ranks)):
        try:
            code = status(port, "/v1/completions", body, rank if int(ranks) > 1 else None)
        except (OSError, HTTPException) as error:
            sys.exit(f"vLLM does not answer ({error})")
        if code >= 500:  # A restart would not cure any other status.
            sys.exit(f"vLLM answers with status {code}")


if __name__ == "__main__":
    main(*sys.argv[1:])
