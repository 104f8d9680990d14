"""The hardware model of trace replay: fixed speeds and cache sizes, identical under every routing policy."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class TierSet(Enum):
    """The tiers from which simulated workers may restore. Each set includes the one before it."""

    LOCAL = "local"  # The worker's own device, RAM and SSD.
    PEER = "+peer"
    OBJECT = "+object"

    @property
    def has_peers(self) -> bool:
        """Whether workers can read each other's RAM and SSD."""
        return self is not TierSet.LOCAL

    @property
    def has_object_store(self) -> bool:
        """Whether there is a shared object store."""
        return self is TierSet.OBJECT


class ReportError(Enum):
    """How the costs that workers report deviate from their true costs."""

    NONE = "none"
    REDRAWN = "redrawn"  # Each heartbeat has a new random error.
    PERSISTENT = "persistent"  # Each worker has one random error for the whole run.


@dataclass(frozen=True, slots=True)
class Transfer:
    """The cost of loading KV cache from one tier into host memory."""

    per_token_ms: float
    latency_ms: float

    def __add__(self, other: Transfer) -> Transfer:
        return Transfer(self.per_token_ms + other.per_token_ms, self.latency_ms + other.latency_ms)


@dataclass(frozen=True, slots=True)
class Costs:
    """Speeds and capacities of a simulated worker. Capacities are in 512-token blocks."""

    lanes: int = 16  # Maximum batch size.
    decode_step_ms: float = 12.0  # Independent of the batch size.
    prefill_ms_per_token: float = 0.15
    restore_ms_per_token: float = 0.01  # The copy from host memory to the device.
    max_num_batched_tokens: int = 2_048
    ram: Transfer = Transfer(0.005, 0.1)
    ssd: Transfer = Transfer(0.03, 0.5)
    peer: Transfer = Transfer(0.06, 2.0)  # Added to the cost of the peer's own tier.
    object_store: Transfer = Transfer(0.08, 60.0)
    device_blocks: int = 400
    ram_blocks: int = 2_000
    ssd_blocks: int = 8_000
    upload_delay_ms: float = 5_000.0  # From computing a block until it is in the object store.
    network_ms: float = 0.5  # One way between router and worker.
    heartbeat_ms: float = 500.0
    report_delay_ms: float = 500.0  # The age of a heartbeat when the policy receives it.
    max_report_error: float = 0.3

    def work_ms(self, prefilled: int, restored: int, generated: int) -> float:
        """Return the device time for these token counts on a worker with a full batch. Load is measured in this."""
        decode_ms = self.decode_step_ms * generated / self.lanes
        return self.prefill_ms_per_token * prefilled + self.restore_ms_per_token * restored + decode_ms


DEFAULT_COSTS = Costs()
