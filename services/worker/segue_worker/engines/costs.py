"""Learn prefill and decode costs from measured step times, and predict how long a new request would wait.

Routers choose workers by these numbers. The estimates lean low on purpose: a worker that looks too fast gets requests
and is corrected, but one that looks too slow gets none and is never measured again.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace

from segue.protocol.messages import DecodeCost, PrefillCost

_SMOOTHING = 0.1  # Fraction of the history that a sample of weight 1 replaces.
_OUTLIER_FACTOR = 2.0  # Samples are capped at this multiple of the mean, in case the thread was descheduled.
_INITIAL_SAMPLES = 8  # Until an estimate has this many samples, large steps can only lower it.
_LARGE_STEP_WEIGHT = 0.5
_FULL_WEIGHT_TOKENS = 256  # Smaller prefill steps are mostly fixed overhead, so they count for less.
_SMALLEST_BUCKET = 256
_MIN_PREFILL_FRACTION = 0.1
_MAX_TOKEN_GAP_MS = 200.0
_MIN_STEP_PREFILL_TOKENS = 48  # Matrix products with fewer rows waste much of the device's throughput.
_WARMUP_STABLE_RUNS = 6
_WARMUP_IMPROVEMENT = 0.95
_WARMUP_LONG_PROMPT = 300
_WARMUP_SHORT_PROMPT = 16
_WARMUP_PREFILL_BUDGET_S = 8.0
WARMUP_NEW_TOKENS = 6


@dataclass(frozen=True, slots=True)
class Estimate:
    """A moving average of `count` durations, whose decayed weights add up to `weight`."""

    ms: float = 0.0
    count: int = 0
    weight: float = 0.0

    def with_average(self, sample_ms: float, weight: float = 1.0) -> Estimate:
        """Blend in a sample whose weight is between 0 and 1."""
        capped_ms = min(sample_ms, _OUTLIER_FACTOR * self.ms) if self.count else sample_ms
        history = self.weight * (1 - _SMOOTHING) ** weight
        return Estimate((history * self.ms + weight * capped_ms) / (history + weight), self.count + 1, history + weight)

    def with_minimum(self, sample_ms: float, weight: float) -> Estimate:
        """Keep the smaller of the estimate and a sample."""
        return Estimate(min(sample_ms, self.ms) if self.count else sample_ms, self.count + 1, max(self.weight, weight))


@dataclass(frozen=True, slots=True)
class Backlog:
    """The work ahead of a new request.

    Attributes:
        decoding: Number of running jobs that are decoding.
        prefilling: The prompt positions that each other running job has yet to compute.
        waiting: The same for jobs that are not running yet.
        step_elapsed_ms: Time since the current step started, or 0 between steps.
        prefill_budget: Maximum prompt tokens in one step, if the engine allows fewer than a full step.
    """

    decoding: int = 0
    prefilling: Sequence[range] = ()
    waiting: Sequence[range] = ()
    step_elapsed_ms: float = 0.0
    prefill_budget: int | None = None


@dataclass(slots=True)
class StepCosts:
    """Cost estimates for one model on one device. This class is not thread-safe.

    Attributes:
        step_tokens: Maximum tokens in one step.
        warming_up: Keep only the fastest samples, because early steps include compilation and compete with startup.
        decode: The time of a decode-only step, by batch size.
        prefill: The time per token of a prefill-only step, by *bucket*: the context length after the step, rounded up
            to a power of two.
        mixed_prefill: The same for steps that also decode, less that decode. It fills in the buckets `prefill` lacks.
    """

    step_tokens: int
    warming_up: bool = False
    decode: dict[int, Estimate] = field(default_factory=dict)
    prefill: dict[int, Estimate] = field(default_factory=dict)
    mixed_prefill: dict[int, Estimate] = field(default_factory=dict)

    def copy(self) -> StepCosts:
        return replace(
            self, decode=dict(self.decode), prefill=dict(self.prefill), mixed_prefill=dict(self.mixed_prefill)
        )

    def record(
        self, ms: float, *, decodes: int = 0, prefill_tokens: int = 0, context: int = 0, first_token: bool = False
    ) -> None:
        """Learn from one step.

        Args:
            ms: Its wall time, including the device's work.
            decodes: Number of sequences that decoded.
            prefill_tokens: Number of prompt tokens computed.
            context: The furthest position that any prompt reached.
            first_token: Whether a prompt finished and its first output token was sampled.
        """
        if not prefill_tokens:
            self._add_sample(self.decode, decodes, ms, 1.0)
            return
        # Predictions add the decodes beside a prompt and its first token, so the prompt must not be charged for them.
        ms = max(ms - self.decode_ms(decodes + first_token), _MIN_PREFILL_FRACTION * ms)
        bucket = max(_SMALLEST_BUCKET, 1 << (context - 1).bit_length())
        weight = min(1.0, prefill_tokens / _FULL_WEIGHT_TOKENS)
        self._add_sample(self.mixed_prefill if decodes else self.prefill, bucket, ms / prefill_tokens, weight)

    def _add_sample(self, table: dict[int, Estimate], key: int, ms: float, weight: float) -> None:
        old = table.get(key, Estimate())
        use_minimum = self.warming_up or (old.count < _INITIAL_SAMPLES and weight >= _LARGE_STEP_WEIGHT)
        table[key] = old.with_minimum(ms, weight) if use_minimum else old.with_average(ms, weight)

    def decode_ms(self, batch_size: int) -> float:
        """Predict one decode step from the next larger measured batch, or else the largest. 0 if none is measured."""
        if not self.decode or batch_size <= 0:
            return 0.0
        return self.decode[min((size for size in self.decode if size >= batch_size), default=max(self.decode))].ms

    def prefill_ms(self, start: int, end: int) -> float:
        """Predict the time to prefill positions [start, end). Each step is charged by the bucket in which it ends."""
        estimates = self.mixed_prefill | self.prefill
        total_ms = 0.0
        position = start
        for bucket in sorted(estimates):
            last_step_end = bucket - (bucket - start) % self.step_tokens
            stop = max(position, end if end <= bucket or bucket == max(estimates) else last_step_end)
            total_ms += (stop - position) * estimates[bucket].ms
            position = stop
        return total_ms

    def prefill_budget(self, position: int, decodes: int) -> int:
        """Return how many prompt tokens from `position` can join a step of `decodes` streams without stalling them.

        A GPU computes `step_tokens` in that time, but a CPU would need seconds.
        """
        full_step_ms = self.prefill_ms(position, position + self.step_tokens)
        decode_ms = self.decode_ms(decodes)
        # If decode alone is slow, prefill may still double a step, or prompts would starve.
        allowed_ms = max(_MAX_TOKEN_GAP_MS - decode_ms, decode_ms)
        tokens = int(self.step_tokens * allowed_ms / max(full_step_ms, allowed_ms))
        return min(max(tokens, _MIN_STEP_PREFILL_TOKENS), self.step_tokens)

    def backlog_ms(self, backlog: Backlog) -> float:
        """Predict the time to finish the current step and all earlier prompts, with the decodes that accompany them."""
        prompts = [*backlog.prefilling, *backlog.waiting]
        batch_size = backlog.decoding + len(backlog.prefilling)
        total_ms = sum(self.prefill_ms(prompt.start, prompt.stop) for prompt in prompts)
        later_tokens = sum(map(len, prompts))
        step_tokens = backlog.prefill_budget or self.step_tokens
        if backlog.step_elapsed_ms:
            running_tokens = sum(map(len, backlog.prefilling))
            # Prompts that finish in the current step also sample a token in it.
            total_ms += self.decode_ms(batch_size if running_tokens <= step_tokens else backlog.decoding)
            later_tokens -= min(running_tokens, step_tokens)
        total_ms += later_tokens // step_tokens * self.decode_ms(batch_size)
        return max(0.0, total_ms - backlog.step_elapsed_ms)

    def prefill_table(self) -> tuple[PrefillCost, ...]:
        """Return the mean time per token of whole prompts, at two lengths per bucket, for heartbeats.

        A bucket's own estimate would overcharge a long prompt up to twofold, because its early tokens are cheaper.
        """
        buckets = self.mixed_prefill | self.prefill
        lengths = sorted(length for bucket in buckets for length in (bucket * 3 // 4, bucket))
        return tuple(PrefillCost(length, self.prefill_ms(0, length) / length) for length in lengths)

    def decode_table(self) -> tuple[DecodeCost, ...]:
        return tuple(DecodeCost(batch_size, estimate.ms) for batch_size, estimate in sorted(self.decode.items()))


async def measure_steps(
    run_batch: Callable[[int, int], Awaitable[None]], lanes: int, capacity_tokens: int, max_context: int
) -> None:
    """Run the dummy requests that give an engine its first estimates.

    Args:
        run_batch: Runs a number of requests, with prompts of a given length, for `WARMUP_NEW_TOKENS` tokens.
        lanes: The largest batch to run.
        capacity_tokens: The size of the KV cache.
        max_context: Maximum tokens of prompt plus output.
    """
    max_prompt = max_context - WARMUP_NEW_TOKENS
    long_prompt = min(_WARMUP_LONG_PROMPT, capacity_tokens // 2, max_prompt)
    short_prompt = min(_WARMUP_SHORT_PROMPT, capacity_tokens // (4 * lanes), max_prompt)
    durations: list[float] = []
    while long_prompt > 1 and not has_converged(durations) and sum(durations) < _WARMUP_PREFILL_BUDGET_S:
        started = time.monotonic()
        await run_batch(1, long_prompt)
        durations.append(time.monotonic() - started)
    if short_prompt > 0 and lanes > 1:
        for _ in range(2):  # The first run includes compilation.
            await run_batch(lanes, short_prompt)


def has_converged(durations: Sequence[float]) -> bool:
    """Return whether warm-up can stop, because its last few runs did not clearly beat the fastest earlier one."""
    earlier = durations[:-_WARMUP_STABLE_RUNS]
    recent = durations[-_WARMUP_STABLE_RUNS:]
    return bool(earlier) and min(recent) > _WARMUP_IMPROVEMENT * min(earlier)
