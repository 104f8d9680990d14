from segue.contracts.v1 import common_pb2 as _common_pb2
from segue.contracts.v1 import responses_pb2 as _responses_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BackgroundJob(_message.Message):
    __slots__ = ("request", "prompt", "bundle", "deadline_ms", "format", "output")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    PROMPT_FIELD_NUMBER: _ClassVar[int]
    BUNDLE_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    request: _common_pb2.GenerationRequest
    prompt: bytes
    bundle: str
    deadline_ms: int
    format: bytes
    output: Output
    def __init__(self, request: _Optional[_Union[_common_pb2.GenerationRequest, _Mapping]] = ..., prompt: _Optional[bytes] = ..., bundle: _Optional[str] = ..., deadline_ms: _Optional[int] = ..., format: _Optional[bytes] = ..., output: _Optional[_Union[Output, _Mapping]] = ...) -> None: ...

class Output(_message.Message):
    __slots__ = ("id", "start", "tokens", "fingerprint", "cached_tokens", "ending", "weights_hash")
    ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    ENDING_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_HASH_FIELD_NUMBER: _ClassVar[int]
    id: str
    start: int
    tokens: bytes
    fingerprint: str
    cached_tokens: int
    ending: Ending
    weights_hash: str
    def __init__(self, id: _Optional[str] = ..., start: _Optional[int] = ..., tokens: _Optional[bytes] = ..., fingerprint: _Optional[str] = ..., cached_tokens: _Optional[int] = ..., ending: _Optional[_Union[Ending, _Mapping]] = ..., weights_hash: _Optional[str] = ...) -> None: ...

class Ending(_message.Message):
    __slots__ = ("ended_ms", "cancelled", "error", "details")
    ENDED_MS_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    ended_ms: int
    cancelled: bool
    error: bytes
    details: bytes
    def __init__(self, ended_ms: _Optional[int] = ..., cancelled: _Optional[bool] = ..., error: _Optional[bytes] = ..., details: _Optional[bytes] = ...) -> None: ...

class Journal(_message.Message):
    __slots__ = ("entries",)
    class EntriesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: JournalEntry
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[JournalEntry, _Mapping]] = ...) -> None: ...
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.MessageMap[str, JournalEntry]
    def __init__(self, entries: _Optional[_Mapping[str, JournalEntry]] = ...) -> None: ...

class JournalEntry(_message.Message):
    __slots__ = ("recent", "spill", "spilled_ms", "owner")
    RECENT_FIELD_NUMBER: _ClassVar[int]
    SPILL_FIELD_NUMBER: _ClassVar[int]
    SPILLED_MS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    recent: Output
    spill: str
    spilled_ms: int
    owner: str
    def __init__(self, recent: _Optional[_Union[Output, _Mapping]] = ..., spill: _Optional[str] = ..., spilled_ms: _Optional[int] = ..., owner: _Optional[str] = ...) -> None: ...

class RunningResponse(_message.Message):
    __slots__ = ("owner", "id", "tenant", "holder", "cancelled", "memory_bytes")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    owner: str
    id: str
    tenant: str
    holder: str
    cancelled: bool
    memory_bytes: int
    def __init__(self, owner: _Optional[str] = ..., id: _Optional[str] = ..., tenant: _Optional[str] = ..., holder: _Optional[str] = ..., cancelled: _Optional[bool] = ..., memory_bytes: _Optional[int] = ...) -> None: ...

class RenewBackgroundLeaseRequest(_message.Message):
    __slots__ = ("holder",)
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    holder: str
    def __init__(self, holder: _Optional[str] = ...) -> None: ...

class RenewBackgroundLeaseResponse(_message.Message):
    __slots__ = ("holder", "ttl_s")
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    TTL_S_FIELD_NUMBER: _ClassVar[int]
    holder: str
    ttl_s: int
    def __init__(self, holder: _Optional[str] = ..., ttl_s: _Optional[int] = ...) -> None: ...

class ReleaseBackgroundLeaseRequest(_message.Message):
    __slots__ = ("holder",)
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    holder: str
    def __init__(self, holder: _Optional[str] = ...) -> None: ...

class ReleaseBackgroundLeaseResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StartBackgroundRequest(_message.Message):
    __slots__ = ("holder", "tenant", "response", "memory_bytes")
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    holder: str
    tenant: str
    response: _responses_pb2.PutResponseRequest
    memory_bytes: int
    def __init__(self, holder: _Optional[str] = ..., tenant: _Optional[str] = ..., response: _Optional[_Union[_responses_pb2.PutResponseRequest, _Mapping]] = ..., memory_bytes: _Optional[int] = ...) -> None: ...

class StartBackgroundResponse(_message.Message):
    __slots__ = ("stored",)
    STORED_FIELD_NUMBER: _ClassVar[int]
    stored: bool
    def __init__(self, stored: _Optional[bool] = ...) -> None: ...

class SyncBackgroundRequest(_message.Message):
    __slots__ = ("holder", "outputs", "max_claims", "full_at_bytes")
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    OUTPUTS_FIELD_NUMBER: _ClassVar[int]
    MAX_CLAIMS_FIELD_NUMBER: _ClassVar[int]
    FULL_AT_BYTES_FIELD_NUMBER: _ClassVar[int]
    holder: str
    outputs: _containers.RepeatedCompositeFieldContainer[Output]
    max_claims: int
    full_at_bytes: int
    def __init__(self, holder: _Optional[str] = ..., outputs: _Optional[_Iterable[_Union[Output, _Mapping]]] = ..., max_claims: _Optional[int] = ..., full_at_bytes: _Optional[int] = ...) -> None: ...

class SyncBackgroundResponse(_message.Message):
    __slots__ = ("held",)
    HELD_FIELD_NUMBER: _ClassVar[int]
    held: _containers.RepeatedCompositeFieldContainer[RunningResponse]
    def __init__(self, held: _Optional[_Iterable[_Union[RunningResponse, _Mapping]]] = ...) -> None: ...

class FinishBackgroundRequest(_message.Message):
    __slots__ = ("holder", "response")
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    holder: str
    response: _responses_pb2.PutResponseRequest
    def __init__(self, holder: _Optional[str] = ..., response: _Optional[_Union[_responses_pb2.PutResponseRequest, _Mapping]] = ...) -> None: ...

class FinishBackgroundResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelBackgroundRequest(_message.Message):
    __slots__ = ("owner", "id")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    owner: str
    id: str
    def __init__(self, owner: _Optional[str] = ..., id: _Optional[str] = ...) -> None: ...

class CancelBackgroundResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class OutputPosition(_message.Message):
    __slots__ = ("owner", "id", "start")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    owner: str
    id: str
    start: int
    def __init__(self, owner: _Optional[str] = ..., id: _Optional[str] = ..., start: _Optional[int] = ...) -> None: ...

class ReadBackgroundRequest(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[OutputPosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[OutputPosition, _Mapping]]] = ...) -> None: ...

class ReadBackgroundResponse(_message.Message):
    __slots__ = ("outputs", "ended_ids", "deleted_ids")
    OUTPUTS_FIELD_NUMBER: _ClassVar[int]
    ENDED_IDS_FIELD_NUMBER: _ClassVar[int]
    DELETED_IDS_FIELD_NUMBER: _ClassVar[int]
    outputs: _containers.RepeatedCompositeFieldContainer[Output]
    ended_ids: _containers.RepeatedScalarFieldContainer[str]
    deleted_ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, outputs: _Optional[_Iterable[_Union[Output, _Mapping]]] = ..., ended_ids: _Optional[_Iterable[str]] = ..., deleted_ids: _Optional[_Iterable[str]] = ...) -> None: ...
