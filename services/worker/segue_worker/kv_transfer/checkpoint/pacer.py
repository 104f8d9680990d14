"""Limits the upload bandwidth of checkpoints. This module does no I/O and reads no clock.

The checkpointer sleeps for `delay_s` before each upload, and then charges the upload's size. At 100 MB/s, an upload of
30 MB thus delays the start of the next one by about 0.3 s. All times are in seconds on the caller's clock.
"""

from __future__ import annotations

# Timers fire late. Without this much credit, small chunks would not reach the configured rate.
_BURST_S = 0.05


class UploadPacer:
    """Spaces the starts of uploads so that they average `bytes_per_s`. A rate of 0 means no limit."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._next_start = 0.0

    def delay_s(self, now: float) -> float:
        """Return the time until the next upload may start."""
        return max(0.0, self._next_start - now)

    def charge(self, size: int, now: float) -> None:
        """Record the start of an upload of `size` bytes."""
        if self._bytes_per_s:
            self._next_start = max(self._next_start, now - _BURST_S) + size / self._bytes_per_s

    def refund(self, size: int) -> None:
        """Undo the charge for `size` bytes that were not sent."""
        if self._bytes_per_s:
            self._next_start -= size / self._bytes_per_s
