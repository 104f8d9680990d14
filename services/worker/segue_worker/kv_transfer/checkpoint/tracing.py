"""Records a `worker.checkpoint` span for each chunk, in the trace of the request that computed it.

The span lasts from `enqueue` until the chunk is durable or dropped, so it may outlive the request. `segue.bytes` is 0
if the chunk was already in RAM or was captured on behalf of another request. A chunk's window has a span of its own.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from segue.service import telemetry
from segue_worker.engines.base import CheckpointRange
from segue_worker.kv_transfer.checkpoint.queue import Checkpoint, Settlement, checkpoint_key


@dataclass(slots=True)
class _OpenSpan:
    start_ns: int
    captured_bytes: int = 0


class CheckpointTracer:
    """Holds the open spans. Ranges of untraced requests are ignored."""

    def __init__(self) -> None:
        self._open: dict[tuple[int, str], _OpenSpan] = {}

    def start(self, token_range: CheckpointRange, *, is_window: bool) -> None:
        """Open the span of an enqueued range."""
        if token_range.traceparent:
            self._open[token_range.sequence_id, checkpoint_key(token_range.hash, is_window)] = _OpenSpan(time.time_ns())

    def record_capture(self, checkpoint: Checkpoint) -> None:
        """Note how many bytes were captured for a checkpoint."""
        if (span := self._open.get((checkpoint.range.sequence_id, checkpoint.key))) is not None:
            span.captured_bytes = checkpoint.size

    def finish(self, settlement: Settlement) -> None:
        """Close and export the span of a settled range."""
        token_range = settlement.range
        if (span := self._open.pop((token_range.sequence_id, settlement.key), None)) is None:
            return
        attributes: telemetry.Attributes = {
            "segue.request_id": token_range.assignment.request_id,
            "segue.attempt": token_range.assignment.attempt,
            "segue.start": token_range.start,
            "segue.tokens": token_range.end - token_range.start,
            "segue.bytes": span.captured_bytes,
            "segue.outcome": settlement.outcome.value,
        }
        parent = telemetry.extract(token_range.traceparent)
        telemetry.record("worker.checkpoint", span.start_ns, time.time_ns(), attributes, parent=parent)
