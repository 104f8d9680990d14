from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CollectReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COLLECT_REASON_UNSPECIFIED: _ClassVar[CollectReason]
    COLLECT_REASON_IDLE: _ClassVar[CollectReason]
    COLLECT_REASON_AGE: _ClassVar[CollectReason]
    COLLECT_REASON_SUPERSEDED: _ClassVar[CollectReason]
    COLLECT_REASON_PURGED: _ClassVar[CollectReason]
    COLLECT_REASON_ORPHANED: _ClassVar[CollectReason]
    COLLECT_REASON_EVICTED: _ClassVar[CollectReason]
    COLLECT_REASON_OLD_DECISIONS: _ClassVar[CollectReason]
    COLLECT_REASON_OBJECT_MISSING: _ClassVar[CollectReason]
    COLLECT_REASON_UNFINISHED_UPLOAD: _ClassVar[CollectReason]
    COLLECT_REASON_OLD_RESPONSE: _ClassVar[CollectReason]
    COLLECT_REASON_OLD_IMAGE: _ClassVar[CollectReason]

class PendingReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PENDING_REASON_UNSPECIFIED: _ClassVar[PendingReason]
    PENDING_REASON_UNCONFIRMED: _ClassVar[PendingReason]
    PENDING_REASON_IN_USE: _ClassVar[PendingReason]
    PENDING_REASON_DISK: _ClassVar[PendingReason]
    PENDING_REASON_WORKER_DOWN: _ClassVar[PendingReason]
COLLECT_REASON_UNSPECIFIED: CollectReason
COLLECT_REASON_IDLE: CollectReason
COLLECT_REASON_AGE: CollectReason
COLLECT_REASON_SUPERSEDED: CollectReason
COLLECT_REASON_PURGED: CollectReason
COLLECT_REASON_ORPHANED: CollectReason
COLLECT_REASON_EVICTED: CollectReason
COLLECT_REASON_OLD_DECISIONS: CollectReason
COLLECT_REASON_OBJECT_MISSING: CollectReason
COLLECT_REASON_UNFINISHED_UPLOAD: CollectReason
COLLECT_REASON_OLD_RESPONSE: CollectReason
COLLECT_REASON_OLD_IMAGE: CollectReason
PENDING_REASON_UNSPECIFIED: PendingReason
PENDING_REASON_UNCONFIRMED: PendingReason
PENDING_REASON_IN_USE: PendingReason
PENDING_REASON_DISK: PendingReason
PENDING_REASON_WORKER_DOWN: PendingReason

class Retention(_message.Message):
    __slots__ = ("owner", "idle_hours", "max_age_hours")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    IDLE_HOURS_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_HOURS_FIELD_NUMBER: _ClassVar[int]
    owner: str
    idle_hours: int
    max_age_hours: int
    def __init__(self, owner: _Optional[str] = ..., idle_hours: _Optional[int] = ..., max_age_hours: _Optional[int] = ...) -> None: ...

class SetRetentionRequest(_message.Message):
    __slots__ = ("retention", "reset")
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    retention: Retention
    reset: bool
    def __init__(self, retention: _Optional[_Union[Retention, _Mapping]] = ..., reset: _Optional[bool] = ...) -> None: ...

class SetRetentionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RetentionList(_message.Message):
    __slots__ = ("default_retention", "owners")
    DEFAULT_RETENTION_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    default_retention: Retention
    owners: _containers.RepeatedCompositeFieldContainer[Retention]
    def __init__(self, default_retention: _Optional[_Union[Retention, _Mapping]] = ..., owners: _Optional[_Iterable[_Union[Retention, _Mapping]]] = ...) -> None: ...

class Collected(_message.Message):
    __slots__ = ("reason", "fingerprint", "hash", "owner", "key", "bytes")
    REASON_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    reason: CollectReason
    fingerprint: str
    hash: str
    owner: str
    key: str
    bytes: int
    def __init__(self, reason: _Optional[_Union[CollectReason, str]] = ..., fingerprint: _Optional[str] = ..., hash: _Optional[str] = ..., owner: _Optional[str] = ..., key: _Optional[str] = ..., bytes: _Optional[int] = ...) -> None: ...

class CollectTotals(_message.Message):
    __slots__ = ("chunks_examined", "chunks_removed", "objects_examined", "objects_removed", "bytes_removed", "decisions_removed", "raced", "foreign_objects", "uploads_aborted", "uploads_waiting", "responses_removed")
    CHUNKS_EXAMINED_FIELD_NUMBER: _ClassVar[int]
    CHUNKS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_EXAMINED_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    BYTES_REMOVED_FIELD_NUMBER: _ClassVar[int]
    DECISIONS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    RACED_FIELD_NUMBER: _ClassVar[int]
    FOREIGN_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    UPLOADS_ABORTED_FIELD_NUMBER: _ClassVar[int]
    UPLOADS_WAITING_FIELD_NUMBER: _ClassVar[int]
    RESPONSES_REMOVED_FIELD_NUMBER: _ClassVar[int]
    chunks_examined: int
    chunks_removed: int
    objects_examined: int
    objects_removed: int
    bytes_removed: int
    decisions_removed: int
    raced: int
    foreign_objects: int
    uploads_aborted: int
    uploads_waiting: int
    responses_removed: int
    def __init__(self, chunks_examined: _Optional[int] = ..., chunks_removed: _Optional[int] = ..., objects_examined: _Optional[int] = ..., objects_removed: _Optional[int] = ..., bytes_removed: _Optional[int] = ..., decisions_removed: _Optional[int] = ..., raced: _Optional[int] = ..., foreign_objects: _Optional[int] = ..., uploads_aborted: _Optional[int] = ..., uploads_waiting: _Optional[int] = ..., responses_removed: _Optional[int] = ...) -> None: ...

class CollectGarbageRequest(_message.Message):
    __slots__ = ("dry_run",)
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    dry_run: bool
    def __init__(self, dry_run: _Optional[bool] = ...) -> None: ...

class CollectGarbageResponse(_message.Message):
    __slots__ = ("phase", "collected", "totals", "done")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    COLLECTED_FIELD_NUMBER: _ClassVar[int]
    TOTALS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    phase: str
    collected: _containers.RepeatedCompositeFieldContainer[Collected]
    totals: CollectTotals
    done: bool
    def __init__(self, phase: _Optional[str] = ..., collected: _Optional[_Iterable[_Union[Collected, _Mapping]]] = ..., totals: _Optional[_Union[CollectTotals, _Mapping]] = ..., done: _Optional[bool] = ...) -> None: ...

class PurgeRequest(_message.Message):
    __slots__ = ("owner", "dry_run", "wait_ms")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    owner: str
    dry_run: bool
    wait_ms: int
    def __init__(self, owner: _Optional[str] = ..., dry_run: _Optional[bool] = ..., wait_ms: _Optional[int] = ...) -> None: ...

class PendingPurge(_message.Message):
    __slots__ = ("worker", "volume_id", "reason")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    VOLUME_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    worker: str
    volume_id: str
    reason: PendingReason
    def __init__(self, worker: _Optional[str] = ..., volume_id: _Optional[str] = ..., reason: _Optional[_Union[PendingReason, str]] = ...) -> None: ...

class PurgeResponse(_message.Message):
    __slots__ = ("phase", "collected", "totals", "done", "data_left", "pending", "never_purged")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    COLLECTED_FIELD_NUMBER: _ClassVar[int]
    TOTALS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    DATA_LEFT_FIELD_NUMBER: _ClassVar[int]
    PENDING_FIELD_NUMBER: _ClassVar[int]
    NEVER_PURGED_FIELD_NUMBER: _ClassVar[int]
    phase: str
    collected: _containers.RepeatedCompositeFieldContainer[Collected]
    totals: CollectTotals
    done: bool
    data_left: bool
    pending: _containers.RepeatedCompositeFieldContainer[PendingPurge]
    never_purged: bool
    def __init__(self, phase: _Optional[str] = ..., collected: _Optional[_Iterable[_Union[Collected, _Mapping]]] = ..., totals: _Optional[_Union[CollectTotals, _Mapping]] = ..., done: _Optional[bool] = ..., data_left: _Optional[bool] = ..., pending: _Optional[_Iterable[_Union[PendingPurge, _Mapping]]] = ..., never_purged: _Optional[bool] = ...) -> None: ...

class RepairRequest(_message.Message):
    __slots__ = ("fingerprint", "owner", "dry_run", "corrupt_keys")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    CORRUPT_KEYS_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    owner: str
    dry_run: bool
    corrupt_keys: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, fingerprint: _Optional[str] = ..., owner: _Optional[str] = ..., dry_run: _Optional[bool] = ..., corrupt_keys: _Optional[_Iterable[str]] = ...) -> None: ...

class MissingObject(_message.Message):
    __slots__ = ("fingerprint", "hash", "group", "key")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    hash: str
    group: str
    key: str
    def __init__(self, fingerprint: _Optional[str] = ..., hash: _Optional[str] = ..., group: _Optional[str] = ..., key: _Optional[str] = ...) -> None: ...

class RepairResponse(_message.Message):
    __slots__ = ("phase", "missing", "collected", "totals", "done")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    COLLECTED_FIELD_NUMBER: _ClassVar[int]
    TOTALS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    phase: str
    missing: _containers.RepeatedCompositeFieldContainer[MissingObject]
    collected: _containers.RepeatedCompositeFieldContainer[Collected]
    totals: CollectTotals
    done: bool
    def __init__(self, phase: _Optional[str] = ..., missing: _Optional[_Iterable[_Union[MissingObject, _Mapping]]] = ..., collected: _Optional[_Iterable[_Union[Collected, _Mapping]]] = ..., totals: _Optional[_Union[CollectTotals, _Mapping]] = ..., done: _Optional[bool] = ...) -> None: ...

class RebuildRequest(_message.Message):
    __slots__ = ("adopt", "dry_run")
    ADOPT_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    adopt: bool
    dry_run: bool
    def __init__(self, adopt: _Optional[bool] = ..., dry_run: _Optional[bool] = ...) -> None: ...

class UnusableObject(_message.Message):
    __slots__ = ("key", "reason", "detail")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    key: str
    reason: str
    detail: str
    def __init__(self, key: _Optional[str] = ..., reason: _Optional[str] = ..., detail: _Optional[str] = ...) -> None: ...

class RebuildResponse(_message.Message):
    __slots__ = ("owns_bucket", "objects", "read", "published", "already_present", "unusable", "done")
    OWNS_BUCKET_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_FIELD_NUMBER: _ClassVar[int]
    ALREADY_PRESENT_FIELD_NUMBER: _ClassVar[int]
    UNUSABLE_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    owns_bucket: bool
    objects: int
    read: int
    published: int
    already_present: int
    unusable: _containers.RepeatedCompositeFieldContainer[UnusableObject]
    done: bool
    def __init__(self, owns_bucket: _Optional[bool] = ..., objects: _Optional[int] = ..., read: _Optional[int] = ..., published: _Optional[int] = ..., already_present: _Optional[int] = ..., unusable: _Optional[_Iterable[_Union[UnusableObject, _Mapping]]] = ..., done: _Optional[bool] = ...) -> None: ...
