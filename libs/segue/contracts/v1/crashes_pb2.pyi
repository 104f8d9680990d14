from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CrashReport(_message.Message):
    __slots__ = ("router", "worker", "epoch", "ttl_ms", "prompts", "positions")
    ROUTER_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    PROMPTS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    router: str
    worker: str
    epoch: int
    ttl_ms: int
    prompts: _containers.RepeatedScalarFieldContainer[int]
    positions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, router: _Optional[str] = ..., worker: _Optional[str] = ..., epoch: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., prompts: _Optional[_Iterable[int]] = ..., positions: _Optional[_Iterable[int]] = ...) -> None: ...

class StoredCrashReport(_message.Message):
    __slots__ = ("report", "expires_ms")
    REPORT_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    report: CrashReport
    expires_ms: int
    def __init__(self, report: _Optional[_Union[CrashReport, _Mapping]] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class ReportCrashRequest(_message.Message):
    __slots__ = ("report",)
    REPORT_FIELD_NUMBER: _ClassVar[int]
    report: CrashReport
    def __init__(self, report: _Optional[_Union[CrashReport, _Mapping]] = ...) -> None: ...

class ReportCrashResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WatchCrashesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CrashReports(_message.Message):
    __slots__ = ("reports",)
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    reports: _containers.RepeatedCompositeFieldContainer[CrashReport]
    def __init__(self, reports: _Optional[_Iterable[_Union[CrashReport, _Mapping]]] = ...) -> None: ...
