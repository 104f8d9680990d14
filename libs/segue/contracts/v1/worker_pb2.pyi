from segue.contracts.v1 import chunks_pb2 as _chunks_pb2
from segue.contracts.v1 import common_pb2 as _common_pb2
from segue.contracts.v1 import registration_pb2 as _registration_pb2
from segue.contracts.v1 import tunnel_pb2 as _tunnel_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TunnelMessage(_message.Message):
    __slots__ = ("offer", "cancel", "offer_reply", "delta", "result", "heartbeat", "snapshot_request", "elect", "run", "crash_report", "measure_request", "late_step")
    OFFER_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    OFFER_REPLY_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_REQUEST_FIELD_NUMBER: _ClassVar[int]
    ELECT_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    CRASH_REPORT_FIELD_NUMBER: _ClassVar[int]
    MEASURE_REQUEST_FIELD_NUMBER: _ClassVar[int]
    LATE_STEP_FIELD_NUMBER: _ClassVar[int]
    offer: Offer
    cancel: Cancel
    offer_reply: OfferReply
    delta: Delta
    result: Result
    heartbeat: Heartbeat
    snapshot_request: SnapshotRequest
    elect: ElectTunnel
    run: _common_pb2.TokenRun
    crash_report: CrashReport
    measure_request: MeasureRequest
    late_step: LateStep
    def __init__(self, offer: _Optional[_Union[Offer, _Mapping]] = ..., cancel: _Optional[_Union[Cancel, _Mapping]] = ..., offer_reply: _Optional[_Union[OfferReply, _Mapping]] = ..., delta: _Optional[_Union[Delta, _Mapping]] = ..., result: _Optional[_Union[Result, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., snapshot_request: _Optional[_Union[SnapshotRequest, _Mapping]] = ..., elect: _Optional[_Union[ElectTunnel, _Mapping]] = ..., run: _Optional[_Union[_common_pb2.TokenRun, _Mapping]] = ..., crash_report: _Optional[_Union[CrashReport, _Mapping]] = ..., measure_request: _Optional[_Union[MeasureRequest, _Mapping]] = ..., late_step: _Optional[_Union[LateStep, _Mapping]] = ...) -> None: ...

class Offer(_message.Message):
    __slots__ = ("assignment", "epoch", "request", "fingerprint", "candidate", "chain", "tenant_weight", "suspect", "shared_tokens", "starved_ms", "reserve_if_declined", "prompt_key")
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    CANDIDATE_FIELD_NUMBER: _ClassVar[int]
    CHAIN_FIELD_NUMBER: _ClassVar[int]
    TENANT_WEIGHT_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_FIELD_NUMBER: _ClassVar[int]
    SHARED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    STARVED_MS_FIELD_NUMBER: _ClassVar[int]
    RESERVE_IF_DECLINED_FIELD_NUMBER: _ClassVar[int]
    PROMPT_KEY_FIELD_NUMBER: _ClassVar[int]
    assignment: _common_pb2.AssignmentId
    epoch: int
    request: _common_pb2.GenerationRequest
    fingerprint: str
    candidate: _common_pb2.Candidate
    chain: _containers.RepeatedCompositeFieldContainer[_chunks_pb2.ChunkEntry]
    tenant_weight: float
    suspect: bool
    shared_tokens: int
    starved_ms: int
    reserve_if_declined: bool
    prompt_key: int
    def __init__(self, assignment: _Optional[_Union[_common_pb2.AssignmentId, _Mapping]] = ..., epoch: _Optional[int] = ..., request: _Optional[_Union[_common_pb2.GenerationRequest, _Mapping]] = ..., fingerprint: _Optional[str] = ..., candidate: _Optional[_Union[_common_pb2.Candidate, _Mapping]] = ..., chain: _Optional[_Iterable[_Union[_chunks_pb2.ChunkEntry, _Mapping]]] = ..., tenant_weight: _Optional[float] = ..., suspect: _Optional[bool] = ..., shared_tokens: _Optional[int] = ..., starved_ms: _Optional[int] = ..., reserve_if_declined: _Optional[bool] = ..., prompt_key: _Optional[int] = ...) -> None: ...

class CrashReport(_message.Message):
    __slots__ = ("epoch", "prompts", "may_be_kill")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PROMPTS_FIELD_NUMBER: _ClassVar[int]
    MAY_BE_KILL_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    prompts: _containers.RepeatedScalarFieldContainer[int]
    may_be_kill: bool
    def __init__(self, epoch: _Optional[int] = ..., prompts: _Optional[_Iterable[int]] = ..., may_be_kill: _Optional[bool] = ...) -> None: ...

class Cancel(_message.Message):
    __slots__ = ("assignment", "epoch")
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    assignment: _common_pb2.AssignmentId
    epoch: int
    def __init__(self, assignment: _Optional[_Union[_common_pb2.AssignmentId, _Mapping]] = ..., epoch: _Optional[int] = ...) -> None: ...

class OfferReply(_message.Message):
    __slots__ = ("assignment", "epoch", "accepted", "reason", "detail", "load")
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    assignment: _common_pb2.AssignmentId
    epoch: int
    accepted: bool
    reason: _common_pb2.DeclineReason
    detail: str
    load: Load
    def __init__(self, assignment: _Optional[_Union[_common_pb2.AssignmentId, _Mapping]] = ..., epoch: _Optional[int] = ..., accepted: _Optional[bool] = ..., reason: _Optional[_Union[_common_pb2.DeclineReason, str]] = ..., detail: _Optional[str] = ..., load: _Optional[_Union[Load, _Mapping]] = ...) -> None: ...

class Load(_message.Message):
    __slots__ = ("queue_ms", "active", "decoding", "waiting", "pages", "dominant_tenant", "queue_full", "starvation_reservations", "background_tenants", "headroom_tokens", "context_tokens", "server_pages", "prefetches")
    QUEUE_MS_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_FIELD_NUMBER: _ClassVar[int]
    DECODING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    PAGES_FIELD_NUMBER: _ClassVar[int]
    DOMINANT_TENANT_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FULL_FIELD_NUMBER: _ClassVar[int]
    STARVATION_RESERVATIONS_FIELD_NUMBER: _ClassVar[int]
    BACKGROUND_TENANTS_FIELD_NUMBER: _ClassVar[int]
    HEADROOM_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SERVER_PAGES_FIELD_NUMBER: _ClassVar[int]
    PREFETCHES_FIELD_NUMBER: _ClassVar[int]
    queue_ms: float
    active: int
    decoding: int
    waiting: int
    pages: Pages
    dominant_tenant: str
    queue_full: bool
    starvation_reservations: _containers.RepeatedCompositeFieldContainer[StarvationReservation]
    background_tenants: _containers.RepeatedScalarFieldContainer[str]
    headroom_tokens: int
    context_tokens: int
    server_pages: Pages
    prefetches: int
    def __init__(self, queue_ms: _Optional[float] = ..., active: _Optional[int] = ..., decoding: _Optional[int] = ..., waiting: _Optional[int] = ..., pages: _Optional[_Union[Pages, _Mapping]] = ..., dominant_tenant: _Optional[str] = ..., queue_full: _Optional[bool] = ..., starvation_reservations: _Optional[_Iterable[_Union[StarvationReservation, _Mapping]]] = ..., background_tenants: _Optional[_Iterable[str]] = ..., headroom_tokens: _Optional[int] = ..., context_tokens: _Optional[int] = ..., server_pages: _Optional[_Union[Pages, _Mapping]] = ..., prefetches: _Optional[int] = ...) -> None: ...

class StarvationReservation(_message.Message):
    __slots__ = ("request_id", "tenant", "priority", "all_tenants", "spare_tokens")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    ALL_TENANTS_FIELD_NUMBER: _ClassVar[int]
    SPARE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    tenant: str
    priority: int
    all_tenants: bool
    spare_tokens: int
    def __init__(self, request_id: _Optional[str] = ..., tenant: _Optional[str] = ..., priority: _Optional[int] = ..., all_tenants: _Optional[bool] = ..., spare_tokens: _Optional[int] = ...) -> None: ...

class Pages(_message.Message):
    __slots__ = ("total", "free", "reserved", "loading", "resident", "evicting", "evictable")
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    FREE_FIELD_NUMBER: _ClassVar[int]
    RESERVED_FIELD_NUMBER: _ClassVar[int]
    LOADING_FIELD_NUMBER: _ClassVar[int]
    RESIDENT_FIELD_NUMBER: _ClassVar[int]
    EVICTING_FIELD_NUMBER: _ClassVar[int]
    EVICTABLE_FIELD_NUMBER: _ClassVar[int]
    total: int
    free: int
    reserved: int
    loading: int
    resident: int
    evicting: int
    evictable: int
    def __init__(self, total: _Optional[int] = ..., free: _Optional[int] = ..., reserved: _Optional[int] = ..., loading: _Optional[int] = ..., resident: _Optional[int] = ..., evicting: _Optional[int] = ..., evictable: _Optional[int] = ...) -> None: ...

class Delta(_message.Message):
    __slots__ = ("assignment", "epoch", "index", "tokens", "logprobs", "usage", "timings", "prompt_logprobs")
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    LOGPROBS_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    TIMINGS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_LOGPROBS_FIELD_NUMBER: _ClassVar[int]
    assignment: _common_pb2.AssignmentId
    epoch: int
    index: int
    tokens: _containers.RepeatedScalarFieldContainer[int]
    logprobs: _containers.RepeatedCompositeFieldContainer[_common_pb2.TokenLogprobs]
    usage: _common_pb2.Usage
    timings: _common_pb2.Timings
    prompt_logprobs: _common_pb2.PromptLogprobs
    def __init__(self, assignment: _Optional[_Union[_common_pb2.AssignmentId, _Mapping]] = ..., epoch: _Optional[int] = ..., index: _Optional[int] = ..., tokens: _Optional[_Iterable[int]] = ..., logprobs: _Optional[_Iterable[_Union[_common_pb2.TokenLogprobs, _Mapping]]] = ..., usage: _Optional[_Union[_common_pb2.Usage, _Mapping]] = ..., timings: _Optional[_Union[_common_pb2.Timings, _Mapping]] = ..., prompt_logprobs: _Optional[_Union[_common_pb2.PromptLogprobs, _Mapping]] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("assignment", "epoch", "status", "finish_reason", "error", "usage", "timings", "heartbeat", "lost_images", "has_nan")
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    FINISH_REASON_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    TIMINGS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    LOST_IMAGES_FIELD_NUMBER: _ClassVar[int]
    HAS_NAN_FIELD_NUMBER: _ClassVar[int]
    assignment: _common_pb2.AssignmentId
    epoch: int
    status: _common_pb2.ResultStatus
    finish_reason: _common_pb2.FinishReason
    error: str
    usage: _common_pb2.Usage
    timings: _common_pb2.Timings
    heartbeat: int
    lost_images: _containers.RepeatedScalarFieldContainer[str]
    has_nan: bool
    def __init__(self, assignment: _Optional[_Union[_common_pb2.AssignmentId, _Mapping]] = ..., epoch: _Optional[int] = ..., status: _Optional[_Union[_common_pb2.ResultStatus, str]] = ..., finish_reason: _Optional[_Union[_common_pb2.FinishReason, str]] = ..., error: _Optional[str] = ..., usage: _Optional[_Union[_common_pb2.Usage, _Mapping]] = ..., timings: _Optional[_Union[_common_pb2.Timings, _Mapping]] = ..., heartbeat: _Optional[int] = ..., lost_images: _Optional[_Iterable[str]] = ..., has_nan: _Optional[bool] = ...) -> None: ...

class Resident(_message.Message):
    __slots__ = ("hash", "end", "tier", "fingerprint", "arrival_ms")
    HASH_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    ARRIVAL_MS_FIELD_NUMBER: _ClassVar[int]
    hash: str
    end: int
    tier: _common_pb2.Tier
    fingerprint: str
    arrival_ms: float
    def __init__(self, hash: _Optional[str] = ..., end: _Optional[int] = ..., tier: _Optional[_Union[_common_pb2.Tier, str]] = ..., fingerprint: _Optional[str] = ..., arrival_ms: _Optional[float] = ...) -> None: ...

class Gone(_message.Message):
    __slots__ = ("hash", "tier")
    HASH_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    hash: str
    tier: _common_pb2.Tier
    def __init__(self, hash: _Optional[str] = ..., tier: _Optional[_Union[_common_pb2.Tier, str]] = ...) -> None: ...

class LocalObjects(_message.Message):
    __slots__ = ("tier", "group", "added", "removed")
    TIER_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    tier: _common_pb2.Tier
    group: str
    added: _containers.RepeatedScalarFieldContainer[int]
    removed: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, tier: _Optional[_Union[_common_pb2.Tier, str]] = ..., group: _Optional[str] = ..., added: _Optional[_Iterable[int]] = ..., removed: _Optional[_Iterable[int]] = ...) -> None: ...

class PrefillCost(_message.Message):
    __slots__ = ("up_to_tokens", "ms_per_token")
    UP_TO_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MS_PER_TOKEN_FIELD_NUMBER: _ClassVar[int]
    up_to_tokens: int
    ms_per_token: float
    def __init__(self, up_to_tokens: _Optional[int] = ..., ms_per_token: _Optional[float] = ...) -> None: ...

class DecodeCost(_message.Message):
    __slots__ = ("lanes", "step_ms")
    LANES_FIELD_NUMBER: _ClassVar[int]
    STEP_MS_FIELD_NUMBER: _ClassVar[int]
    lanes: int
    step_ms: float
    def __init__(self, lanes: _Optional[int] = ..., step_ms: _Optional[float] = ...) -> None: ...

class TierCost(_message.Message):
    __slots__ = ("tier", "latency_ms", "bytes_per_ms")
    TIER_FIELD_NUMBER: _ClassVar[int]
    LATENCY_MS_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_MS_FIELD_NUMBER: _ClassVar[int]
    tier: _common_pb2.Tier
    latency_ms: float
    bytes_per_ms: float
    def __init__(self, tier: _Optional[_Union[_common_pb2.Tier, str]] = ..., latency_ms: _Optional[float] = ..., bytes_per_ms: _Optional[float] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("worker", "epoch", "sequence", "repeats", "draining", "load", "lanes", "page_tokens", "max_context", "models", "prefill", "decode", "tiers", "resident", "gone", "snapshot", "bytes_per_token", "max_num_batched_tokens", "tokenizer", "local_objects", "local_reset", "routers", "engine_timeout_ms", "engine_silence_ms", "ranks", "min_stored_tokens", "standby_eligible_tokens", "standby_copied_tokens", "allows_overtaking", "pace", "lacks_isolation", "prefill_pace", "server_offloads", "serves_memory_only")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    REPEATS_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    LANES_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MAX_CONTEXT_FIELD_NUMBER: _ClassVar[int]
    MODELS_FIELD_NUMBER: _ClassVar[int]
    PREFILL_FIELD_NUMBER: _ClassVar[int]
    DECODE_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    RESIDENT_FIELD_NUMBER: _ClassVar[int]
    GONE_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MAX_NUM_BATCHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TOKENIZER_FIELD_NUMBER: _ClassVar[int]
    LOCAL_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_RESET_FIELD_NUMBER: _ClassVar[int]
    ROUTERS_FIELD_NUMBER: _ClassVar[int]
    ENGINE_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    ENGINE_SILENCE_MS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    MIN_STORED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    STANDBY_ELIGIBLE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    STANDBY_COPIED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    ALLOWS_OVERTAKING_FIELD_NUMBER: _ClassVar[int]
    PACE_FIELD_NUMBER: _ClassVar[int]
    LACKS_ISOLATION_FIELD_NUMBER: _ClassVar[int]
    PREFILL_PACE_FIELD_NUMBER: _ClassVar[int]
    SERVER_OFFLOADS_FIELD_NUMBER: _ClassVar[int]
    SERVES_MEMORY_ONLY_FIELD_NUMBER: _ClassVar[int]
    worker: str
    epoch: int
    sequence: int
    repeats: int
    draining: bool
    load: Load
    lanes: int
    page_tokens: int
    max_context: int
    models: _containers.RepeatedScalarFieldContainer[str]
    prefill: _containers.RepeatedCompositeFieldContainer[PrefillCost]
    decode: _containers.RepeatedCompositeFieldContainer[DecodeCost]
    tiers: _containers.RepeatedCompositeFieldContainer[TierCost]
    resident: _containers.RepeatedCompositeFieldContainer[Resident]
    gone: _containers.RepeatedCompositeFieldContainer[Gone]
    snapshot: bool
    bytes_per_token: int
    max_num_batched_tokens: int
    tokenizer: str
    local_objects: _containers.RepeatedCompositeFieldContainer[LocalObjects]
    local_reset: bool
    routers: int
    engine_timeout_ms: int
    engine_silence_ms: int
    ranks: int
    min_stored_tokens: int
    standby_eligible_tokens: int
    standby_copied_tokens: int
    allows_overtaking: bool
    pace: Pace
    lacks_isolation: bool
    prefill_pace: Pace
    server_offloads: bool
    serves_memory_only: bool
    def __init__(self, worker: _Optional[str] = ..., epoch: _Optional[int] = ..., sequence: _Optional[int] = ..., repeats: _Optional[int] = ..., draining: _Optional[bool] = ..., load: _Optional[_Union[Load, _Mapping]] = ..., lanes: _Optional[int] = ..., page_tokens: _Optional[int] = ..., max_context: _Optional[int] = ..., models: _Optional[_Iterable[str]] = ..., prefill: _Optional[_Iterable[_Union[PrefillCost, _Mapping]]] = ..., decode: _Optional[_Iterable[_Union[DecodeCost, _Mapping]]] = ..., tiers: _Optional[_Iterable[_Union[TierCost, _Mapping]]] = ..., resident: _Optional[_Iterable[_Union[Resident, _Mapping]]] = ..., gone: _Optional[_Iterable[_Union[Gone, _Mapping]]] = ..., snapshot: _Optional[bool] = ..., bytes_per_token: _Optional[int] = ..., max_num_batched_tokens: _Optional[int] = ..., tokenizer: _Optional[str] = ..., local_objects: _Optional[_Iterable[_Union[LocalObjects, _Mapping]]] = ..., local_reset: _Optional[bool] = ..., routers: _Optional[int] = ..., engine_timeout_ms: _Optional[int] = ..., engine_silence_ms: _Optional[int] = ..., ranks: _Optional[int] = ..., min_stored_tokens: _Optional[int] = ..., standby_eligible_tokens: _Optional[int] = ..., standby_copied_tokens: _Optional[int] = ..., allows_overtaking: _Optional[bool] = ..., pace: _Optional[_Union[Pace, _Mapping]] = ..., lacks_isolation: _Optional[bool] = ..., prefill_pace: _Optional[_Union[Pace, _Mapping]] = ..., server_offloads: _Optional[bool] = ..., serves_memory_only: _Optional[bool] = ...) -> None: ...

class Pace(_message.Message):
    __slots__ = ("step_ms", "slowdown", "age_ms")
    STEP_MS_FIELD_NUMBER: _ClassVar[int]
    SLOWDOWN_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    step_ms: float
    slowdown: float
    age_ms: float
    def __init__(self, step_ms: _Optional[float] = ..., slowdown: _Optional[float] = ..., age_ms: _Optional[float] = ...) -> None: ...

class LateStep(_message.Message):
    __slots__ = ("model", "tenant")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ...) -> None: ...

class MeasureRequest(_message.Message):
    __slots__ = ("replaces_costs",)
    REPLACES_COSTS_FIELD_NUMBER: _ClassVar[int]
    replaces_costs: bool
    def __init__(self, replaces_costs: _Optional[bool] = ...) -> None: ...

class SnapshotRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ElectTunnel(_message.Message):
    __slots__ = ("term", "sequence")
    TERM_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    term: int
    sequence: int
    def __init__(self, term: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class WorkerGenerateRequest(_message.Message):
    __slots__ = ("request", "fingerprint", "chain", "attempt")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    CHAIN_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    request: _common_pb2.GenerationRequest
    fingerprint: str
    chain: _containers.RepeatedCompositeFieldContainer[_chunks_pb2.ChunkEntry]
    attempt: int
    def __init__(self, request: _Optional[_Union[_common_pb2.GenerationRequest, _Mapping]] = ..., fingerprint: _Optional[str] = ..., chain: _Optional[_Iterable[_Union[_chunks_pb2.ChunkEntry, _Mapping]]] = ..., attempt: _Optional[int] = ...) -> None: ...

class WorkerGenerateResponse(_message.Message):
    __slots__ = ("accepted", "delta", "result", "run")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    accepted: OfferReply
    delta: Delta
    result: Result
    run: _common_pb2.TokenRun
    def __init__(self, accepted: _Optional[_Union[OfferReply, _Mapping]] = ..., delta: _Optional[_Union[Delta, _Mapping]] = ..., result: _Optional[_Union[Result, _Mapping]] = ..., run: _Optional[_Union[_common_pb2.TokenRun, _Mapping]] = ...) -> None: ...

class DescribeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeResponse(_message.Message):
    __slots__ = ("endpoint", "models", "observation", "pages", "disk_bytes", "disk_cap_bytes", "checkpoints_pending", "assignments")
    class PagesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Pages
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Pages, _Mapping]] = ...) -> None: ...
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    MODELS_FIELD_NUMBER: _ClassVar[int]
    OBSERVATION_FIELD_NUMBER: _ClassVar[int]
    PAGES_FIELD_NUMBER: _ClassVar[int]
    DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINTS_PENDING_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    endpoint: _registration_pb2.Endpoint
    models: _containers.RepeatedCompositeFieldContainer[_registration_pb2.Model]
    observation: Heartbeat
    pages: _containers.MessageMap[str, Pages]
    disk_bytes: int
    disk_cap_bytes: int
    checkpoints_pending: int
    assignments: _containers.RepeatedCompositeFieldContainer[_common_pb2.AssignmentId]
    def __init__(self, endpoint: _Optional[_Union[_registration_pb2.Endpoint, _Mapping]] = ..., models: _Optional[_Iterable[_Union[_registration_pb2.Model, _Mapping]]] = ..., observation: _Optional[_Union[Heartbeat, _Mapping]] = ..., pages: _Optional[_Mapping[str, Pages]] = ..., disk_bytes: _Optional[int] = ..., disk_cap_bytes: _Optional[int] = ..., checkpoints_pending: _Optional[int] = ..., assignments: _Optional[_Iterable[_Union[_common_pb2.AssignmentId, _Mapping]]] = ...) -> None: ...

class DrainRequest(_message.Message):
    __slots__ = ("grace_ms",)
    GRACE_MS_FIELD_NUMBER: _ClassVar[int]
    grace_ms: int
    def __init__(self, grace_ms: _Optional[int] = ...) -> None: ...

class DrainResponse(_message.Message):
    __slots__ = ("clean", "cancelled", "unpublished")
    CLEAN_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    UNPUBLISHED_FIELD_NUMBER: _ClassVar[int]
    clean: bool
    cancelled: int
    unpublished: int
    def __init__(self, clean: _Optional[bool] = ..., cancelled: _Optional[int] = ..., unpublished: _Optional[int] = ...) -> None: ...
