"""Run the choices of one API request on the cluster, detokenize their output and record their latency."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from libs.contracts.segue.v1.common_pb2 import GenerationRequest
from libs.service import telemetry
from services.ingress.errors import ApiError
from services.ingress.metrics import RequestMetrics
from services.ingress.text.output import OutputText
from services.ingress.upstream.progress import TokenBatch
from services.ingress.upstream.router_client import GenerationResult, RouterClient


@dataclass(frozen=True)
class Choice:
    """One entry of a response's `choices`: its router request and the text generated so far."""

    request: GenerationRequest
    output: OutputText
    spliced_tokens: int = 0
    """Leading prompt ids that came from the token cache instead of the tokenizer."""


@dataclass(frozen=True)
class FinishedChoice:
    """A choice after generation. Times are measured at the ingress, from the submission to a router."""

    choice: Choice
    result: GenerationResult
    ttft_ms: float
    total_ms: float

    @property
    def prompt_tokens(self) -> int:
        return len(self.choice.request.tokens)

    @property
    def cached_tokens(self) -> int:
        """Prompt tokens whose KV cache was reused."""
        usage = self.result.usage
        return 0 if usage is None else min(usage.cached_tokens, self.prompt_tokens)

    @property
    def completion_tokens(self) -> int:
        """Generated tokens, up to and including the one that triggered a stop."""
        return len(self.choice.output.ids)


async def generate_choices(
    client: RouterClient,
    choices: Sequence[Choice],
    metrics: RequestMetrics,
    on_text: Callable[[int, str], Awaitable[None]] | None = None,
) -> list[FinishedChoice]:
    """Generate all choices concurrently. The first failure cancels the others.

    Args:
        client: The connection to the routers.
        choices: The choices to generate. The result has the same order.
        metrics: Receives latencies and token counts.
        on_text: Called with a choice's index and its new text. Calls never overlap, and exceptions propagate.

    Raises:
        ApiError: If the cluster rejects or fails a choice.
    """
    lock = asyncio.Lock()

    async def emit(index: int, text: str) -> None:
        if text and on_text is not None:
            async with lock:
                await on_text(index, text)

    try:
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(_generate(client, choice, metrics, partial(emit, index)))
                for index, choice in enumerate(choices)
            ]
    except BaseExceptionGroup as failures:
        api_errors = (error for error in failures.exceptions if isinstance(error, ApiError))
        raise next(api_errors, failures.exceptions[0]) from None
    return [task.result() for task in tasks]


async def _generate(
    client: RouterClient, choice: Choice, metrics: RequestMetrics, emit: Callable[[str], Awaitable[None]]
) -> FinishedChoice:
    clock = asyncio.get_running_loop().time
    started_at = last_token_at = clock()
    first_token_at: float | None = None

    async def on_tokens(batch: TokenBatch) -> bool:
        nonlocal first_token_at, last_token_at
        now = clock()
        if first_token_at is None:
            first_token_at = now
            metrics.ttft.observe(now - started_at)
        else:
            metrics.inter_token.observe((now - last_token_at) / len(batch.tokens))
        last_token_at = now
        await emit(choice.output.feed(batch.tokens))
        # Workers never see text, so the ingress must cancel the request when a stop string matches.
        return choice.output.stop_string is None

    with telemetry.span("generate", {"segue.request_id": choice.request.request_id}) as span:
        choice.request.trace.traceparent, choice.request.trace.tracestate = telemetry.inject()
        result = await client.generate(choice.request, on_tokens)
        await emit(choice.output.finish())
        span.set_attribute("segue.generated_tokens", len(choice.output.ids))
        span.set_attribute("segue.routers", result.routers_used)
    finished = FinishedChoice(
        choice,
        result,
        ttft_ms=1_000 * ((first_token_at or clock()) - started_at),
        total_ms=1_000 * (clock() - started_at),
    )
    metrics.counters.prompt_tokens += finished.prompt_tokens
    metrics.counters.cached_tokens += finished.cached_tokens
    metrics.counters.completion_tokens += finished.completion_tokens
    return finished
