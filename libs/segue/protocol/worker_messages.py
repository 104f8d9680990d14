"""Immutable messages between router and worker, which mirror `protos/segue/v1/worker.proto` field by field."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.common import (
    NO_PROMPT_LOGPROBS,
    NO_TIMINGS,
    NO_USAGE,
    AssignmentId,
    Candidate,
    DeclineReason,
    FinishReason,
    GenerationRequest,
    PromptLogprobs,
    ResultStatus,
    Tier,
    Timings,
    TokenLogprobs,
    TokenRun,
    UnknownMessage,
    Usage,
)


@dataclass(frozen=True, slots=True)
class Offer:
    """Asks one worker process to run a request. The worker may decline.

    Attributes:
        candidate: The router's plan for this worker: the cached prefix, its tier and the predicted times.
        chain: The stored chunks to restore, starting after the prefix that is on the device.
        tenant_weight: The weight by which the worker divides its capacity among tenants. 0 means 1.
        suspect: A crash report has named the prompt. A worker runs only one suspect at a time, until its first token.
        shared_tokens: The length of the prefix that the prompt shares with earlier requests. A model with sparse layer
            groups stores its windows there, so that a later restore can end there. It is 0 for other models.
        starved_ms: For how long a starved request has waited at the router. It is 0 for all others.
        reserve_if_declined: If the worker declines because it is full, it makes a `StarvationReservation`.
        prompt_key: The router's hash of the prompt, by which a `CrashReport` names it.
    """

    assignment: AssignmentId
    epoch: int
    request: GenerationRequest
    fingerprint: str
    candidate: Candidate
    chain: tuple[ChunkEntry, ...] = ()
    tenant_weight: float = 0.0
    suspect: bool = False
    shared_tokens: int = 0
    starved_ms: int = 0
    reserve_if_declined: bool = False
    prompt_key: int = 0


@dataclass(frozen=True, slots=True)
class Cancel:
    """Tells a worker to stop one assignment. Other attempts of the same request are unaffected."""

    assignment: AssignmentId
    epoch: int


@dataclass(frozen=True, slots=True)
class Pages:
    """KV cache pages of one layer group by state: free + reserved + loading + resident + evicting = total."""

    total: int = 0
    free: int = 0
    reserved: int = 0  # Set aside for an assignment, and not yet filled.
    loading: int = 0  # Being filled by a restore.
    resident: int = 0
    evicting: int = 0  # Evicted, but a copy is still reading them.
    evictable: int = 0  # The part of `resident` that could be evicted now.


@dataclass(frozen=True, slots=True)
class StarvationReservation:
    """KV cache that a worker keeps free for a request that smaller ones have overtaken for too long.

    Attributes:
        request_id: The starved request.
        tenant: Its `tenant_tag`.
        priority: Its priority. The tenant's more urgent requests, which have a lower value, may still overtake it.
        all_tenants: Whether other tenants' requests must wait too.
        spare_tokens: The KV cache that is available beyond the reservation. Any request may have this much.
    """

    request_id: str
    tenant: str
    priority: int = 0
    all_tenants: bool = False
    spare_tokens: int = 0

    def holds_back(self, request: GenerationRequest, tokens: int) -> bool:
        """Return whether the worker refuses `request` this many tokens of KV cache because of the reservation."""
        if request.request_id == self.request_id or tokens <= self.spare_tokens:
            return False
        if request.tenant_tag == self.tenant:
            return request.priority >= self.priority
        return self.all_tenants


@dataclass(frozen=True, slots=True)
class Load:
    """A worker's queue time, its assignment counts, and the page counts of its largest layer group.

    A full worker may still accept an offer by preempting an answer of the `dominant_tenant`, or the background work of
    the offer's own tenant. It reports both, so that a router knows which offers are worth making.
    """

    queue_ms: float = 0.0  # The predicted wait before a new assignment's prefill would start.
    active: int = 0  # Accepted assignments that have not ended.
    decoding: int = 0  # Active assignments that are past their prefill.
    waiting: int = 0  # Active assignments that have no lane yet.
    pages: Pages = Pages()
    dominant_tenant: str = ""  # The `tenant_tag` of the tenant that uses the most, relative to its tenant weight.
    queue_full: bool = False  # The worker has its maximum number of assignments.
    starvation_reservations: tuple[StarvationReservation, ...] = ()
    background_tenants: tuple[str, ...] = ()  # The `tenant_tag` of each tenant with preemptible background work.
    headroom_tokens: int = 0  # Available KV cache that offers cannot get, because accepted answers will grow into it.
    context_tokens: int = 0  # The input of all active assignments, and their output so far.
    server_pages: Pages = Pages()  # A remote server's real KV cache, if its size is known. It limits no offer.
    prefetches: int = 0  # Active assignments that have no client: the prefetches of handovers, and test prompts.


@dataclass(frozen=True, slots=True)
class OfferReply:
    """A worker's answer to an offer. An acceptance means that KV cache capacity is already reserved."""

    assignment: AssignmentId
    epoch: int
    accepted: bool
    reason: DeclineReason = DeclineReason.UNSPECIFIED
    detail: str = ""
    load: Load = Load()


@dataclass(frozen=True, slots=True)
class Delta:
    """An attempt's first tokens, with its usage and timings. All its further tokens are sent as `TokenRun`s.

    `index` is the position of the first token in the request's output, counted over all attempts.
    """

    assignment: AssignmentId
    epoch: int
    index: int
    tokens: tuple[int, ...]
    logprobs: tuple[TokenLogprobs, ...] = ()
    usage: Usage = NO_USAGE
    timings: Timings = NO_TIMINGS
    prompt_logprobs: PromptLogprobs = NO_PROMPT_LOGPROBS


@dataclass(frozen=True, slots=True)
class Result:
    """A worker's final message for an assignment.

    `heartbeat` is the sequence number of the last heartbeat sent to this router, or 0. Once the router has that
    heartbeat, it knows the prefixes that the assignment left in the cache.
    """

    assignment: AssignmentId
    epoch: int
    status: ResultStatus
    finish_reason: FinishReason = FinishReason.UNSPECIFIED
    error: str = ""
    usage: Usage = NO_USAGE
    timings: Timings = NO_TIMINGS
    heartbeat: int = 0
    lost_images: tuple[str, ...] = ()  # Digests of the images that are missing or corrupt in the bucket.
    has_nan: bool = False  # The assignment has FAILED because the model's output contained NaN.


@dataclass(frozen=True, slots=True)
class Resident:
    """A prefix of `end` tokens that is resident on a worker (tier GPU), or will be after a prefill (tier INFLIGHT)."""

    hash: str
    end: int
    tier: Tier
    fingerprint: str
    arrival_ms: float = 0.0  # For INFLIGHT, the predicted time until the prefill has computed `end` tokens.


@dataclass(frozen=True, slots=True)
class Gone:
    """Withdraws the `Resident` with this hash, because the worker no longer has the prefix in the given tier."""

    hash: str
    tier: Tier


@dataclass(frozen=True, slots=True)
class LocalObjects:
    """Objects of one layer group that entered or left a worker's RAM or SSD tier, each named by its `short_hash`."""

    tier: Tier
    group: str
    added: tuple[int, ...] = ()
    removed: tuple[int, ...] = ()


def short_hash(chunk_hash: str) -> int:
    """Return the first 56 bits of a chunk's hash. A collision costs only a failed restore, which uses full hashes."""
    return int(chunk_hash[:14], 16)


@dataclass(frozen=True, slots=True)
class PrefillCost:
    """Measured mean ms per token of prefilling a whole prompt of at most `up_to_tokens`."""

    up_to_tokens: int
    ms_per_token: float


def prefill_ms_per_token(costs: Sequence[PrefillCost], context_tokens: int) -> float:
    """Look up a context length in a non-empty, ascending cost table. Longer contexts use the last entry."""
    return next((cost for cost in costs if context_tokens <= cost.up_to_tokens), costs[-1]).ms_per_token


@dataclass(frozen=True, slots=True)
class DecodeCost:
    """Measured duration of one decode step at a batch size of `lanes`."""

    lanes: int
    step_ms: float


@dataclass(frozen=True, slots=True)
class TierCost:
    """Measured cost of reading from a tier. For GPU it is the cost of the host-to-device copy."""

    tier: Tier
    latency_ms: float
    bytes_per_ms: float


@dataclass(frozen=True, slots=True)
class Pace:
    """The time of a worker's latest steps of one kind. All fields are 0 if it is unknown."""

    step_ms: float = 0.0
    slowdown: float = 0.0  # How many times slower its recent steps are than its earlier ones at the same load.
    age_ms: float = 0.0  # The time since `step_ms` was measured.

    def if_current(self) -> Pace:
        """Return this pace, or an unknown one if it is over a minute old."""
        return self if self.age_ms <= 60_000 else Pace()


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A worker's periodic report of its load, measured costs and cached prefixes.

    The cache is reported as changes since the previous heartbeat, separately for the device and for the lower tiers.
    A router that is new, or has missed a change, needs a complete report:

        where         changes              complete report
        device        `resident`, `gone`   One heartbeat, with `snapshot` set.
        RAM and SSD   `local_objects`      A listing. It starts with `local_reset`, and can take several heartbeats.

    Attributes:
        sequence: Counts from 1 for each router, so that the router can detect a missed change.
        draining: The worker is about to stop, so routers should hand its streams over.
        lanes: The maximum number of sequences in a batch.
        models: The fingerprints of the loaded variants.
        prefill: The prefill speed by ascending prompt length.
        decode: The duration of a decode step by ascending batch size.
        tiers: The cost of reading from each tier.
        resident: The prefixes that were added or have changed on the device.
        gone: The prefixes that have left the device.
        snapshot: `resident` has all prefixes on the device, and replaces the earlier reports.
        bytes_per_token: The size of one token's KV cache over all layers.
        max_num_batched_tokens: The maximum number of tokens in one step of the engine, or 0 if it is not reported.
        tokenizer: The digest of the worker's tokenizer.
        local_objects: The objects that have entered or left RAM and SSD. During a listing, it also has older objects.
        local_reset: A listing starts, so the router must first forget the contents of RAM and SSD.
        repeats: The number of directly preceding heartbeats that the router has missed, and whose changes this one
            includes. If heartbeats 8 and 9 were lost with a tunnel, heartbeat 10 has `repeats=2`.
        routers: The number of routers that get this worker's heartbeats, or 0 if it is not reported. Each router
            expects at least an equal share of the capacity that comes free.
        engine_timeout_ms: The time after which the worker fails a stalled attempt, or 0 if it is not reported.
        engine_silence_ms: How long the remote engine's server has failed to respond, or 0.
        ranks: The data-parallel ranks among which its sequences are divided, or 0 if it is not reported.
        min_stored_tokens: The worker stores no sequence that is shorter than this.
        standby_eligible_tokens: The tokens of the running requests that are long enough for a standby copy.
        standby_copied_tokens: The part of those tokens that has a copy.
        allows_overtaking: Its engine follows `GenerationRequest.overtakes`.
        lacks_isolation: It fails a request that `needs_isolation`, because its server's cache ignores salts.
        server_offloads: Its server offloads KV cache, and may thus load prefixes that `resident` does not list.
        serves_memory_only: It runs requests that are `memory_only`.
    """

    worker: str
    epoch: int
    sequence: int
    draining: bool = False
    load: Load = Load()
    lanes: int = 0
    page_tokens: int = 0
    max_context: int = 0
    models: tuple[str, ...] = ()
    prefill: tuple[PrefillCost, ...] = ()
    decode: tuple[DecodeCost, ...] = ()
    tiers: tuple[TierCost, ...] = ()
    resident: tuple[Resident, ...] = ()
    gone: tuple[Gone, ...] = ()
    snapshot: bool = False
    bytes_per_token: int = 0
    max_num_batched_tokens: int = 0
    tokenizer: str = ""
    local_objects: tuple[LocalObjects, ...] = ()
    local_reset: bool = False
    repeats: int = 0
    routers: int = 0
    engine_timeout_ms: int = 0
    engine_silence_ms: int = 0
    ranks: int = 0
    min_stored_tokens: int = 0
    standby_eligible_tokens: int = 0
    standby_copied_tokens: int = 0
    allows_overtaking: bool = False
    pace: Pace = Pace()  # Of steps that only decode.
    lacks_isolation: bool = False
    prefill_pace: Pace = Pace()  # Of steps with a prefill. Its `step_ms` is their time per prompt token.
    server_offloads: bool = False
    serves_memory_only: bool = False


@dataclass(frozen=True, slots=True)
class CrashReport:
    """A worker's last message after its engine has died or hung.

    `prompts` has the `Offer.prompt_key` of each assignment whose prefill or first step was in flight.
    """

    epoch: int
    prompts: tuple[int, ...] = ()
    may_be_kill: bool = False  # The worker cannot tell its engine's crash from a kill.


@dataclass(frozen=True, slots=True)
class SnapshotRequest:
    """Asks a worker for a snapshot of its device and a new listing of its RAM and SSD tiers."""


TEST_PROMPT_TOKENS = 512
"""The length of the prompt that a worker runs for a `MeasureRequest`."""

TEST_PROMPT_ID_PREFIX = "test-prompt-"
"""The start of that prompt's request id."""


@dataclass(frozen=True, slots=True)
class MeasureRequest:
    """Asks a worker to run a test prompt, which gives it a new pace."""

    replaces_costs: bool = False  # The test should replace the costs too, and so needs a worker that has been idle.


@dataclass(frozen=True, slots=True)
class LateStep:
    """A later step that is waiting too long. Workers relay it between routers, which do not know each other."""

    model: str
    tenant: str


@dataclass(frozen=True, slots=True)
class ElectTunnel:
    """Tells a worker to send this router's heartbeats on the tunnel that carries this message.

    A router can have several tunnels to a worker, but only one carries heartbeats. If it is lost, the router elects
    another.

    Attributes:
        term: Numbers the router's elections. The worker ignores one that is not higher than the last, because messages
            on different tunnels can overtake each other.
        sequence: The last heartbeat that the router has applied. The next one includes all changes since then. With 0,
            or a number that the worker no longer remembers, this message also acts as a `SnapshotRequest`.
    """

    term: int
    sequence: int = 0


TunnelValue = (
    Offer
    | Cancel
    | OfferReply
    | Delta
    | TokenRun
    | Result
    | Heartbeat
    | CrashReport
    | SnapshotRequest
    | MeasureRequest
    | LateStep
    | ElectTunnel
    | UnknownMessage
)
"""Any message between router and worker. Their tunnel carries each one as a `TunnelMessage`."""
