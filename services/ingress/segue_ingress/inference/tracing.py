"""The span of one inference request, in OpenTelemetry's semantic conventions for generative AI (docs/monitor.md).

It records parameters and counts, never text. Stop sequences are left out too, although the conventions name them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

from opentelemetry.trace import Span, SpanKind

from segue.service import telemetry
from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.messages import Conversation
from segue_ingress.errors import ApiError
from segue_ingress.inference.events import Finished
from segue_ingress.inference.request import InferenceRequest

_SAMPLING_PARAMETERS = ("temperature", "top_p", "top_k", "presence_penalty", "frequency_penalty")


def inference_span(
    request: InferenceRequest, model: str, response_id: str, *, stream: bool
) -> AbstractContextManager[Span]:
    """Run a block in the span that covers all of a request's choices and attempts."""
    return _recorded_span(request, model, response_id, stream=stream) if telemetry.is_enabled() else telemetry.NO_SPAN


@contextmanager
def _recorded_span(request: InferenceRequest, model: str, response_id: str, *, stream: bool) -> Iterator[Span]:
    operation = "chat" if isinstance(request.input, Conversation) else "text_completion"
    attributes: dict[str, str | bool | int | float] = {
        "gen_ai.operation.name": operation,
        "gen_ai.provider.name": "segue",
        "gen_ai.request.model": model,
        "gen_ai.request.stream": stream,
        "gen_ai.request.choice.count": request.n,
        "gen_ai.output.type": "json" if isinstance(request.constraint, JsonSchema) else "text",
        "gen_ai.response.model": model,
        "gen_ai.response.id": response_id,
    }
    parameters = {name: request.sampling.get(name) for name in _SAMPLING_PARAMETERS}
    parameters |= {"max_tokens": request.max_tokens, "seed": request.seed}
    for name, value in parameters.items():
        # A seed can exceed OTLP's signed 64-bit integers, and the exporter would log an error.
        if value is not None and -(2**63) <= value < 2**63:
            attributes[f"gen_ai.request.{name}"] = value

    with telemetry.span(f"{operation} {model}", attributes, kind=SpanKind.CLIENT) as span:
        try:
            yield span
        except BaseException as error:
            error_type = (error.code or error.type) if isinstance(error, ApiError) else type(error).__name__
            span.set_attribute("error.type", error_type)
            raise


def record_response(span: Span, finished: Sequence[Finished], choices_per_prompt: int, *, stream: bool) -> None:
    """Add the finish reasons and token counts. As in a response's `usage`, each prompt counts once."""
    if not span.is_recording():
        return
    by_prompt = [finished[start : start + choices_per_prompt] for start in range(0, len(finished), choices_per_prompt)]
    # A prompt's later choices reuse the KV cache of its first, so the smallest hit is the prompt's own.
    cached_tokens = sum(min(choice.cached_tokens for choice in choices) for choices in by_prompt)
    span.set_attributes(
        {
            "gen_ai.response.finish_reasons": [choice.finish_reason for choice in finished],
            "gen_ai.usage.input_tokens": sum(choices[0].prompt_tokens for choices in by_prompt),
            "gen_ai.usage.cache_read.input_tokens": cached_tokens,
            "gen_ai.usage.output_tokens": sum(choice.completion_tokens for choice in finished),
            "gen_ai.usage.reasoning.output_tokens": sum(choice.reasoning_tokens for choice in finished),
        }
    )
    if stream:
        first_token_ms = min(choice.details["ttft_ms"] for choice in finished)
        span.set_attribute("gen_ai.response.time_to_first_chunk", first_token_ms / 1_000)
