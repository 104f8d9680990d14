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
    COLLECT_REASON_OLD_DECISIONS: _ClassVar[CollectReason]
    COLLECT_REASON_OBJECT_MISSING: _ClassVar[CollectReason]
    COLLECT_REASON_UNFINISHED_UPLOAD: _ClassVar[CollectReason]
    COLLECT_REASON_OLD_RESPONSE: _ClassVar[CollectReason]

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
COLLECT_REASON_OLD_DECISIONS: CollectReason
COLLECT_REASON_OBJECT_MISSING: CollectReason
COLLECT_REASON_UNFINISHED_UPLOAD: CollectReason
COLLECT_REASON_OLD_RESPONSE: CollectReason
PENDING_REASON_UNSPECIFIED: PendingReason
PENDING_REASON_UNCONFIRMED: PendingReason
PENDING_REASON_IN_USE: PendingReason
PENDING_REASON_DISK: PendingReason
PENDING_REASON_WORKER_DOWN: PendingReason

class Retention(_message.Message):
    __slots__ = ("owner", "idle_days", "max_age_days")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    IDLE_DAYS_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_DAYS_FIELD_NUMBER: _ClassVar[int]
    owner: str
    idle_days: int
    max_age_days: int
    def __init__(self, owner: _Optional[str] = ..., idle_days: _Optional[int] = ..., max_age_days: _Optional[int] = ...) -> None: ...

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

class ListRetentionsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListRetentionsResponse(_message.Message):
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
    __slots__ = ("chunks_examined", "chunks_removed", "bytes_pending_delete", "objects_examined", "objects_removed", "bytes_removed", "objects_waiting", "decisions_removed", "raced", "foreign_objects", "uploads_aborted", "uploads_waiting", "responses_removed")
    CHUNKS_EXAMINED_FIELD_NUMBER: _ClassVar[int]
    CHUNKS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    BYTES_PENDING_DELETE_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_EXAMINED_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    BYTES_REMOVED_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_WAITING_FIELD_NUMBER: _ClassVar[int]
    DECISIONS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    RACED_FIELD_NUMBER: _ClassVar[int]
    FOREIGN_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    UPLOADS_ABORTED_FIELD_NUMBER: _ClassVar[int]
    UPLOADS_WAITING_FIELD_NUMBER: _ClassVar[int]
    RESPONSES_REMOVED_FIELD_NUMBER: _ClassVar[int]
    chunks_examined: int
    chunks_removed: int
    bytes_pending_delete: int
    objects_examined: int
    objects_removed: int
    bytes_removed: int
    objects_waiting: int
    decisions_removed: int
    raced: int
    foreign_objects: int
    uploads_aborted: int
    uploads_waiting: int
    responses_removed: int
    def __init__(self, chunks_examined: _Optional[int] = ..., chunks_removed: _Optional[int] = ..., bytes_pending_delete: _Optional[int] = ..., objects_examined: _Optional[int] = ..., objects_removed: _Optional[int] = ..., bytes_removed: _Optional[int] = ..., objects_waiting: _Optional[int] = ..., decisions_removed: _Optional[int] = ..., raced: _Optional[int] = ..., foreign_objects: _Optional[int] = ..., uploads_aborted: _Optional[int] = ..., uploads_waiting: _Optional[int] = ..., responses_removed: _Optional[int] = ...) -> None: ...

class CollectGarbageRequest(_message.Message):
    __slots__ = ("dry_run",)
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    dry_run: bool
    def __init__(self, dry_run: _Optional[bool] = ...) -> None: ...

class CollectGarbageResponse(_message.Message):
    __slots__ = ("phase", "collected", "totals", "done", "bucket_owner_mismatch")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    COLLECTED_FIELD_NUMBER: _ClassVar[int]
    TOTALS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    BUCKET_OWNER_MISMATCH_FIELD_NUMBER: _ClassVar[int]
    phase: str
    collected: _containers.RepeatedCompositeFieldContainer[Collected]
    totals: CollectTotals
    done: bool
    bucket_owner_mismatch: bool
    def __init__(self, phase: _Optional[str] = ..., collected: _Optional[_Iterable[_Union[Collected, _Mapping]]] = ..., totals: _Optional[_Union[CollectTotals, _Mapping]] = ..., done: _Optional[bool] = ..., bucket_owner_mismatch: _Optional[bool] = ...) -> None: ...

class PurgeRequest(_message.Message):
    __slots__ = ("owner", "dry_run", "include_pinned", "wait_ms")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    INCLUDE_PINNED_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    owner: str
    dry_run: bool
    include_pinned: bool
    wait_ms: int
    def __init__(self, owner: _Optional[str] = ..., dry_run: _Optional[bool] = ..., include_pinned: _Optional[bool] = ..., wait_ms: _Optional[int] = ...) -> None: ...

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
    __slots__ = ("phase", "collected", "totals", "done", "pinned", "pending")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    COLLECTED_FIELD_NUMBER: _ClassVar[int]
    TOTALS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    PENDING_FIELD_NUMBER: _ClassVar[int]
    phase: str
    collected: _containers.RepeatedCompositeFieldContainer[Collected]
    totals: CollectTotals
    done: bool
    pinned: int
    pending: _containers.RepeatedCompositeFieldContainer[PendingPurge]
    def __init__(self, phase: _Optional[str] = ..., collected: _Optional[_Iterable[_Union[Collected, _Mapping]]] = ..., totals: _Optional[_Union[CollectTotals, _Mapping]] = ..., done: _Optional[bool] = ..., pinned: _Optional[int] = ..., pending: _Optional[_Iterable[_Union[PendingPurge, _Mapping]]] = ...) -> None: ...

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
    __slots__ = ("phase", "missing", "collected", "totals", "done", "pinned")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    COLLECTED_FIELD_NUMBER: _ClassVar[int]
    TOTALS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    phase: str
    missing: _containers.RepeatedCompositeFieldContainer[MissingObject]
    collected: _containers.RepeatedCompositeFieldContainer[Collected]
    totals: CollectTotals
    done: bool
    pinned: int
    def __init__(self, phase: _Optional[str] = ..., missing: _Optional[_Iterable[_Union[MissingObject, _Mapping]]] = ..., collected: _Optional[_Iterable[_Union[Collected, _Mapping]]] = ..., totals: _Optional[_Union[CollectTotals, _Mapping]] = ..., done: _Optional[bool] = ..., pinned: _Optional[int] = ...) -> None: ...

class RebuildRequest(_message.Message):
    __slots__ = ("fingerprint", "dry_run")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    dry_run: bool
    def __init__(self, fingerprint: _Optional[str] = ..., dry_run: _Optional[bool] = ...) -> None: ...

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
    __slots__ = ("phase", "objects", "read", "published", "already_present", "unusable", "done")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_FIELD_NUMBER: _ClassVar[int]
    ALREADY_PRESENT_FIELD_NUMBER: _ClassVar[int]
    UNUSABLE_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    phase: str
    objects: int
    read: int
    published: int
    already_present: int
    unusable: _containers.RepeatedCompositeFieldContainer[UnusableObject]
    done: bool
    def __init__(self, phase: _Optional[str] = ..., objects: _Optional[int] = ..., read: _Optional[int] = ..., published: _Optional[int] = ..., already_present: _Optional[int] = ..., unusable: _Optional[_Iterable[_Union[UnusableObject, _Mapping]]] = ..., done: _Optional[bool] = ...) -> None: ...
