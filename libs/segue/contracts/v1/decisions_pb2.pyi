from segue.contracts.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AttemptOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ATTEMPT_OUTCOME_UNSPECIFIED: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_COMPLETED: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_DECLINED: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_TIMED_OUT: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_WORKER_LOST: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_WORKER_RETIRED: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_ROUTE_DROPPED: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_FAILED: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_CANCELLED: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_DEADLINE: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_PREEMPTED: _ClassVar[AttemptOutcome]
    ATTEMPT_OUTCOME_HANDED_OVER: _ClassVar[AttemptOutcome]

class RequestOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REQUEST_OUTCOME_UNSPECIFIED: _ClassVar[RequestOutcome]
    REQUEST_OUTCOME_RUNNING: _ClassVar[RequestOutcome]
    REQUEST_OUTCOME_COMPLETED: _ClassVar[RequestOutcome]
    REQUEST_OUTCOME_CANCELLED: _ClassVar[RequestOutcome]
    REQUEST_OUTCOME_FAILED: _ClassVar[RequestOutcome]
    REQUEST_OUTCOME_REFUSED: _ClassVar[RequestOutcome]
ATTEMPT_OUTCOME_UNSPECIFIED: AttemptOutcome
ATTEMPT_OUTCOME_COMPLETED: AttemptOutcome
ATTEMPT_OUTCOME_DECLINED: AttemptOutcome
ATTEMPT_OUTCOME_TIMED_OUT: AttemptOutcome
ATTEMPT_OUTCOME_WORKER_LOST: AttemptOutcome
ATTEMPT_OUTCOME_WORKER_RETIRED: AttemptOutcome
ATTEMPT_OUTCOME_ROUTE_DROPPED: AttemptOutcome
ATTEMPT_OUTCOME_FAILED: AttemptOutcome
ATTEMPT_OUTCOME_CANCELLED: AttemptOutcome
ATTEMPT_OUTCOME_DEADLINE: AttemptOutcome
ATTEMPT_OUTCOME_PREEMPTED: AttemptOutcome
ATTEMPT_OUTCOME_HANDED_OVER: AttemptOutcome
REQUEST_OUTCOME_UNSPECIFIED: RequestOutcome
REQUEST_OUTCOME_RUNNING: RequestOutcome
REQUEST_OUTCOME_COMPLETED: RequestOutcome
REQUEST_OUTCOME_CANCELLED: RequestOutcome
REQUEST_OUTCOME_FAILED: RequestOutcome
REQUEST_OUTCOME_REFUSED: RequestOutcome

class Failover(_message.Message):
    __slots__ = ("from_worker", "reason", "resumed_at", "to_worker", "pause_ms", "usage", "handover_cause")
    FROM_WORKER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    RESUMED_AT_FIELD_NUMBER: _ClassVar[int]
    TO_WORKER_FIELD_NUMBER: _ClassVar[int]
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_CAUSE_FIELD_NUMBER: _ClassVar[int]
    from_worker: str
    reason: AttemptOutcome
    resumed_at: int
    to_worker: str
    pause_ms: float
    usage: _common_pb2.Usage
    handover_cause: str
    def __init__(self, from_worker: _Optional[str] = ..., reason: _Optional[_Union[AttemptOutcome, str]] = ..., resumed_at: _Optional[int] = ..., to_worker: _Optional[str] = ..., pause_ms: _Optional[float] = ..., usage: _Optional[_Union[_common_pb2.Usage, _Mapping]] = ..., handover_cause: _Optional[str] = ...) -> None: ...

class DecisionAttempt(_message.Message):
    __slots__ = ("attempt", "choice", "outcome", "decline", "detail", "predicted_ttft_ms", "measured_ttft_ms", "usage", "timings")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    CHOICE_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    DECLINE_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    PREDICTED_TTFT_MS_FIELD_NUMBER: _ClassVar[int]
    MEASURED_TTFT_MS_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    TIMINGS_FIELD_NUMBER: _ClassVar[int]
    attempt: int
    choice: int
    outcome: AttemptOutcome
    decline: _common_pb2.DeclineReason
    detail: str
    predicted_ttft_ms: float
    measured_ttft_ms: float
    usage: _common_pb2.Usage
    timings: _common_pb2.Timings
    def __init__(self, attempt: _Optional[int] = ..., choice: _Optional[int] = ..., outcome: _Optional[_Union[AttemptOutcome, str]] = ..., decline: _Optional[_Union[_common_pb2.DeclineReason, str]] = ..., detail: _Optional[str] = ..., predicted_ttft_ms: _Optional[float] = ..., measured_ttft_ms: _Optional[float] = ..., usage: _Optional[_Union[_common_pb2.Usage, _Mapping]] = ..., timings: _Optional[_Union[_common_pb2.Timings, _Mapping]] = ...) -> None: ...

class PrunedCandidates(_message.Message):
    __slots__ = ("reason", "count")
    REASON_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    reason: str
    count: int
    def __init__(self, reason: _Optional[str] = ..., count: _Optional[int] = ...) -> None: ...

class DecisionRecord(_message.Message):
    __slots__ = ("request_id", "plan_id", "decided_ms", "router", "model", "fingerprint", "worker", "prompt_tokens", "resumed_at", "ranked", "pruned", "attempts", "facts_revision", "avoid", "task_step", "shed_reason", "outcome", "error", "elapsed_ms", "longest_pause_ms", "failovers", "prefetch")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PLAN_ID_FIELD_NUMBER: _ClassVar[int]
    DECIDED_MS_FIELD_NUMBER: _ClassVar[int]
    ROUTER_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    RESUMED_AT_FIELD_NUMBER: _ClassVar[int]
    RANKED_FIELD_NUMBER: _ClassVar[int]
    PRUNED_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    FACTS_REVISION_FIELD_NUMBER: _ClassVar[int]
    AVOID_FIELD_NUMBER: _ClassVar[int]
    TASK_STEP_FIELD_NUMBER: _ClassVar[int]
    SHED_REASON_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_MS_FIELD_NUMBER: _ClassVar[int]
    LONGEST_PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    FAILOVERS_FIELD_NUMBER: _ClassVar[int]
    PREFETCH_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    plan_id: int
    decided_ms: int
    router: str
    model: str
    fingerprint: str
    worker: str
    prompt_tokens: int
    resumed_at: int
    ranked: _containers.RepeatedCompositeFieldContainer[_common_pb2.Candidate]
    pruned: _containers.RepeatedCompositeFieldContainer[PrunedCandidates]
    attempts: _containers.RepeatedCompositeFieldContainer[DecisionAttempt]
    facts_revision: int
    avoid: _containers.RepeatedScalarFieldContainer[str]
    task_step: _common_pb2.TaskStep
    shed_reason: str
    outcome: RequestOutcome
    error: str
    elapsed_ms: float
    longest_pause_ms: float
    failovers: _containers.RepeatedCompositeFieldContainer[Failover]
    prefetch: bool
    def __init__(self, request_id: _Optional[str] = ..., plan_id: _Optional[int] = ..., decided_ms: _Optional[int] = ..., router: _Optional[str] = ..., model: _Optional[str] = ..., fingerprint: _Optional[str] = ..., worker: _Optional[str] = ..., prompt_tokens: _Optional[int] = ..., resumed_at: _Optional[int] = ..., ranked: _Optional[_Iterable[_Union[_common_pb2.Candidate, _Mapping]]] = ..., pruned: _Optional[_Iterable[_Union[PrunedCandidates, _Mapping]]] = ..., attempts: _Optional[_Iterable[_Union[DecisionAttempt, _Mapping]]] = ..., facts_revision: _Optional[int] = ..., avoid: _Optional[_Iterable[str]] = ..., task_step: _Optional[_Union[_common_pb2.TaskStep, str]] = ..., shed_reason: _Optional[str] = ..., outcome: _Optional[_Union[RequestOutcome, str]] = ..., error: _Optional[str] = ..., elapsed_ms: _Optional[float] = ..., longest_pause_ms: _Optional[float] = ..., failovers: _Optional[_Iterable[_Union[Failover, _Mapping]]] = ..., prefetch: _Optional[bool] = ...) -> None: ...

class AppendDecisionsRequest(_message.Message):
    __slots__ = ("records",)
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[DecisionRecord]
    def __init__(self, records: _Optional[_Iterable[_Union[DecisionRecord, _Mapping]]] = ...) -> None: ...

class AppendDecisionsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListDecisionsRequest(_message.Message):
    __slots__ = ("request_id", "from_ms", "until_ms", "worker", "outcome", "decline", "model", "page_size", "page_token", "shed", "failover")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    DECLINE_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SHED_FIELD_NUMBER: _ClassVar[int]
    FAILOVER_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    from_ms: int
    until_ms: int
    worker: str
    outcome: AttemptOutcome
    decline: _common_pb2.DeclineReason
    model: str
    page_size: int
    page_token: str
    shed: bool
    failover: bool
    def __init__(self, request_id: _Optional[str] = ..., from_ms: _Optional[int] = ..., until_ms: _Optional[int] = ..., worker: _Optional[str] = ..., outcome: _Optional[_Union[AttemptOutcome, str]] = ..., decline: _Optional[_Union[_common_pb2.DeclineReason, str]] = ..., model: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., shed: _Optional[bool] = ..., failover: _Optional[bool] = ...) -> None: ...

class ListDecisionsResponse(_message.Message):
    __slots__ = ("records", "next_page_token")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[DecisionRecord]
    next_page_token: str
    def __init__(self, records: _Optional[_Iterable[_Union[DecisionRecord, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class GetDecisionRequest(_message.Message):
    __slots__ = ("request_id",)
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    def __init__(self, request_id: _Optional[str] = ...) -> None: ...

class GetDecisionResponse(_message.Message):
    __slots__ = ("records",)
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[DecisionRecord]
    def __init__(self, records: _Optional[_Iterable[_Union[DecisionRecord, _Mapping]]] = ...) -> None: ...
