"""Turn the costs that workers report into the costs with which routing scores them.

Workers measure their own speed and send it in heartbeats. It is adjusted as follows (docs/routing.md, "Calibration"):

- Reports are noisy, so they are averaged over heartbeats, afresh if the worker gets twice as fast (`CostModel.update`).
- A worker's prefill rate may be biased, so it is corrected by the times of finished requests (`CostModel.learn`).
- Some noise remains, so prefill rates close to the workers' median are treated as equal (`snap_to_median`).
- Round trips and bookkeeping appear in no rate, so they are learned as a fixed time (`OverheadEstimator`).

No worker knows how long an answer will be, so that is learned from recent answers (`AnswerLengths`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from statistics import median, median_low
from typing import NamedTuple, TypeVar

from cachetools import LRUCache

from segue.continuation.chunking import Chunking
from segue.protocol.messages import Candidate, GenerationRequest, Heartbeat, Tier, TierCost, Timings
from segue.protocol.restore_costs import extrapolate_prefill

RESTORE_TIERS = (Tier.RAM, Tier.SSD, Tier.PEER, Tier.OBJECT)

# Costs assumed for a worker that has not measured them yet.
DEFAULT_PREFILL_MS_PER_TOKEN = 1.0
DEFAULT_DECODE_STEP_MS = 50.0
DEFAULT_LATENCY_MS = 1.0
DEFAULT_MS_PER_BYTE = 1e-6

SMOOTHING_FACTOR = 0.05  # The share of the newest heartbeat in the moving average.
CORRECTION_BOUNDS = (0.6, 1.6)  # The lowest and highest factor by which a reported prefill rate is corrected.
SNAP_TOLERANCE = 0.1  # Prefill rates within this fraction of the median count as equal.
MAX_OVERHEAD_MS = 100.0  # The limit on the learned overhead, unless a decode step takes longer.
_CORRECTION_DECAY = 0.99  # The correction covers about the last hundred requests.
_CORRECTION_PRIOR_MS = 1_000.0  # A new worker starts with this much correctly predicted prefill.
_OUTLIER_RATIO = 3.0  # A measured prefill counts as at most this multiple of its prediction.
_OVERHEAD_SAMPLES = 15  # The overhead is the median of this many recent errors.
_OVERHEAD_MAX_AGE = 256  # A tier's samples are dropped after this many newer samples from the model's other tiers.
_MAX_OVERHEADS = 512  # Pairs of a model and a tier. Each rollout leaves some behind.
_DEFAULT_ANSWER_TOKENS = 256.0
_ANSWER_SMOOTHING_FACTOR = 0.02  # The mean length covers about the last fifty answers.
_MAX_VARIANTS = 512

_Key = TypeVar("_Key")


class CostModel:
    """The smoothed costs of one worker process.

    Attributes:
        prefill_correction: Measured prefill time divided by the time that the worker's reports implied.
        source_tiers: The tiers that the worker can restore from, cheapest first.
        shortest_step_ms: Its shortest decode step so far, which does not depend on its load. 0 until it reports one.
    """

    def __init__(self) -> None:
        self.prefill_correction = 1.0
        self.source_tiers: list[Tier] = []
        self.shortest_step_ms = 0.0
        self._reports = 0
        self._prefill: dict[int, float] = {}  # maximum prompt length -> ms per token
        self._longest_prefill = 0  # The longest prompt, in tokens, for which the worker has reported a rate.
        self._decode: dict[int, float] = {}  # maximum batch size -> ms per step
        self._latency_ms: dict[Tier, float] = {}
        self._ms_per_byte: dict[Tier, float] = {}
        self._device_latency_ms = DEFAULT_LATENCY_MS
        self._device_ms_per_byte = DEFAULT_MS_PER_BYTE
        # Decaying sums of recent prefill times: as measured, and as the worker's uncorrected rate predicted them.
        self._measured_ms = _CORRECTION_PRIOR_MS
        self._uncorrected_ms = _CORRECTION_PRIOR_MS

    def prefill_ms_per_token(self, prompt_tokens: int) -> float:
        """Return the reported prefill rate for a prompt of this length, without the correction."""
        rate = _value_for_size(self._prefill, prompt_tokens, DEFAULT_PREFILL_MS_PER_TOKEN)
        if prompt_tokens > self._longest_prefill > 0:
            return extrapolate_prefill(rate, self._longest_prefill, prompt_tokens)
        return rate

    def decode_step_ms(self, batch_size: int) -> float:
        """Return the time of one decode step over this many sequences."""
        return _value_for_size(self._decode, batch_size, DEFAULT_DECODE_STEP_MS) if batch_size else 0.0

    def transfer_ms(self, tier: Tier, size: float) -> float:
        """Return the time to read `size` bytes from a tier into host memory."""
        return self._latency_ms.get(tier, DEFAULT_LATENCY_MS) + size * self._ms_per_byte.get(tier, DEFAULT_MS_PER_BYTE)

    def tier_cost(self, tier: Tier, readers: int = 1) -> TierCost:
        """Return the cost of reading from a tier whose bandwidth this many workers share."""
        ms_per_byte = readers * self._ms_per_byte.get(tier, DEFAULT_MS_PER_BYTE)
        return TierCost(tier, self._latency_ms.get(tier, DEFAULT_LATENCY_MS), 1 / ms_per_byte)

    def device_copy_ms(self, size: float) -> float:
        """Return the time to copy `size` bytes from host memory to the device."""
        return self._device_latency_ms + size * self._device_ms_per_byte

    def update(self, heartbeat: Heartbeat) -> None:
        """Blend a heartbeat's costs into the averages. Those that are negative or not finite are left out."""
        prefill = {cost.up_to_tokens: cost.ms_per_token for cost in heartbeat.prefill if is_duration(cost.ms_per_token)}
        decode = {cost.lanes: cost.step_ms for cost in heartbeat.decode if is_duration(cost.step_ms)}
        measured_tiers = [
            cost for cost in heartbeat.tiers if 0 < cost.bytes_per_ms < math.inf and is_duration(cost.latency_ms)
        ]
        latency_ms = {cost.tier: cost.latency_ms for cost in measured_tiers}
        ms_per_byte = {cost.tier: 1 / cost.bytes_per_ms for cost in measured_tiers}

        reported_step_ms = min(decode.values(), default=math.inf)
        average_step_ms = min(self._decode.values(), default=0.0)
        has_recovered = reported_step_ms < average_step_ms / 2
        self._reports = 1 if has_recovered else self._reports + 1
        factor = max(SMOOTHING_FACTOR, 1 / self._reports)  # The first reports form a plain mean.
        self._prefill = _blend(self._prefill, prefill, factor)
        self._longest_prefill = max(prefill, default=0)
        self._decode = _blend(self._decode, decode, factor)
        if decode:
            self.shortest_step_ms = min(self.shortest_step_ms or math.inf, *self._decode.values())
        self._latency_ms = _blend(self._latency_ms, latency_ms, factor)
        self._ms_per_byte = _blend(self._ms_per_byte, ms_per_byte, factor)
        # Heartbeats report the copy to the device as the cost of the GPU tier.
        self._device_latency_ms = self._latency_ms.get(Tier.GPU, DEFAULT_LATENCY_MS)
        self._device_ms_per_byte = self._ms_per_byte.get(Tier.GPU, DEFAULT_MS_PER_BYTE)

        chunk_bytes = max(1, heartbeat.bytes_per_token) * Chunking.of_pages(heartbeat.page_tokens or 1).chunk_tokens
        self.source_tiers = sorted(RESTORE_TIERS, key=lambda tier: self.transfer_ms(tier, chunk_bytes))
        if Tier.PEER not in self._latency_ms:
            self.source_tiers.remove(Tier.PEER)  # A worker that can reach peers always reports their cost.

    def learn(self, candidate: Candidate, timings: Timings) -> None:
        """Update the prefill correction from a finished attempt and the candidate that predicted it."""
        predicted_ms = candidate.compute_tokens * candidate.prefill_ms_per_token
        if predicted_ms <= 0 or timings.prefill_ms <= 0:
            return
        # A ratio of sums lets long prompts dominate; the time of a ten-token prefill says little about the rate.
        measured_ms = min(timings.prefill_ms, _OUTLIER_RATIO * predicted_ms)
        self._measured_ms = _CORRECTION_DECAY * self._measured_ms + measured_ms
        # The prediction was already corrected by `candidate.correction`, so divide that factor out again.
        self._uncorrected_ms = _CORRECTION_DECAY * self._uncorrected_ms + predicted_ms / candidate.correction
        low, high = CORRECTION_BOUNDS
        self.prefill_correction = min(high, max(low, self._measured_ms / self._uncorrected_ms))


def is_duration(ms: float) -> bool:
    """Return whether a worker's report is finite and not negative. NaN would win every comparison of scores."""
    return 0 <= ms < math.inf


def snap_to_median(rates: Sequence[float], tolerance: float) -> list[float]:
    """Replace every rate that is within the fraction `tolerance` of the median by the median.

    Among identical idle workers, the one whose estimate is lowest by chance would otherwise get every long prompt.

    >>> snap_to_median([0.97, 1.0, 1.05, 0.5, 2.0], tolerance=0.1)
    [1.0, 1.0, 1.0, 0.5, 2.0]
    """
    typical = median(rates)
    low = typical * (1 - tolerance)
    high = typical * (1 + tolerance)
    return [typical if low <= rate <= high else rate for rate in rates]


class AnswerLengths:
    """The mean length of each model variant's recent answers. `max_new_tokens` is often the whole context."""

    def __init__(self) -> None:
        self._mean_tokens: LRUCache[str, float] = LRUCache(_MAX_VARIANTS)

    def decode_steps(self, request: GenerationRequest, fingerprint: str) -> float:
        """Return the steps to expect after the first token. A prefetch stands for the stream that will follow it."""
        mean_tokens = self._mean_tokens.get(fingerprint, _DEFAULT_ANSWER_TOKENS)
        tokens = mean_tokens if request.prefetch else min(mean_tokens, request.max_new_tokens)
        return max(0.0, tokens - 1)

    def learn(self, fingerprint: str, generated_tokens: int) -> None:
        """Record a completed answer. One that has not decoded, such as a prompt's score, says nothing about others."""
        if generated_tokens > 1:
            mean_tokens = self._mean_tokens.get(fingerprint, _DEFAULT_ANSWER_TOKENS)
            self._mean_tokens[fingerprint] = mean_tokens + _ANSWER_SMOOTHING_FACTOR * (generated_tokens - mean_tokens)


class _ModelTier(NamedTuple):
    fingerprint: str
    tier: Tier


class OverheadEstimator:
    """The part of TTFT that no rate explains, as the median of recent prediction errors per model and cache tier.

    It covers the network round trip, page allocation and the fixed cost of a small batch, which together dominate a
    cache hit. It is shared by all workers of a model, so a slow first request does not keep traffic off a worker.
    A tier that looks slow gets no requests that could correct that, so its samples expire.
    """

    def __init__(self) -> None:
        self._errors: dict[_ModelTier, deque[float]] = {}  # Recent measured minus predicted times, in ms.
        self._medians: dict[tuple[str, Tier], float] = {}
        # A key's age is the number of samples that its model has had in other tiers since the key's own last sample.
        # The least recently sampled key comes first.
        self._ages: dict[_ModelTier, int] = {}

    def overhead_ms(self, fingerprint: str, tier: Tier) -> float:
        """Return the time to add to a prediction. It can be negative, but is never below that of `Tier.GPU`."""
        gpu_hit_ms = self._medians.get((fingerprint, Tier.GPU), 0.0)
        return max(gpu_hit_ms, self._medians.get((fingerprint, tier), gpu_hit_ms))

    def learn(self, candidate: Candidate, timings: Timings, first_step_ms: float) -> None:
        """Record the prediction error of a finished attempt.

        Args:
            candidate: The prediction.
            timings: The measurement. Its `first_token_ms` includes the round trip between router and worker.
            first_step_ms: The predicted time of the first decode step, without any overhead.
        """
        limit_ms = max(MAX_OVERHEAD_MS, first_step_ms)
        prefill_ms = candidate.compute_tokens * candidate.prefill_ms_per_token
        # In a long prefill, a small error in the rate would drown out the overhead.
        if timings.first_token_ms <= 0 or prefill_ms > limit_ms:
            return

        # Add up the measured minus the predicted time of each phase: first token, prefill, any restore, and queue.
        tier = candidate.tier
        first_token_error_ms = timings.first_token_ms - first_step_ms
        error_ms = first_token_error_ms + timings.prefill_ms - prefill_ms
        if tier in RESTORE_TIERS and timings.restore_ms > 0:
            # The measured `restore_ms` covers two predictions: the read into host memory (`candidate.load_ms`) and the
            # copy to the device (`candidate.restore_ms`).
            error_ms += timings.restore_ms - candidate.load_ms - candidate.restore_ms
        elif tier in RESTORE_TIERS:
            tier = Tier.GPU  # The prefix turned out to be in device pages already.
        # A mispredicted queue says nothing about the tier, so a wait counts only if none was expected. None is
        # expected if the predicted queue clears before the prefix is loaded.
        if candidate.queue_ms <= candidate.load_ms and tier is not Tier.INFLIGHT:
            error_ms += timings.queue_ms

        key = _ModelTier(candidate.fingerprint, tier)
        # Two initial zeros keep the median at 0 for the first two requests, which often hit a cold process.
        errors = self._errors.setdefault(key, deque([0.0, 0.0], _OVERHEAD_SAMPLES))
        errors.append(error_ms)
        self._medians[key] = min(limit_ms, max(-limit_ms, median_low(errors)))
        self._expire_other_samples(key)

    def _expire_other_samples(self, key: _ModelTier) -> None:
        """Mark `key` as just sampled, and drop the samples of other keys that are too old or too many."""
        self._ages.pop(key, None)
        for other in list(self._ages):
            if other.fingerprint == key.fingerprint:
                self._ages[other] += 1
            if self._ages[other] >= _OVERHEAD_MAX_AGE or len(self._errors) > _MAX_OVERHEADS:
                del self._errors[other], self._medians[other], self._ages[other]
        self._ages[key] = 0


def _blend(average: Mapping[_Key, float], report: dict[_Key, float], factor: float) -> dict[_Key, float]:
    """Move an average towards a report. A report with different keys restarts the average."""
    if average.keys() != report.keys():
        return report
    return {key: average[key] + factor * (value - average[key]) for key, value in report.items()}


def _value_for_size(table: Mapping[int, float], size: int, default: float) -> float:
    """Look `size` up in a table that maps ascending upper limits to values.

    A size beyond the last limit gets the last value, and an empty table gives `default`.

    >>> [_value_for_size({8: 20.0, 32: 35.0}, size, default=50.0) for size in (8, 9, 100)]
    [20.0, 35.0, 35.0]
    """
    value = default
    for limit, value in table.items():
        if size <= limit:
            return value
    return value
