"""The bounded FIFO buffer of one tunnel route, which merges payloads when its consumer falls behind.

`ChannelLimits` has a high watermark (`high_items`, `high_bytes`) and a maximum (`max_items`, `max_bytes`):

1. Below the watermark, `put` appends.
2. At the watermark, the channel becomes congested. `put` then merges adjacent payloads, for example two token runs into
   one, which preserves order and content. A payload that cannot be merged is still appended.
3. `put` refuses a payload that would exceed the maximum, and every payload once congestion has lasted `congested_s`.
   The caller must then drop the whole route, so that a stream never has a gap.

Congestion ends only when the consumer takes a payload and leaves the channel at half the watermark or less. If merging
alone could end it, a stalled consumer would never be detected.
"""

import enum
from collections import deque
from collections.abc import Callable

from .config import ChannelLimits

# Combines two adjacent payloads into one, or returns None if they cannot be combined.
Merge = Callable[[bytes, bytes], bytes | None]


def never_merge(_first: bytes, _second: bytes) -> bytes | None:
    """Keep all payloads separate."""
    return None


class PutResult(enum.Enum):
    """The outcome of `Channel.put`."""

    STORED = enum.auto()
    MERGED = enum.auto()
    # The payload was refused because the channel is full, even after merging.
    OVERFLOW = enum.auto()
    # The payload was refused because the channel has been congested for too long.
    EXPIRED = enum.auto()


# Enum member lookup is slow enough to matter once per payload.
_STORED = PutResult.STORED


class Channel:
    """A bounded queue of payloads. `size` is their total bytes, and times are the caller's monotonic seconds."""

    __slots__ = ("_compacted", "_limits", "_max_payload", "_merge", "_queue", "congested_since", "size")

    def __init__(self, limits: ChannelLimits, merge: Merge, max_payload: int) -> None:
        self._limits = limits
        self._merge = merge
        self._max_payload = max_payload
        self._queue: deque[bytes] = deque()
        # True if `_compact` last merged nothing and no payload was taken since, so that running it again is skipped.
        self._compacted = False
        self.size = 0
        self.congested_since: float | None = None  # None while the channel is not congested.

    def __len__(self) -> int:
        return len(self._queue)

    def put(self, payload: bytes, now: float) -> PutResult:
        """Append or merge a payload without blocking."""
        limits = self._limits
        size = self.size + len(payload)
        if self.congested_since is None and len(self._queue) < limits.high_items and size <= limits.high_bytes:
            self._queue.append(payload)
            self.size = size
            return _STORED
        return self._put_congested(payload, now)

    def take(self) -> bytes:
        """Remove and return the oldest payload. Raises IndexError if the channel is empty."""
        payload = self._queue.popleft()
        self.size -= len(payload)
        self._after_take()
        return payload

    def take_all(self) -> list[bytes]:
        """Remove and return all payloads, oldest first."""
        payloads = list(self._queue)
        self.clear()
        return payloads

    def peek_size(self) -> int:
        """Return the size of the oldest payload. Raises IndexError if the channel is empty."""
        return len(self._queue[0])

    def clear(self) -> None:
        """Discard all payloads."""
        self._queue.clear()
        self._compacted = False
        self.size = 0
        self.congested_since = None

    def expired(self, now: float) -> bool:
        """Return whether the channel has been congested for longer than `congested_s`."""
        return self.congested_since is not None and now - self.congested_since > self._limits.congested_s

    def _put_congested(self, payload: bytes, now: float) -> PutResult:
        limits = self._limits
        if self.congested_since is None:
            self.congested_since = now
        elif self.expired(now):
            return PutResult.EXPIRED
        if len(self._queue) >= limits.high_items or self.size + len(payload) > limits.high_bytes:
            if not self._compacted:
                self._compact()
            if self._merge_last(payload):
                return PutResult.MERGED
        if len(self._queue) >= limits.max_items or self.size + len(payload) > limits.max_bytes:
            return PutResult.OVERFLOW
        self._queue.append(payload)
        self.size += len(payload)
        return PutResult.STORED

    def _merge_pair(self, first: bytes, second: bytes) -> bytes | None:
        merged = self._merge(first, second)
        if merged is None or len(merged) > self._max_payload:
            return None
        return merged

    def _merge_last(self, payload: bytes) -> bool:
        """Merge `payload` into the newest queued payload, or return False if that is impossible."""
        if not self._queue:
            return False
        last = self._queue[-1]
        merged = self._merge_pair(last, payload)
        if merged is None or self.size - len(last) + len(merged) > self._limits.max_bytes:
            return False
        self._queue[-1] = merged
        self.size += len(merged) - len(last)
        return True

    def _compact(self) -> None:
        """Merge adjacent pairs in one pass. Each pass can halve the queue, so passes stay rare under pressure."""
        old = self._queue
        self._queue = deque()
        before = len(old)
        while len(old) > 1:
            first = old.popleft()
            second = old[0]
            merged = self._merge_pair(first, second)
            if merged is None:
                self._queue.append(first)
            else:
                old.popleft()
                self._queue.append(merged)
                self.size += len(merged) - len(first) - len(second)
        self._queue.extend(old)
        self._compacted = len(self._queue) == before

    def _after_take(self) -> None:
        """Allow another `_compact`, and end the congestion if the consumer has caught up."""
        self._compacted = False
        if self.congested_since is None:
            return
        limits = self._limits
        if len(self._queue) <= limits.high_items // 2 and self.size <= limits.high_bytes // 2:
            self.congested_since = None
