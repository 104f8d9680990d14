"""The load generator `guidellm`."""

import json
import subprocess
import sys
from pathlib import Path

REQUESTS = 4
OUTPUT_TOKENS = 16


def test_run_completes(server: str, tmp_path: Path) -> None:
    options = [
        f"--backend=kind=openai_http,target={server}",
        "--profile=kind=synchronous",
        # guidellm signals its shutdown before it queues the last result, and can lose that one on a busy machine.
        f"--constraint=kind=max_requests,count={REQUESTS + 1}",
        f"--data=kind=synthetic_text,prompt_tokens=32,output_tokens={OUTPUT_TOKENS}",
    ]
    subprocess.run([sys.executable, "-m", "guidellm", "run", *options], cwd=tmp_path, check=True)
    (benchmark,) = json.loads((tmp_path / "benchmarks.json").read_text())["benchmarks"]
    requests = benchmark["requests"]
    assert not requests["errored"]
    assert not requests["incomplete"]
    assert len(requests["successful"]) >= REQUESTS
    assert {request["output_tokens"] for request in requests["successful"]} == {OUTPUT_TOKENS}
