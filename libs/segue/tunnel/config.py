"""Limits and timeouts of a tunnel. Sizes are in bytes and times in seconds."""

from dataclasses import dataclass, field

_MIB = 1 << 20


@dataclass(frozen=True, slots=True)
class ChannelLimits:
    """Limits of one route's buffer, for each direction.

    Above `high_items` or `high_bytes`, the buffer is congested and merges payloads. The route is dropped if the buffer
    would exceed `max_items` or `max_bytes`, or if it stays congested for `congested_s`.
    """

    max_items: int = 768
    max_bytes: int = 8 * _MIB
    high_items: int = 576
    high_bytes: int = 6 * _MIB
    congested_s: float = 2.0

    def __post_init__(self) -> None:
        if not 0 < self.high_items <= self.max_items or not 0 < self.high_bytes <= self.max_bytes:
            raise ValueError(f"a high watermark must lie in (0, maximum]: {self}")
        if self.congested_s < 0:
            raise ValueError(f"congested_s must not be negative: {self.congested_s}")


@dataclass(frozen=True, slots=True)
class HealthLimits:
    """Thresholds for treating a tunnel as degraded or lost.

    Attributes:
        ping_multiple: A ping is slow if it takes more than this multiple of the median round trip.
        ping_floor_s: A ping faster than this is never slow, which filters out scheduling noise.
        min_samples: Pings required before the median is used.
        good_to_clear: Consecutive good pings that make a degraded tunnel healthy again.
        stall_s: A write that blocks for longer than this degrades the tunnel.
        pong_timeout_s: The tunnel is closed if no frame at all arrives for this long while a ping is unanswered.
    """

    ping_multiple: float = 4.0
    ping_floor_s: float = 0.05
    min_samples: int = 3
    good_to_clear: int = 3
    stall_s: float = 1.0
    pong_timeout_s: float = 10.0


@dataclass(frozen=True, slots=True)
class TunnelConfig:
    """Settings of one end of a tunnel. The limits on frames and on the window must match the peer's.

    Attributes:
        max_frame_bytes: Maximum frame size. The default is below gRPC's 4 MiB message limit.
        max_items: Maximum payloads per frame.
        command_items: Maximum payloads in the send queue (also called the command channel), which all routes share.
        command_bytes: Maximum bytes in the send queue.
        window_frames: Maximum unacknowledged frames. A receiver reads at most one frame per iteration of its event
            loop, so this bounds the delay at a busy receiver. It hardly limits throughput, because the payloads that
            queue up while the window is full are sent together in the next frame.
        window_bytes: Maximum unacknowledged bytes.
        ack_every: The most data frames per acknowledgement (`sequence`). An acknowledgement costs as much as a small
            frame, so no timer sends one earlier.
        ping_jitter_s: Maximum random deviation from `ping_interval_s`.
        close_timeout_s: Time allowed for a graceful close.
        tombstones: Number of recently closed routes to remember, so that their late payloads are dropped silently.
        route: Limits of each route's buffers.
    """

    max_frame_bytes: int = 4 * _MIB - 65536
    max_items: int = 4096
    command_items: int = 4096
    command_bytes: int = 16 * _MIB
    window_frames: int = 16
    window_bytes: int = 32 * _MIB
    ack_every: int = 12
    ping_interval_s: float = 8.0
    ping_jitter_s: float = 2.0
    close_timeout_s: float = 1.0
    tombstones: int = 4096
    route: ChannelLimits = field(default_factory=ChannelLimits)
    health: HealthLimits = field(default_factory=HealthLimits)

    def __post_init__(self) -> None:
        if self.ack_every > self.window_frames:
            raise ValueError(f"the window could fill before ack_every {self.ack_every} frames are acknowledged")
        if self.command_bytes < self.max_frame_bytes:
            raise ValueError(f"command_bytes {self.command_bytes} cannot hold one frame of {self.max_frame_bytes}")
        if not 0 <= self.ping_jitter_s <= self.ping_interval_s:
            raise ValueError(f"ping_jitter_s must lie in [0, ping_interval_s]: {self.ping_jitter_s}")
