"""Inputs of `WorkerMachine`, which `endpoint.interpreter` creates.

Offers, cancels and lost tunnels come from the network and may be late or duplicated. A `LocalEvent` comes from the
worker's own engine or restore code, and must follow the transition table in `machine`. Wherever an event has `queue_ms`
and `pages`, they mean the same as in `OfferReceived`.
"""

from __future__ import annotations

from dataclasses import dataclass

from segue.protocol.common import (
    NO_PROMPT_LOGPROBS,
    AssignmentId,
    DeclineReason,
    FinishReason,
    PromptLogprobs,
    ResultStatus,
    TierTokens,
    TokenLogprobs,
)
from segue.protocol.worker_messages import Cancel, Offer, Pages

NO_PAGES = Pages()


@dataclass(frozen=True, slots=True)
class OfferReceived:
    """A router's offer arrived.

    Attributes:
        tunnel: The interpreter's id of the tunnel or direct call that delivered the offer.
        queue_ms: The worker's current estimate of how long a new request would wait to be scheduled.
        pages: The current page counts, which are reported in the reply. If their `total` is 0, no limit is known.
        server_pages: A remote server's KV cache. It is reported in the reply too, but limits nothing.
    """

    offer: Offer
    tunnel: int
    queue_ms: float = 0.0
    pages: Pages = NO_PAGES
    server_pages: Pages = NO_PAGES


@dataclass(frozen=True, slots=True)
class CancelReceived:
    """A router cancelled an assignment."""

    cancel: Cancel


@dataclass(frozen=True, slots=True)
class ReservationMade:
    """`Reserve` succeeded. The first `resident_tokens` tokens are already cached on the device."""

    assignment: AssignmentId
    resident_tokens: int
    queue_ms: float = 0.0
    pages: Pages = NO_PAGES
    server_pages: Pages = NO_PAGES


@dataclass(frozen=True, slots=True)
class ReservationRefused:
    """`Reserve` failed and reserved nothing. `reason` is INSUFFICIENT_PAGES or PREFIX_GONE."""

    assignment: AssignmentId
    reason: DeclineReason
    detail: str = ""
    queue_ms: float = 0.0
    pages: Pages = NO_PAGES
    server_pages: Pages = NO_PAGES


@dataclass(frozen=True, slots=True)
class GrowthRefused:
    """`Grow` found too few free pages, and the reservation is unchanged."""

    assignment: AssignmentId


@dataclass(frozen=True, slots=True)
class GrowthDue:
    """The timer of `SetGrowthTimer` fired. Pages can come free without an event, for example when a copy ends."""


@dataclass(frozen=True, slots=True)
class FetchStarted:
    """The restore stopped queueing and began to read. This event is optional and only affects timings."""

    assignment: AssignmentId


@dataclass(frozen=True, slots=True)
class RestoreDone:
    """The restore finished. `cached_tokens` is the length of the whole prefix that is now on the device."""

    assignment: AssignmentId
    cached_tokens: int
    restored: tuple[TierTokens, ...] = ()


@dataclass(frozen=True, slots=True)
class RestoreFailed:
    """A chunk was missing, corrupt or too slow. The tokens after `cached_tokens` will be prefilled."""

    assignment: AssignmentId
    cached_tokens: int
    restored: tuple[TierTokens, ...] = ()
    reason: str = ""


@dataclass(frozen=True, slots=True)
class LaneGranted:
    """The request got a lane (a slot in the batch) and prefill began after `cached_tokens`. This event is optional."""

    assignment: AssignmentId
    cached_tokens: int = 0


@dataclass(frozen=True, slots=True)
class PrefillDone:
    """The engine has processed the whole input.

    Attributes:
        computed_tokens: Input tokens that were computed rather than found in the cache. At least 1.
        first_token_ms: The part of the time since `LaneGranted` to report as the first decode step, because the last
            prefill step also samples the first token.
        queued_ms: The part of that time to report as queueing, because the batch spent it on earlier prompts.
    """

    assignment: AssignmentId
    computed_tokens: int
    first_token_ms: float = 0.0
    queued_ms: float = 0.0


@dataclass(frozen=True, slots=True)
class TokensSampled:
    """One engine step generated these tokens, and `WorkerMachine.try_count_tokens` did not handle them."""

    assignment: AssignmentId
    tokens: tuple[int, ...]
    logprobs: tuple[TokenLogprobs, ...] = ()
    prompt_logprobs: PromptLogprobs = NO_PROMPT_LOGPROBS
    pages: Pages = NO_PAGES


@dataclass(frozen=True, slots=True)
class Finished:
    """Generation ended normally, and `Quiesced` follows.

    An engine that learns the cached prefix's length only now gives it as `cached_tokens`, to correct `PrefillDone`.
    """

    assignment: AssignmentId
    finish_reason: FinishReason
    cached_tokens: int | None = None


@dataclass(frozen=True, slots=True)
class RunFailed:
    """The engine failed the request. `Quiesced` follows."""

    assignment: AssignmentId
    error: str
    status: ResultStatus = ResultStatus.FAILED  # It can also be INVALID, FULL or SHUTTING_DOWN.
    lost_images: tuple[str, ...] = ()  # Digests of the prompt's images that are missing or corrupt in the bucket.
    has_nan: bool = False


@dataclass(frozen=True, slots=True)
class Quiesced:
    """No kernel or copy uses the assignment's pages any more, so they can be released."""

    assignment: AssignmentId


@dataclass(frozen=True, slots=True)
class TunnelLost:
    """A tunnel broke, which cancels its assignments."""

    tunnel: int


@dataclass(frozen=True, slots=True)
class DrainRequested:
    """The worker must stop accepting new work."""


@dataclass(frozen=True, slots=True)
class DrainExpired:
    """The drain's grace period ended, which cancels the remaining assignments."""


@dataclass(frozen=True, slots=True)
class Restarted:
    """The worker has a new epoch, and all earlier assignments are void."""

    epoch: int


LocalEvent = (
    ReservationMade
    | ReservationRefused
    | GrowthRefused
    | FetchStarted
    | RestoreDone
    | RestoreFailed
    | LaneGranted
    | PrefillDone
    | TokensSampled
    | Finished
    | RunFailed
    | Quiesced
)
"""The events that the worker's own engine or restore code reports about one assignment."""

WorkerEvent = (
    OfferReceived | CancelReceived | TunnelLost | DrainRequested | DrainExpired | GrowthDue | Restarted | LocalEvent
)
