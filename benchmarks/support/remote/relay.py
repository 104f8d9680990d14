"""Measure the CPU time for which a remote engine relays a token, in a process of its own.

The process imports the engine from a given checkout, so that two commits can be measured in turns by the same code.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import uvloop
from tokenizers import Tokenizer

import segue_worker
from benchmarks.support.remote import token_source
from benchmarks.support.remote.runner import TINY_STOP_IDS, Runner, new_request, remote_runner
from segue.protocol.common import GenerationRequest, Sampling
from tests.support.paths import REPO_ROOT

_TOKENS = 100
_WARM_UP_TOKENS = 3
_STEP_S = 0.05


class RelayCost(NamedTuple):
    """The cost of one batch of streams. An event with several tokens makes each of them cheaper."""

    cpu_s_per_token: float
    tokens_per_event: float


async def measure_checkout(checkout: Path, model: Path, streams: int, grammar: str) -> dict[str, RelayCost]:
    """Run each case once on the engine of `checkout`. `grammar` must allow a JSON string."""
    python_path = os.pathsep.join(str(checkout / part) for part in ("libs", "services/worker"))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", __name__, checkout, model, str(streams), grammar),
        stdout=asyncio.subprocess.PIPE,
        cwd=REPO_ROOT,
        env=os.environ | {"PYTHONPATH": python_path},
    )
    output, _ = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"the engine of {checkout} could not be measured")
    return {name: RelayCost(*cost) for name, cost in json.loads(output.splitlines()[-1]).items()}


async def _run_batch(
    runner: Runner, source: asyncio.subprocess.Process, request: GenerationRequest, streams: int
) -> RelayCost:
    """The source sends nothing until it has all the requests, so their cost is not counted."""
    assert source.stdin is not None and source.stdout is not None
    source.stdin.write(f"{streams} {_STEP_S}\n".encode())
    await source.stdout.readline()
    runner.first_token_cpu_s = None
    answers = await asyncio.gather(*(runner.generate(request) for _ in range(streams)))
    assert runner.first_token_cpu_s is not None
    cpu_s = time.process_time() - runner.first_token_cpu_s
    tokens = sum(len(answer.tokens) for answer in answers)
    return RelayCost(cpu_s / tokens, tokens_per_event=tokens / sum(answer.events for answer in answers))


async def _run_cases(model: str, streams: int, grammar: str) -> dict[str, RelayCost]:
    tokenizer = Tokenizer.from_file(f"{model}/tokenizer.json")
    prompt = tokenizer.encode('"' + " a" * (_TOKENS - 1), add_special_tokens=False).ids
    text = new_request(prompt, len(prompt), Sampling(), TINY_STOP_IDS)
    string = replace(text, sampling=Sampling(grammar=grammar))
    cases = {
        "text": (text, streams),
        "json": (string, streams),
        "text_on_all_ranks": (text, streams * token_source.RANKS),
        "json_on_all_ranks": (string, streams * token_source.RANKS),
    }
    pipe = asyncio.subprocess.PIPE
    source = await asyncio.create_subprocess_exec(
        sys.executable, "-m", token_source.__name__, model, stdin=pipe, stdout=pipe
    )
    try:
        assert source.stdout is not None
        async with remote_runner((await source.stdout.readline()).decode().strip()) as runner:
            warm_up = new_request(prompt[:_WARM_UP_TOKENS], _WARM_UP_TOKENS, string.sampling, TINY_STOP_IDS)
            await _run_batch(runner, source, warm_up, streams)
            gc.freeze()  # A worker does this too, once it has started.
            return {name: await _run_batch(runner, source, *case) for name, case in cases.items()}
    finally:
        if source.returncode is None:
            source.kill()
        await source.wait()


def _main(checkout: str, model: str, streams: str, grammar: str) -> None:
    if not Path(segue_worker.__file__).is_relative_to(Path(checkout, "services")):
        sys.exit(f"{checkout} is not a checkout of Segue")
    print(json.dumps(uvloop.run(_run_cases(model, int(streams), grammar))))


if __name__ == "__main__":
    _main(*sys.argv[1:])
