"""Parameters of the router machine, the worker machine and worker discovery.

These are plain values with defaults. Each service fills some of them from its settings. The parameters of routing are
in `routing/knobs.py`.
"""

from __future__ import annotations

from dataclasses import dataclass

from segue.protocol.messages import GROWTH_TOKENS, TURN_TOKENS


@dataclass(frozen=True, slots=True)
class RouterKnobs:
    """Parameters of the router state machine.

    Attributes:
        offer_timeout_ms: Time after which an unanswered offer is cancelled and the next candidate is tried.
        default_deadline_ms: The longest wait for a token, if a request does not set it.
        max_inflight_offers: Unanswered offers allowed per worker process. Further requests for it are queued.
        max_attempts: Failed attempts after which a request fails. Declines for load and offer timeouts do not count.
        drop_window_ms: An attempt that broke off this shortly before its worker crashed is attributed to that crash.
        max_queue_size: A new request is refused if this many would be ahead of it in the queue.
        prompt_quarantine_ms: The quarantine of a prompt after its second crash. Each further crash multiplies it.
        max_queue_wait_ms: A new request is shed if it is predicted to wait longer than this.
        overdue_ms: How long a request is its tenant's oldest blocked one before a worker is asked to save room for it.
        coverage_check_ms: How often a stream without a worker is planned again, as its limit depends on other workers.
        wake_passes: Queued requests that may try one freed slot before the wake-up is dropped.
        retry_after_ms: Retry hint for a request that is refused because of overload or a lack of workers.
        tenant_weights: Fair-queue weight by tenant. Unlisted tenants have weight 1.
        ranked_recorded: Maximum number of a plan's candidates that are tried and recorded.
    """

    offer_timeout_ms: float = 500.0
    default_deadline_ms: float = 600_000.0
    max_inflight_offers: int = 8
    max_attempts: int = 6
    drop_window_ms: float = 2_000.0
    prompt_quarantine_ms: float = 2_000.0
    max_queue_size: int = 1_024
    max_queue_wait_ms: float = 15_000.0
    overdue_ms: float = 2_000.0
    coverage_check_ms: float = 5_000.0
    wake_passes: int = 16
    retry_after_ms: int = 1_000
    tenant_weights: tuple[tuple[str, float], ...] = ()
    ranked_recorded: int = 64


@dataclass(frozen=True, slots=True)
class WorkerKnobs:
    """Parameters of the worker state machine.

    Attributes:
        max_requests: Concurrent assignments. Further offers are declined with QUEUE_FULL.
        lanes: The engine's maximum sequences in one batch.
        step_tokens: The engine's maximum tokens in one step.
        page_tokens: The engine's tokens per KV cache page.
        queue_margin_ratio: An offer is declined with QUEUE_LONGER if the real queue exceeds the router's prediction
            by more than this fraction, by more than `queue_margin_ms`, and by more than the prefill time that
            the worker's own copy of the prefix saves.
        queue_margin_ms: The absolute part of that margin.
        attempts_remembered: Finished requests whose last attempt number is kept to detect duplicate offers.
        growth_tokens: Output tokens that are reserved ahead of an answer, again whenever half of them are used.
        turn_tokens: Output after which an attempt yields to requests that have waited too long.
        max_lane_wait_ms: The wait for a lane after which a request gets one from its own tenant's long answers.
    """

    max_requests: int = 64
    lanes: int = 8
    step_tokens: int = 512
    page_tokens: int = 16
    queue_margin_ratio: float = 0.5
    queue_margin_ms: float = 200.0
    attempts_remembered: int = 8_192
    growth_tokens: int = GROWTH_TOKENS
    turn_tokens: int = TURN_TOKENS
    max_lane_wait_ms: float = 30_000.0


@dataclass(frozen=True, slots=True)
class DiscoveryKnobs:
    """Parameters of the router's registry of live workers.

    Attributes:
        expiry_ms: Time without a heartbeat or any other frame after which a worker is unavailable.
        workers_remembered: Departed workers whose last epoch is kept to reject delayed heartbeats.
    """

    expiry_ms: float = 5_000.0
    workers_remembered: int = 65_536


ROUTER_KNOBS = RouterKnobs()
WORKER_KNOBS = WorkerKnobs()
DISCOVERY_KNOBS = DiscoveryKnobs()
