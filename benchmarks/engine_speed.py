"""Compare a worker's decode and prefill speed on the CPU with a plain transformers forward pass.

The two take turns on the same prompts. The worker's times include scheduling, paging, sampling and event delivery.
A `relative_speed` above 1 means that the worker is faster.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, DynamicCache, PreTrainedModel

from benchmarks.support.report import spread, write_report
from cli.embedded.models import DEMO_MODEL, default_cache
from services.worker.models.source import resolve
from tests.services.worker.exactness.model_worker import ModelWorker, run_worker
from tests.support.prompts import PromptGenerator


async def time_worker(worker: ModelWorker, prompts: list[list[int]], steps: int) -> tuple[float, list[int]]:
    """Return the seconds per decode step, or to the first token if `steps` is 0, and the last prompt's output."""
    # Earlier prompts start decoding sooner, so they get extra tokens to keep the batch full until the last one ends.
    others = [worker.submit(prompt, steps + 4) for prompt in prompts[:-1]]
    turn = await worker.submit(prompts[-1], steps + 1)
    await asyncio.gather(*others)
    first_s, last_s = turn.token_times_s[0], turn.token_times_s[-1]
    return (last_s - first_s) / steps if steps else first_s - turn.submitted_s, turn.output


@torch.inference_mode()
def time_transformers(model: PreTrainedModel, prompts: list[list[int]], steps: int) -> tuple[float, list[int]]:
    """Measure the same as `time_worker`."""
    cache, ids = DynamicCache(config=model.config), torch.tensor(prompts)
    times_s, output = [time.perf_counter()], []
    for _ in range(steps + 1):
        ids = model(input_ids=ids, cache=cache, use_cache=True, logits_to_keep=1).logits.argmax(dim=-1)
        output.append(int(ids[-1]))
        times_s.append(time.perf_counter())
    return (times_s[-1] - times_s[1]) / steps if steps else times_s[1] - times_s[0], output


async def measure(folder: Path, threads: int, rounds: int) -> dict[str, object]:
    torch.set_num_threads(threads)
    baseline = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, attn_implementation="sdpa").eval()
    text, results = PromptGenerator(folder, seed=5), {}
    cases = {"decode_1_lane": (1, 64, 8), "decode_8_lanes": (8, 64, 8), "prefill_1000_tokens": (1, 1_000, 0)}
    async with run_worker(folder, threads=threads) as worker:
        await time_worker(worker, [text.prompt(64)], 2)  # Warm up both sides.
        time_transformers(baseline, [text.prompt(64)], 2)
        for name, (lanes, length, steps) in cases.items():
            times_s, same_output = [], True
            for _ in range(rounds):
                prompts = [text.prompt(length) for _ in range(lanes)]
                worker_s, output = await time_worker(worker, prompts, steps)
                baseline_s, expected = time_transformers(baseline, prompts, steps)
                times_s.append((worker_s, baseline_s))
                same_output &= output == expected
            results[name] = {
                "worker_ms": spread(worker_s * 1e3 for worker_s, _ in times_s),
                "transformers_ms": spread(baseline_s * 1e3 for _, baseline_s in times_s),
                "relative_speed": spread(baseline_s / worker_s for worker_s, baseline_s in times_s),
                "same_output": same_output,
            }
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=DEMO_MODEL)
    parser.add_argument("--threads", type=int, default=torch.get_num_threads())
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    folder = resolve(args.model, default_cache(), lambda *_: None)
    write_report("engine_speed", vars(args) | asyncio.run(measure(folder, args.threads, args.rounds)))


if __name__ == "__main__":
    main()
