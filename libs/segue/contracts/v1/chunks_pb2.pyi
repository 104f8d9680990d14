from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LookupRequest(_message.Message):
    __slots__ = ("fingerprint", "tenant_salt", "after", "tokens", "start", "verify_objects")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    TENANT_SALT_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    VERIFY_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    tenant_salt: str
    after: str
    tokens: _containers.RepeatedScalarFieldContainer[int]
    start: int
    verify_objects: bool
    def __init__(self, fingerprint: _Optional[str] = ..., tenant_salt: _Optional[str] = ..., after: _Optional[str] = ..., tokens: _Optional[_Iterable[int]] = ..., start: _Optional[int] = ..., verify_objects: _Optional[bool] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("group", "bucket", "key", "etag", "size", "content_id")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    CONTENT_ID_FIELD_NUMBER: _ClassVar[int]
    group: str
    bucket: str
    key: str
    etag: str
    size: int
    content_id: str
    def __init__(self, group: _Optional[str] = ..., bucket: _Optional[str] = ..., key: _Optional[str] = ..., etag: _Optional[str] = ..., size: _Optional[int] = ..., content_id: _Optional[str] = ...) -> None: ...

class Replica(_message.Message):
    __slots__ = ("group", "worker")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    group: str
    worker: str
    def __init__(self, group: _Optional[str] = ..., worker: _Optional[str] = ...) -> None: ...

class Chunk(_message.Message):
    __slots__ = ("hash", "parent", "start", "end", "tokens_sha256", "owner", "receipts", "created_ms", "tail")
    HASH_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    TOKENS_SHA256_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    hash: str
    parent: str
    start: int
    end: int
    tokens_sha256: str
    owner: str
    receipts: _containers.RepeatedCompositeFieldContainer[Receipt]
    created_ms: int
    tail: bool
    def __init__(self, hash: _Optional[str] = ..., parent: _Optional[str] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., tokens_sha256: _Optional[str] = ..., owner: _Optional[str] = ..., receipts: _Optional[_Iterable[_Union[Receipt, _Mapping]]] = ..., created_ms: _Optional[int] = ..., tail: _Optional[bool] = ...) -> None: ...

class ChunkEntry(_message.Message):
    __slots__ = ("chunk", "replicas")
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    chunk: Chunk
    replicas: _containers.RepeatedCompositeFieldContainer[Replica]
    def __init__(self, chunk: _Optional[_Union[Chunk, _Mapping]] = ..., replicas: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ...) -> None: ...

class LookupResponse(_message.Message):
    __slots__ = ("entries", "tail", "revision")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[ChunkEntry]
    tail: ChunkEntry
    revision: int
    def __init__(self, entries: _Optional[_Iterable[_Union[ChunkEntry, _Mapping]]] = ..., tail: _Optional[_Union[ChunkEntry, _Mapping]] = ..., revision: _Optional[int] = ...) -> None: ...

class PublishRequest(_message.Message):
    __slots__ = ("fingerprint", "chunks")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    chunks: _containers.RepeatedCompositeFieldContainer[Chunk]
    def __init__(self, fingerprint: _Optional[str] = ..., chunks: _Optional[_Iterable[_Union[Chunk, _Mapping]]] = ...) -> None: ...

class Published(_message.Message):
    __slots__ = ("hash", "created")
    HASH_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    hash: str
    created: bool
    def __init__(self, hash: _Optional[str] = ..., created: _Optional[bool] = ...) -> None: ...

class PublishResponse(_message.Message):
    __slots__ = ("chunks",)
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedCompositeFieldContainer[Published]
    def __init__(self, chunks: _Optional[_Iterable[_Union[Published, _Mapping]]] = ...) -> None: ...

class ChunkId(_message.Message):
    __slots__ = ("fingerprint", "hash")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    hash: str
    def __init__(self, fingerprint: _Optional[str] = ..., hash: _Optional[str] = ...) -> None: ...

class PinFact(_message.Message):
    __slots__ = ("pinned_by", "reason", "pinned_ms")
    PINNED_BY_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PINNED_MS_FIELD_NUMBER: _ClassVar[int]
    pinned_by: str
    reason: str
    pinned_ms: int
    def __init__(self, pinned_by: _Optional[str] = ..., reason: _Optional[str] = ..., pinned_ms: _Optional[int] = ...) -> None: ...

class PinRequest(_message.Message):
    __slots__ = ("chunks", "pinned_by", "reason")
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    PINNED_BY_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedCompositeFieldContainer[ChunkId]
    pinned_by: str
    reason: str
    def __init__(self, chunks: _Optional[_Iterable[_Union[ChunkId, _Mapping]]] = ..., pinned_by: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class PinResponse(_message.Message):
    __slots__ = ("unknown",)
    UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    unknown: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, unknown: _Optional[_Iterable[str]] = ...) -> None: ...

class UnpinRequest(_message.Message):
    __slots__ = ("chunks",)
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedCompositeFieldContainer[ChunkId]
    def __init__(self, chunks: _Optional[_Iterable[_Union[ChunkId, _Mapping]]] = ...) -> None: ...

class UnpinResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RecordUseRequest(_message.Message):
    __slots__ = ("chunks",)
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedCompositeFieldContainer[ChunkId]
    def __init__(self, chunks: _Optional[_Iterable[_Union[ChunkId, _Mapping]]] = ...) -> None: ...

class RecordUseResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListChunksRequest(_message.Message):
    __slots__ = ("fingerprint", "owner", "hash_prefix", "page_size", "page_token")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    HASH_PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    owner: str
    hash_prefix: str
    page_size: int
    page_token: str
    def __init__(self, fingerprint: _Optional[str] = ..., owner: _Optional[str] = ..., hash_prefix: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListedChunk(_message.Message):
    __slots__ = ("fingerprint", "chunk", "pin", "last_use_day", "use_days")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    LAST_USE_DAY_FIELD_NUMBER: _ClassVar[int]
    USE_DAYS_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    chunk: Chunk
    pin: PinFact
    last_use_day: int
    use_days: int
    def __init__(self, fingerprint: _Optional[str] = ..., chunk: _Optional[_Union[Chunk, _Mapping]] = ..., pin: _Optional[_Union[PinFact, _Mapping]] = ..., last_use_day: _Optional[int] = ..., use_days: _Optional[int] = ...) -> None: ...

class ListChunksResponse(_message.Message):
    __slots__ = ("chunks", "next_page_token")
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedCompositeFieldContainer[ListedChunk]
    next_page_token: str
    def __init__(self, chunks: _Optional[_Iterable[_Union[ListedChunk, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...
