from segue.contracts.v1 import maintenance_pb2 as _maintenance_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PurgeRecord(_message.Message):
    __slots__ = ("owner", "serial", "min_age_s", "lease")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    MIN_AGE_S_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    owner: str
    serial: int
    min_age_s: int
    lease: int
    def __init__(self, owner: _Optional[str] = ..., serial: _Optional[int] = ..., min_age_s: _Optional[int] = ..., lease: _Optional[int] = ...) -> None: ...

class GetCleanupRulesRequest(_message.Message):
    __slots__ = ("known_version",)
    KNOWN_VERSION_FIELD_NUMBER: _ClassVar[int]
    known_version: str
    def __init__(self, known_version: _Optional[str] = ...) -> None: ...

class CleanupRules(_message.Message):
    __slots__ = ("version", "purges", "retentions")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PURGES_FIELD_NUMBER: _ClassVar[int]
    RETENTIONS_FIELD_NUMBER: _ClassVar[int]
    version: str
    purges: _containers.RepeatedCompositeFieldContainer[PurgeRecord]
    retentions: _maintenance_pb2.RetentionList
    def __init__(self, version: _Optional[str] = ..., purges: _Optional[_Iterable[_Union[PurgeRecord, _Mapping]]] = ..., retentions: _Optional[_Union[_maintenance_pb2.RetentionList, _Mapping]] = ...) -> None: ...

class ConfirmPurgesRequest(_message.Message):
    __slots__ = ("worker", "volume_id", "version", "unfinished")
    class UnfinishedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: _maintenance_pb2.PendingReason
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[_maintenance_pb2.PendingReason, str]] = ...) -> None: ...
    WORKER_FIELD_NUMBER: _ClassVar[int]
    VOLUME_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    worker: str
    volume_id: str
    version: str
    unfinished: _containers.ScalarMap[str, _maintenance_pb2.PendingReason]
    def __init__(self, worker: _Optional[str] = ..., volume_id: _Optional[str] = ..., version: _Optional[str] = ..., unfinished: _Optional[_Mapping[str, _maintenance_pb2.PendingReason]] = ...) -> None: ...

class ConfirmPurgesResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StoredConfirmation(_message.Message):
    __slots__ = ("progress", "confirmed_ms")
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_MS_FIELD_NUMBER: _ClassVar[int]
    progress: ConfirmPurgesRequest
    confirmed_ms: int
    def __init__(self, progress: _Optional[_Union[ConfirmPurgesRequest, _Mapping]] = ..., confirmed_ms: _Optional[int] = ...) -> None: ...
