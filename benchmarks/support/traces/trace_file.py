"""Read request traces in the Mooncake format.

Each line is a JSON object with `timestamp` (ms), `input_length` and `output_length` (tokens), and `hash_ids`, one id
per 512-token block of the input. Two requests have the same id only if they share the whole prefix up to that block.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

BLOCK_TOKENS = 512
_MAX_SPREAD_MS = 3_000.0


class TraceError(ValueError):
    """A trace file is malformed. The message names the line and the expected format."""


@dataclass(frozen=True, slots=True)
class TraceRequest:
    """One request of a trace. The last of its `blocks` may be partial."""

    arrival_ms: float
    input_tokens: int
    output_tokens: int
    blocks: tuple[int, ...]

    def prefix_tokens(self, blocks: int) -> int:
        """Return the cacheable tokens in this many leading blocks. The last input token is always computed."""
        return min(blocks * BLOCK_TOKENS, self.input_tokens - 1)


def read_trace(path: Path, limit: int | None = None) -> list[TraceRequest]:
    """Read the first `limit` requests of a trace, or all of them, and sort them by arrival.

    Raises:
        TraceError: If the file is empty or malformed.
        OSError: If it cannot be read.
    """
    requests: list[TraceRequest] = []
    try:
        with path.open(encoding="utf-8") as lines:
            for number, line in enumerate(lines, 1):
                if len(requests) == limit:
                    break
                if line.strip():
                    requests.append(_parse(line, f"{path.name}:{number}"))
    except UnicodeDecodeError as error:
        raise TraceError(f"{path.name} is not UTF-8 text: expected JSON lines; decompress it first") from error
    if not requests:
        raise TraceError(f"{path.name} contains no requests")
    requests.sort(key=lambda request: request.arrival_ms)
    return _spread_arrivals(requests)


def scale_time(requests: Sequence[TraceRequest], factor: float) -> list[TraceRequest]:
    """Multiply all arrival times by `factor`."""
    return [replace(request, arrival_ms=request.arrival_ms * factor) for request in requests]


def _parse(line: str, location: str) -> TraceRequest:
    try:
        row = json.loads(line)
        blocks = tuple(int(block) for block in row["hash_ids"])
        request = TraceRequest(float(row["timestamp"]), int(row["input_length"]), int(row["output_length"]), blocks)
    except (ValueError, TypeError, KeyError, OverflowError) as error:
        expected = "timestamp, input_length, output_length and hash_ids"
        raise TraceError(f"{location}: {error}; expected a JSON object with {expected}") from error
    if not math.isfinite(request.arrival_ms):
        raise TraceError(f"{location}: the timestamp is {request.arrival_ms}: expected a finite number of ms")
    expected_blocks = -(-request.input_tokens // BLOCK_TOKENS)
    if request.input_tokens < 1 or request.output_tokens < 0 or len(blocks) != expected_blocks:
        raise TraceError(
            f"{location}: {request.input_tokens} input tokens with {len(blocks)} block ids: expected at least one "
            f"token and one id per {BLOCK_TOKENS} tokens ({expected_blocks})"
        )
    return request


def _spread_arrivals(requests: Sequence[TraceRequest]) -> list[TraceRequest]:
    """Spread requests with the same timestamp evenly up to the next one, because recorded timestamps are rounded."""
    batches = [list(batch) for _, batch in groupby(requests, key=lambda request: request.arrival_ms)]
    next_times = [*(batch[0].arrival_ms for batch in batches[1:]), math.inf]
    spread = []
    for batch, next_ms in zip(batches, next_times, strict=True):
        gap_ms = min(_MAX_SPREAD_MS, next_ms - batch[0].arrival_ms)
        for index, request in enumerate(batch):
            spread.append(replace(request, arrival_ms=request.arrival_ms + gap_ms * index / len(batch)))
    return spread
