from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class StandbyRequest(_message.Message):
    __slots__ = ("conversation", "primary", "fingerprint", "owner", "root", "tokens", "stored_chunks", "window_boundaries", "cleanup_version", "finished")
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    ROOT_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    STORED_CHUNKS_FIELD_NUMBER: _ClassVar[int]
    WINDOW_BOUNDARIES_FIELD_NUMBER: _ClassVar[int]
    CLEANUP_VERSION_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    conversation: str
    primary: str
    fingerprint: str
    owner: str
    root: str
    tokens: bytes
    stored_chunks: int
    window_boundaries: _containers.RepeatedScalarFieldContainer[int]
    cleanup_version: str
    finished: bool
    def __init__(self, conversation: _Optional[str] = ..., primary: _Optional[str] = ..., fingerprint: _Optional[str] = ..., owner: _Optional[str] = ..., root: _Optional[str] = ..., tokens: _Optional[bytes] = ..., stored_chunks: _Optional[int] = ..., window_boundaries: _Optional[_Iterable[int]] = ..., cleanup_version: _Optional[str] = ..., finished: _Optional[bool] = ...) -> None: ...
