from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LookupRequest(_message.Message):
    __slots__ = ("fingerprint", "tenant_salt", "after", "tokens", "start", "verify_objects", "owner")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    TENANT_SALT_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    VERIFY_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    tenant_salt: str
    after: str
    tokens: _containers.RepeatedScalarFieldContainer[int]
    start: int
    verify_objects: bool
    owner: str
    def __init__(self, fingerprint: _Optional[str] = ..., tenant_salt: _Optional[str] = ..., after: _Optional[str] = ..., tokens: _Optional[_Iterable[int]] = ..., start: _Optional[int] = ..., verify_objects: _Optional[bool] = ..., owner: _Optional[str] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("group", "bucket", "key", "size", "content_id")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    CONTENT_ID_FIELD_NUMBER: _ClassVar[int]
    group: str
    bucket: str
    key: str
    size: int
    content_id: str
    def __init__(self, group: _Optional[str] = ..., bucket: _Optional[str] = ..., key: _Optional[str] = ..., size: _Optional[int] = ..., content_id: _Optional[str] = ...) -> None: ...

class Replica(_message.Message):
    __slots__ = ("group", "worker")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    group: str
    worker: str
    def __init__(self, group: _Optional[str] = ..., worker: _Optional[str] = ...) -> None: ...

class Chunk(_message.Message):
    __slots__ = ("hash", "parent", "start", "end", "owner", "receipts", "created_ms", "tail")
    HASH_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    hash: str
    parent: str
    start: int
    end: int
    owner: str
    receipts: _containers.RepeatedCompositeFieldContainer[Receipt]
    created_ms: int
    tail: bool
    def __init__(self, hash: _Optional[str] = ..., parent: _Optional[str] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., owner: _Optional[str] = ..., receipts: _Optional[_Iterable[_Union[Receipt, _Mapping]]] = ..., created_ms: _Optional[int] = ..., tail: _Optional[bool] = ...) -> None: ...

class StoredObject(_message.Message):
    __slots__ = ("group", "content_id", "size")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CONTENT_ID_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    group: str
    content_id: bytes
    size: int
    def __init__(self, group: _Optional[str] = ..., content_id: _Optional[bytes] = ..., size: _Optional[int] = ...) -> None: ...

class StoredChunk(_message.Message):
    __slots__ = ("fingerprint", "parent", "start", "end", "tail", "created_ms", "used_ms", "objects", "deleting", "ends_prompt")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    USED_MS_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_FIELD_NUMBER: _ClassVar[int]
    DELETING_FIELD_NUMBER: _ClassVar[int]
    ENDS_PROMPT_FIELD_NUMBER: _ClassVar[int]
    fingerprint: bytes
    parent: bytes
    start: int
    end: int
    tail: bool
    created_ms: int
    used_ms: int
    objects: _containers.RepeatedCompositeFieldContainer[StoredObject]
    deleting: _containers.RepeatedCompositeFieldContainer[StoredObject]
    ends_prompt: bool
    def __init__(self, fingerprint: _Optional[bytes] = ..., parent: _Optional[bytes] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., tail: _Optional[bool] = ..., created_ms: _Optional[int] = ..., used_ms: _Optional[int] = ..., objects: _Optional[_Iterable[_Union[StoredObject, _Mapping]]] = ..., deleting: _Optional[_Iterable[_Union[StoredObject, _Mapping]]] = ..., ends_prompt: _Optional[bool] = ...) -> None: ...

class ChunkEntry(_message.Message):
    __slots__ = ("chunk", "replicas")
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    chunk: Chunk
    replicas: _containers.RepeatedCompositeFieldContainer[Replica]
    def __init__(self, chunk: _Optional[_Union[Chunk, _Mapping]] = ..., replicas: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ...) -> None: ...

class LookupResponse(_message.Message):
    __slots__ = ("entries", "tail", "revision", "parent_missing")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    TAIL_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    PARENT_MISSING_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[ChunkEntry]
    tail: ChunkEntry
    revision: int
    parent_missing: bool
    def __init__(self, entries: _Optional[_Iterable[_Union[ChunkEntry, _Mapping]]] = ..., tail: _Optional[_Union[ChunkEntry, _Mapping]] = ..., revision: _Optional[int] = ..., parent_missing: _Optional[bool] = ...) -> None: ...

class PublishRequest(_message.Message):
    __slots__ = ("fingerprint", "chunks", "abandoned_keys")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    ABANDONED_KEYS_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    chunks: _containers.RepeatedCompositeFieldContainer[Chunk]
    abandoned_keys: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, fingerprint: _Optional[str] = ..., chunks: _Optional[_Iterable[_Union[Chunk, _Mapping]]] = ..., abandoned_keys: _Optional[_Iterable[str]] = ...) -> None: ...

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

class Use(_message.Message):
    __slots__ = ("owner", "short_hashes", "prompt_chunks")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    SHORT_HASHES_FIELD_NUMBER: _ClassVar[int]
    PROMPT_CHUNKS_FIELD_NUMBER: _ClassVar[int]
    owner: str
    short_hashes: bytes
    prompt_chunks: int
    def __init__(self, owner: _Optional[str] = ..., short_hashes: _Optional[bytes] = ..., prompt_chunks: _Optional[int] = ...) -> None: ...

class RecordUseRequest(_message.Message):
    __slots__ = ("uses",)
    USES_FIELD_NUMBER: _ClassVar[int]
    uses: _containers.RepeatedCompositeFieldContainer[Use]
    def __init__(self, uses: _Optional[_Iterable[_Union[Use, _Mapping]]] = ...) -> None: ...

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
    __slots__ = ("fingerprint", "chunk", "used_ms")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    USED_MS_FIELD_NUMBER: _ClassVar[int]
    fingerprint: str
    chunk: Chunk
    used_ms: int
    def __init__(self, fingerprint: _Optional[str] = ..., chunk: _Optional[_Union[Chunk, _Mapping]] = ..., used_ms: _Optional[int] = ...) -> None: ...

class ListChunksResponse(_message.Message):
    __slots__ = ("chunks", "next_page_token")
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedCompositeFieldContainer[ListedChunk]
    next_page_token: str
    def __init__(self, chunks: _Optional[_Iterable[_Union[ListedChunk, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...
