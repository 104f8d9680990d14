"""Learn prefill and decode costs from measured step times, and predict how long a new request would wait.

An engine passes each step's duration to `StepCosts.record`. The worker's heartbeats carry the resulting tables and the
predicted wait to the routers, which choose workers by them.

A prompt token costs more in a long context, so prefill is measured separately for each context bin. A step belongs to
the bin that is the next power of two from the position at which it ends:

    >>> costs = StepCosts(step_tokens=512)
    >>> costs.record(64.0, prefill_tokens=512, context=512)
    >>> costs.record(128.0, prefill_tokens=512, context=1_024)
    >>> {context_bin: estimate.ms for context_bin, estimate in costs.prefill.items()}
    {512: 0.125, 1024: 0.25}
    >>> costs.prefill_ms(0, 600)  # A step of 512 tokens at 0.125 ms, then a step of 88 tokens at 0.25 ms.
    86.0

The estimates err on the low side on purpose. A worker that looks too fast gets requests, which correct its estimates.
A worker that looks too slow gets no requests, and would never be measured again.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace

from segue.protocol.messages import DecodeCost, PrefillCost

# Averaging. A sample's significance, between 0 and 1, says how much it counts.
_SMOOTHING = 0.1  # Fraction of the history that a sample of significance 1 replaces.
_OUTLIER_FACTOR = 2.0  # Samples are capped at this multiple of the mean, in case the thread was descheduled.
_INITIAL_SAMPLES = 8  # Until an estimate has this many samples, large steps can only lower it.
_LARGE_STEP_SIGNIFICANCE = 0.5
_FULL_SIGNIFICANCE_TOKENS = 256  # Smaller prefill steps are mostly fixed overhead, so they count for less.
_SMALLEST_CONTEXT_BIN = 256
_MIN_PREFILL_FRACTION = 0.1  # At least this part of a step is charged to its prefill, whatever its decodes should cost.

# Prefill in a step that also decodes.
_MAX_TOKEN_GAP_MS = 200.0  # The target for such a step's duration, which streams see as the gap between two tokens.
_MIN_STEP_PREFILL_TOKENS = 48  # Matrix products over fewer tokens waste much of the device's throughput.

# Warm-up repeats a long prompt until six runs in a row have failed to beat the best earlier run by 5%.
_WARMUP_STABLE_RUNS = 6
_WARMUP_IMPROVEMENT = 0.95
_WARMUP_LONG_PROMPT = 300
_WARMUP_SHORT_PROMPT = 16
_WARMUP_PREFILL_BUDGET_S = 8.0
WARMUP_NEW_TOKENS = 6


@dataclass(frozen=True, slots=True)
class Estimate:
    """An exponential moving average of durations, in which each sample has a weight: its significance.

    A decode step has significance 1. A prefill step has less if it is small, such as 0.25 for 64 tokens.

    Attributes:
        ms: The current estimate.
        count: Number of samples so far.
        significance: The total weight behind `ms`. An old sample's part of it decays with each new sample.
    """

    ms: float = 0.0
    count: int = 0
    significance: float = 0.0

    def with_average(self, sample_ms: float, significance: float = 1.0) -> Estimate:
        """Blend in a sample whose significance is between 0 and 1."""
        capped_ms = min(sample_ms, _OUTLIER_FACTOR * self.ms) if self.count else sample_ms
        old_weight = self.significance * (1 - _SMOOTHING) ** significance
        mean_ms = (old_weight * self.ms + significance * capped_ms) / (old_weight + significance)
        return Estimate(mean_ms, self.count + 1, old_weight + significance)

    def with_minimum(self, sample_ms: float, significance: float) -> Estimate:
        """Keep the smaller of the estimate and a sample."""
        min_ms = min(sample_ms, self.ms) if self.count else sample_ms
        return Estimate(min_ms, self.count + 1, max(self.significance, significance))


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
        prefill: The time per token of a prefill-only step, by context bin.
        mixed_prefill: The same for steps that also decode, after subtracting the time for their decodes. It is used
            for the bins that `prefill` lacks.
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
            self._add_sample(self.decode, decodes, ms, significance=1.0)
            return

        # Subtract the cost of the step's decodes, and count a sampled first token as one more decode. Predictions add
        # both separately, so they would otherwise count twice.
        sampling_sequences = decodes + 1 if first_token else decodes
        prefill_ms = max(ms - self.decode_ms(sampling_sequences), _MIN_PREFILL_FRACTION * ms)

        table = self.mixed_prefill if decodes else self.prefill
        context_bin = max(_SMALLEST_CONTEXT_BIN, next_power_of_two(context))
        significance = min(1.0, prefill_tokens / _FULL_SIGNIFICANCE_TOKENS)
        self._add_sample(table, context_bin, prefill_ms / prefill_tokens, significance)

    def _add_sample(self, table: dict[int, Estimate], key: int, ms: float, significance: float) -> None:
        """Update one estimate. Early samples keep the minimum, so that a slow first step cannot inflate it."""
        old = table.get(key, Estimate())
        is_early_large_step = old.count < _INITIAL_SAMPLES and significance >= _LARGE_STEP_SIGNIFICANCE
        if self.warming_up or is_early_large_step:
            table[key] = old.with_minimum(ms, significance)
        else:
            table[key] = old.with_average(ms, significance)

    def decode_ms(self, batch_size: int) -> float:
        """Predict one decode step from the next larger measured batch, or else the largest. 0 if none is measured."""
        if not self.decode or batch_size <= 0:
            return 0.0
        measured_size = min((size for size in self.decode if size >= batch_size), default=max(self.decode))
        return self.decode[measured_size].ms

    def prefill_ms(self, start: int, end: int) -> float:
        """Predict the time to prefill positions [start, end). Each step is charged by the bin in which it ends.

        With steps of 200 tokens, [100, 900) takes steps that end at 300, 500, 700 and 900. So [100, 500) is charged at
        the rate of bin 512, and [500, 900) at the rate of bin 1,024. The result is 0 if nothing is measured.
        """
        estimates = self.mixed_prefill | self.prefill  # `prefill` wins where both have a bin.
        total_ms = 0.0
        position = start
        for context_bin in sorted(estimates):
            if end <= context_bin or context_bin == max(estimates):
                stop = end  # The largest measured bin also stands in for all larger bins.
            else:
                stop = context_bin - (context_bin - start) % self.step_tokens  # The last step that ends in this bin.
            stop = max(position, stop)
            total_ms += (stop - position) * estimates[context_bin].ms
            position = stop
        return total_ms

    def prefill_budget(self, position: int, decodes: int) -> int:
        """Return how many prompt tokens from `position` can join a step of `decodes` streams without stalling them.

        The step should take at most `_MAX_TOKEN_GAP_MS`. That allows a GPU all of `step_tokens`, but a CPU far fewer.
        If the decodes take 50 ms of those 200, and 512 prompt tokens take 1,000 ms, the result is 512 * 150 / 1,000.
        """
        full_step_ms = self.prefill_ms(position, position + self.step_tokens)
        decode_ms = self.decode_ms(decodes)
        # If decode alone is slow, prefill may still double a step, or prompts would starve.
        allowed_ms = max(_MAX_TOKEN_GAP_MS - decode_ms, decode_ms)
        tokens = int(self.step_tokens * allowed_ms / max(full_step_ms, allowed_ms))
        return min(max(tokens, _MIN_STEP_PREFILL_TOKENS), self.step_tokens)

    def backlog_ms(self, backlog: Backlog) -> float:
        """Predict the time to finish the current step and all earlier prompts, with the decodes that accompany them.

        Suppose that a step can take 100 prompt tokens. Two jobs decode, one has 150 prompt tokens left, a prompt of
        120 waits, and the current step began 10 ms ago:

              the prefill of 150 and of 120 tokens
            + decode_ms(2)    for the current step, which computes 100 of those 270 tokens
            + decode_ms(3)    for the one further step that the other 170 fill, with all three running jobs
            - 10 ms
        """
        prompts = [*backlog.prefilling, *backlog.waiting]
        batch_size = backlog.decoding + len(backlog.prefilling)
        step_tokens = backlog.prefill_budget or self.step_tokens
        total_ms = sum(self.prefill_ms(prompt.start, prompt.stop) for prompt in prompts)

        # Add the decodes of the current step, if there is one.
        later_tokens = sum(map(len, prompts))
        if backlog.step_elapsed_ms:
            running_tokens = sum(map(len, backlog.prefilling))
            # Prompts that finish in the current step also sample a token in it.
            prompts_finish = running_tokens <= step_tokens
            total_ms += self.decode_ms(batch_size if prompts_finish else backlog.decoding)
            later_tokens -= min(running_tokens, step_tokens)

        # Add the decodes of each later step that these prompts fill. A new request could join a partly filled step.
        full_steps = later_tokens // step_tokens
        total_ms += full_steps * self.decode_ms(batch_size)
        return max(0.0, total_ms - backlog.step_elapsed_ms)

    def prefill_table(self) -> tuple[PrefillCost, ...]:
        """Return the mean time per token of whole prompts, at two lengths per context bin, for heartbeats.

        A bin's own estimate would overcharge a long prompt up to twofold, because its early tokens are cheaper.
        The lengths are the bin's middle and end: 768 and 1,024 for the bin that covers 513 to 1,024.
        """
        bins = self.mixed_prefill | self.prefill
        lengths = sorted(length for context_bin in bins for length in (context_bin * 3 // 4, context_bin))
        return tuple(PrefillCost(length, self.prefill_ms(0, length) / length) for length in lengths)

    def decode_table(self) -> tuple[DecodeCost, ...]:
        """Return the time of a decode step by ascending batch size, for heartbeats."""
        return tuple(DecodeCost(batch_size, estimate.ms) for batch_size, estimate in sorted(self.decode.items()))


def next_power_of_two(count: int) -> int:
    """Round a positive number up to a power of two."""
    return 1 << (count - 1).bit_length()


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

    # Measure prefill and a decode batch of one.
    durations: list[float] = []
    while long_prompt > 1 and not has_converged(durations) and sum(durations) < _WARMUP_PREFILL_BUDGET_S:
        started = time.monotonic()
        await run_batch(1, long_prompt)
        durations.append(time.monotonic() - started)

    # Measure a full decode batch.
    if short_prompt > 0 and lanes > 1:
        for _ in range(2):  # The first run includes compilation.
            await run_batch(lanes, short_prompt)


def has_converged(durations: Sequence[float]) -> bool:
    """Return whether warm-up can stop, because its last few runs did not clearly beat the fastest earlier one."""
    earlier = durations[:-_WARMUP_STABLE_RUNS]
    recent = durations[-_WARMUP_STABLE_RUNS:]
    return bool(earlier) and min(recent) > _WARMUP_IMPROVEMENT * min(earlier)
