"""Compare the vLLM engine with stock vLLM on tests/support/paper_gpu, a stand-in for GPUs that runs no kernel.

Both sides run vLLM's real scheduler on the KV cache that vLLM lays out for full-size models, and Segue's side is a real
worker. **No figure is measured on a GPU.** Counts of tokens, bytes and conversations are exact for the
assumed memory, rates are calculated from the batches, and only CPU times are measured.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.cpu import cpu_seconds
from benchmarks.support.report import progress, spread, write_report
from tests.support.paper_gpu import families, servers, workloads
from tests.support.paper_gpu.families import Family
from tests.support.paper_gpu.servers import GpuOptions, Server, Step

Figures = dict[str, Any]
StartServer = Callable[[Path, str, str], AbstractAsyncContextManager[Server]]

SIDES: dict[str, StartServer] = {"segue": servers.segue, "stock": servers.stock}
CONVERSATIONS = 20
TURNS = 4
TURN_TOKENS = 8_000
STORED_PROMPT_TOKENS = 8_200
CLIENTS = 192  # More than either server can run at once.
MEASURED_TOKENS = (20_000, 120_000)
LONG_PROMPT_TOKENS = 2_000
LONG_ANSWER_TOKENS = 6_000
SMALL_GPU_CLIENTS = 40
SMALL_GPU_REQUESTS = {"burst": 40, "sustained": 110}
SMALL_GPU_ANSWER_TOKENS = (300, 1_200)
STREAMS = 128
STREAM_TOKENS = 60
ARRIVING_ANSWER_TOKENS = (50, 250)
GRAMMAR = 'start: /[^"]*/'
STEP_S = 0.02  # Both servers compute masks while the GPU runs, so these steps must take time.


async def on_both(
    folder: Path, family: Family, flags: str, measure: Callable[[Server], Awaitable[Figures]]
) -> dict[str, Figures]:
    """Measure each side in a new server, with the family's flags and further `flags`."""
    results = {}
    for side, start in SIDES.items():
        async with start(family.write(folder), family.gpu, f"{family.flags} {flags}") as server:
            results[side] = await measure(server) | {"cache_gib": round(server.gpu.cache_bytes / 2**30, 2)}
        progress(f"{family.name}, {side}: {results[side]}")
    return results


async def conversations(folder: Path, _rounds: int) -> Figures:
    async def measure(server: Server) -> Figures:
        return {"kept": await workloads.kept_conversations(server, CONVERSATIONS, TURNS, TURN_TOKENS)}

    # DeepSeek V4's own cache would take hundreds of conversations to fill.
    small_cache = "--kv-cache-memory-bytes 4G --max-model-len 40960 --max-num-batched-tokens 1024"
    cases = {families.DEEPSEEK_V4: small_cache, families.GEMMA4: ""}
    return {family.name: await on_both(folder, family, flags, measure) for family, flags in cases.items()}


async def storage(folder: Path, _rounds: int) -> Figures:
    family = families.DEEPSEEK_V4
    async with servers.segue(family.write(folder), family.gpu, family.flags, stores=True) as server:
        prompt = workloads.text(STORED_PROMPT_TOKENS, random.Random(0))
        stored, read = await workloads.store_and_restore(server, prompt)
    return {family.name: {"stored_mib": round(stored / 2**20, 1), "read_mib": round(read / 2**20, 1)}}


async def throughput(folder: Path, _rounds: int) -> Figures:
    async def measure(server: Server) -> Figures:
        figures = await workloads.saturate(server, CLIENTS, *MEASURED_TOKENS)
        return figures | ({"preemptions": server.preemptions} if isinstance(server, servers.Segue) else {})

    cases = {families.QWEN3_32B: "--max-model-len 16384", families.QWEN3_5_27B: ""}
    return {family.name: await on_both(folder, family, flags, measure) for family, flags in cases.items()}


async def long_answer(folder: Path, _rounds: int) -> Figures:
    async def measure(server: Server) -> Figures:
        prompt = workloads.text(LONG_PROMPT_TOKENS, random.Random(0), LONG_ANSWER_TOKENS)
        return {"prefilled_tokens": await workloads.prefilled_tokens(server, prompt)}

    return {families.NEMOTRON_3.name: await on_both(folder, families.NEMOTRON_3, "", measure)}


async def small_gpu(folder: Path, _rounds: int) -> Figures:
    """Serve long answers that outgrow the little cache that Qwen3-8B leaves on a GPU of 24 GB."""

    async def measure(requests: int, server: Server) -> Figures:
        prompts = workloads.random_prompts(requests, (100, 300), SMALL_GPU_ANSWER_TOKENS, random.Random(7))
        start_s = server.gpu.clock.monotonic()
        await workloads.answer_all(server, prompts, SMALL_GPU_CLIENTS)
        rate = server.gpu.totals["generated_tokens"] / (server.gpu.clock.monotonic() - start_s)
        figures = {"tokens_per_s": round(rate), "prefilled_tokens": server.gpu.totals["prefilled_tokens"]}
        return figures | ({"preemptions": server.preemptions} if isinstance(server, servers.Segue) else {})

    family = replace(families.QWEN3_8B, gpu="RTX 4090")
    return {
        name: await on_both(folder, family, "--max-model-len auto", partial(measure, requests))
        for name, requests in SMALL_GPU_REQUESTS.items()
    }


class StepCpu(NamedTuple):
    """The CPU time for one token of each of `STREAMS` streams."""

    core_ms: float  # In the process of vLLM's engine core.
    driver_ms: float  # In this process, which has the clients and Segue's worker.


async def step_cpu_ms(server: Server, tokens: int, requests: Awaitable[object]) -> StepCpu:
    """Await requests that generate `tokens` tokens in all, and return their CPU times."""
    marks = []
    first = server.gpu.totals["generated_tokens"]

    async def mark(_step: Step) -> None:
        generated = server.gpu.totals["generated_tokens"] - first
        # The streams start and end at different times, so only the middle counts.
        if 1 / 6 <= generated / tokens <= 5 / 6:
            marks.append((generated, cpu_seconds(server.gpu.pid), cpu_seconds(os.getpid())))
        await asyncio.sleep(STEP_S)

    server.gpu.on_step = [mark]  # Keeping Segue's worker in step would cost CPU time of its own.
    await requests
    if isinstance(server, servers.Segue):
        await server.wait_idle()
    generated, core_s, driver_s = (last - first for first, last in zip(marks[0], marks[-1], strict=True))
    return StepCpu(core_ms=core_s / generated * STREAMS * 1e3, driver_ms=driver_s / generated * STREAMS * 1e3)


async def decoding_cpu_ms(server: Server, source: random.Random, grammar: str = "") -> StepCpu:
    """Measure streams that start together, and are too short to complete a chunk."""
    # The first tokens are special ones, which a grammar forbids, so the limit ends these answers.
    prompts = [workloads.text(20, source, answer_tokens=10_000) for _ in range(STREAMS)]
    answers = [server.generate(prompt, max_tokens=STREAM_TOKENS, grammar=grammar) for prompt in prompts]
    return await step_cpu_ms(server, STREAMS * STREAM_TOKENS, asyncio.gather(*answers))


async def serving_cpu_ms(server: Server, source: random.Random) -> StepCpu:
    """Measure streams that end and are replaced, with prompts of about 1,000 tokens whose chunks Segue captures."""
    prompts = workloads.random_prompts(3 * STREAMS, (500, 1_500), ARRIVING_ANSWER_TOKENS, source)
    tokens = sum(prompt[-1] - servers.STOP_TOKEN for prompt in prompts)
    return await step_cpu_ms(server, tokens, workloads.answer_all(server, prompts, STREAMS))


async def cpu(folder: Path, rounds: int) -> Figures:
    """Measure CPU time on both sides alternately. Segue captures its KV cache, but a GPU would move the bytes."""
    family = families.QWEN3_8B
    results = {}
    family.write(folder, full_vocabulary=True)
    measures: dict[str, Callable[[Server, random.Random], Awaitable[StepCpu]]] = {
        "serving": serving_cpu_ms,
        "decoding": decoding_cpu_ms,
        "grammars": partial(decoding_cpu_ms, grammar=GRAMMAR),
    }
    async with (
        servers.segue(folder, family.gpu, "", stores=True, options=GpuOptions(moves_bytes=False)) as segue,
        servers.stock(folder, family.gpu, "") as stock,
    ):
        for name, measure in measures.items():
            objects_before = len(segue.store.objects)
            times = []
            for number in range(rounds):
                seed = f"{name} {number}"
                times.append([await measure(server, random.Random(seed)) for server in (segue, stock)])
            results[name] = {
                "captured_objects": len(segue.store.objects) - objects_before,
                "segue_host_ms": spread(ours.core_ms for ours, _ in times),
                # Stock's counterpart of the worker is its API server, which does not run here.
                "segue_worker_ms": spread(ours.driver_ms for ours, _ in times),
                "stock_core_ms": spread(theirs.core_ms for _, theirs in times),
                "host_ratio": spread(ours.core_ms / theirs.core_ms for ours, theirs in times),
                "host_and_worker_ratio": spread(sum(ours) / theirs.core_ms for ours, theirs in times),
            }
    return results


CASES = {case.__name__: case for case in (conversations, storage, throughput, long_answer, small_gpu, cpu)}


async def run(cases: list[str], rounds: int) -> Figures:
    results = {}
    for name in cases:
        with tempfile.TemporaryDirectory() as folder:
            results[name] = await CASES[name](Path(folder), rounds)
        progress(f"{name}: {results[name]}")
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=5, help="of the CPU times; default: %(default)s")
    args = parser.parse_args()
    with servers.shared_imports():
        results = asyncio.run(run(args.cases, args.rounds))
    write_report("gpu_parity", {"device": "a paper GPU; nothing was measured on a real one", **results})


if __name__ == "__main__":
    main()
