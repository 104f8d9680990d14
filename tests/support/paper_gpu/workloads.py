"""What the tests and the benchmark `gpu_parity` run on a paper GPU. Both servers get the same requests."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from tests.support.paper_gpu.servers import STOP_TOKEN, Segue, Server, Step


def text(length: int, source: random.Random, answer_tokens: int = 1) -> list[int]:
    """Return `length` tokens that no other text begins with, and to which the model gives an answer of that length."""
    return [*source.choices(range(10, 40_000), k=3), *[11] * (length - 4), STOP_TOKEN + answer_tokens]


async def checked_answer(server: Server, prompt: Sequence[int]) -> list[int]:
    """Return the answer to a prompt that ends with a `text`, and check that it has lost or repeated no token."""
    answer = await server.generate(prompt)
    expected = list(range(prompt[-1] - 1, STOP_TOKEN - 1, -1))
    assert answer == expected, f"got {len(answer)} tokens that end with {answer[-4:]}, instead of {len(expected)}"
    return answer


async def prefilled_tokens(server: Server, prompt: Sequence[int]) -> int:
    """Run one request alone, and return how many tokens the GPU has prefilled for it."""
    before = server.gpu.totals["prefilled_tokens"]
    await checked_answer(server, prompt)
    return server.gpu.totals["prefilled_tokens"] - before


async def kept_conversations(server: Server, count: int, turns: int, turn_tokens: int) -> int:
    """Hold `count` conversations one after another, and return how many can then continue from the GPU's cache.

    The latest continues first, and the first miss ends the count, because its prefill evicts others.
    """
    source = random.Random(1)
    conversations = []
    for _ in range(count):
        conversations.append(history := [])
        for _ in range(turns):
            history += text(turn_tokens - 4, source, answer_tokens=4)
            history += await server.generate(history)
    for kept, history in enumerate(reversed(conversations)):
        if await prefilled_tokens(server, history + text(8, source)) > turn_tokens // 2:
            return kept
    return count


async def store_and_restore(server: Segue, prompt: Sequence[int]) -> tuple[int, int]:
    """Answer a prompt, and answer it again from storage. Return the bytes stored, and the bytes that were read."""
    await server.generate(prompt)
    await server.erase_device()
    stored_bytes = sum(len(view.data) for view in server.store.objects.values())
    await server.generate(prompt, restore=True)
    return stored_bytes, sum(len(view.data) for view in server.store.read)


async def saturate(server: Server, clients: int, first_token: int, last_token: int) -> dict[str, float]:
    """Keep the queue full of unshared prompts of about 1,000 tokens, with answers of about 250.

    Returns:
        The calculated rate, the mean batch, and the tokens prefilled for each generated one, over the steps that
        generate the server's output from `first_token` to `last_token`.
    """
    source = random.Random(2)
    total = Counter[str]()
    times_s = []

    async def measure(step: Step) -> None:
        if first_token < server.gpu.totals["generated_tokens"] <= last_token:
            total.update(steps=1, generated=step.generated_tokens, prefilled=step.prefilled_tokens)
            times_s.append(server.gpu.clock.monotonic())
        elif not total:
            times_s[:] = [server.gpu.clock.monotonic()]

    def prompts() -> Iterator[list[int]]:
        while True:
            yield text(source.randint(500, 1_500), source, answer_tokens=source.randint(50, 450))

    server.gpu.on_step.append(measure)
    await _serve_until(server, prompts(), clients, lambda: server.gpu.totals["generated_tokens"] >= last_token)
    return {
        "tokens_per_s": round(total["generated"] / (times_s[-1] - times_s[0])),
        "batch": round(total["generated"] / total["steps"], 1),
        "prefilled_per_token": round(total["prefilled"] / total["generated"], 2),
    }


def random_prompts(
    count: int, prompt_tokens: tuple[int, int], answer_tokens: tuple[int, int], source: random.Random
) -> list[list[int]]:
    """Return unshared prompts, whose lengths and those of their answers are spread evenly over these ranges."""
    return [text(source.randint(*prompt_tokens), source, source.randint(*answer_tokens)) for _ in range(count)]


async def answer_all(server: Server, prompts: Sequence[Sequence[int]], clients: int) -> None:
    """Answer the prompts in their order, `clients` at a time."""
    remaining = iter(prompts)

    async def client() -> None:
        for prompt in remaining:
            await checked_answer(server, prompt)

    await asyncio.gather(*(client() for _ in range(clients)))


async def _serve_until(server: Server, prompts: Iterator[list[int]], clients: int, done: Callable[[], bool]) -> None:
    async def client() -> None:
        while not done():
            await checked_answer(server, next(prompts))

    tasks = [asyncio.create_task(client()) for _ in range(clients)]
    try:
        await next(asyncio.as_completed(tasks))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
