"""Sequence numbers, acknowledgements and the send window for one direction of a tunnel.

Frames of every kind are numbered consecutively from 1. Only data frames occupy the window until they are
acknowledged. Acknowledgements, pings and pongs bypass it, so two full windows cannot deadlock.

The receiver acknowledges after `ack_every` data frames or half the window's bytes, and has no timer. `TunnelConfig`
therefore requires that a full window holds at least that many frames. Otherwise the sender would wait forever.

A receiver with open routes also acknowledges a frame if it has sent nothing for `_ACK_AFTER_S`. The sender's
ping can be behind a whole window, which takes a busy receiver or a slow link seconds. Meanwhile these acknowledgements
show the sender that its peer is alive. A link on which one frame takes 3 s still counts as silent; for a full frame,
that is a link below 11 Mbit/s.
"""

import math
from collections import deque

from .errors import CorruptFrameError, ProtocolError

_ACK_AFTER_S = 0.5


class SendWindow:
    """Numbers outgoing frames and limits how many are unacknowledged."""

    __slots__ = ("_max_bytes", "_max_frames", "_next_seq", "_unacked", "acked", "unacked_bytes")

    def __init__(self, max_frames: int, max_bytes: int) -> None:
        self._max_frames = max_frames
        self._max_bytes = max_bytes
        self._next_seq = 1
        self._unacked: deque[tuple[int, int]] = deque()  # The number and the size of each data frame.
        self.acked = 0  # The highest sequence number that the peer has acknowledged.
        self.unacked_bytes = 0

    def has_capacity(self) -> bool:
        """Return whether another data frame may be sent. That frame may exceed the byte limit."""
        return len(self._unacked) < self._max_frames and self.unacked_bytes < self._max_bytes

    def allocate_seq(self) -> int:
        """Allocate the next sequence number."""
        seq = self._next_seq
        self._next_seq = seq + 1
        return seq

    def add_unacked(self, seq: int, size: int) -> None:
        """Count a data frame of `size` bytes as unacknowledged."""
        self._unacked.append((seq, size))
        self.unacked_bytes += size

    def on_ack(self, seq: int) -> None:
        """Release all frames up to `seq`. Raises ProtocolError if it was never sent or precedes the last ack."""
        if seq >= self._next_seq or seq < self.acked:
            raise ProtocolError(f"acknowledgement of {seq} outside [{self.acked}, {self._next_seq - 1}]")
        self.acked = seq
        unacked = self._unacked
        while unacked and unacked[0][0] <= seq:
            _, size = unacked.popleft()
            self.unacked_bytes -= size


class ReceiveSequence:
    """Checks that incoming frames are consecutive and decides when to acknowledge them."""

    __slots__ = ("_ack_bytes", "_ack_due_at", "_unacked_bytes", "ack_every", "last", "unacked")

    def __init__(self, ack_every: int, window_bytes: int) -> None:
        self.ack_every = ack_every
        self._ack_bytes = window_bytes // 2
        self.last = 0  # The sequence number of the latest frame.
        # The number of data frames received since the last acknowledgement.
        self.unacked = 0
        self._unacked_bytes = 0
        self._ack_due_at = -math.inf  # When the latest acknowledgement became due.

    def accept(self, seq: int) -> None:
        """Record a frame's number. Raises CorruptFrameError on a gap or a replay."""
        if seq != self.last + 1:
            kind = "gap" if seq > self.last else "replay"
            raise CorruptFrameError(kind, f"sequence {seq} after {self.last}")
        self.last = seq

    def count_data_frame(self, size: int, now: float, *, has_routes: bool, sent_at: float) -> bool:
        """Count a data frame of `size` bytes, and return whether an acknowledgement is due.

        Args:
            now: When the frame arrived, in seconds.
            sent_at: When this end last began to write a frame.
        """
        self.unacked += 1
        self._unacked_bytes += size
        is_overdue = has_routes and now - max(self._ack_due_at, sent_at) >= _ACK_AFTER_S
        is_due = is_overdue or self.unacked >= self.ack_every or self._unacked_bytes >= self._ack_bytes
        if is_due:
            self._ack_due_at = now
        return is_due

    def take_ack(self) -> int:
        """Return the number to acknowledge, and reset the count of unacknowledged frames."""
        self.unacked = 0
        self._unacked_bytes = 0
        return self.last
