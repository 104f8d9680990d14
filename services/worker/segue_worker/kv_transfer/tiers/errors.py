"""The errors of the KV cache storage tiers: RAM, SSD, peers and S3. None of them fails a request.

A restore that gets one tries its next source, or else falls back to prefill. An upload is repeated.

Corrupt bytes are not a tier error. Verification raises `segue.continuation.errors.ObjectError` for those.
"""

from __future__ import annotations

from typing import ClassVar


class TierError(Exception):
    """A tier could not complete a call.

    Attributes:
        reason: A stable label for metrics.
        retryable: Whether the same call may succeed shortly.
        absent: Whether the tier works but does not have the object.
    """

    reason: ClassVar[str] = "failed"
    retryable: ClassVar[bool] = False
    absent: ClassVar[bool] = False

    def __init__(self, message: str, *, remedy: str = "") -> None:
        super().__init__(f"{message}: {remedy}" if remedy else message)
        self.message = message
        self.remedy = remedy


class MissingObjectError(TierError):
    """The tier has no object under this key."""

    reason = "missing"
    absent = True


class SizeMismatchError(TierError):
    """The object under this key does not have the expected size."""

    reason = "other_object"


class UnreachableError(TierError):
    """The connection was refused, reset, or closed in the middle of a response."""

    reason = "unreachable"
    retryable = True


class TierTimeoutError(TierError):
    """The call exceeded its timeout, or its connection stalled."""

    reason = "slow"
    retryable = True


class AccessRefusedError(TierError):
    """The object store or peer rejected the credentials or denied the request."""

    reason = "access_refused"


class MissingBucketError(TierError):
    """The bucket does not exist."""

    reason = "missing_bucket"


class ServerFailedError(TierError):
    """The object store or peer sent an error or a malformed response."""

    reason = "server_failed"
    retryable = True


class AbortedError(TierError):
    """The caller cancelled the read."""

    reason = "aborted"


class TierFullError(TierError):
    """The tier or its disk is full, and eviction cannot free enough space."""

    reason = "full"


class TierClosedError(TierError):
    """The tier has been closed."""

    reason = "closed"


class DirectoryError(TierError):
    """The SSD tier's directory cannot be created or written."""

    reason = "directory"


class DirectoryInUseError(DirectoryError):
    """Another process owns the chunk directory."""

    reason = "directory_in_use"


class StaleEpochError(TierError):
    """The peer has restarted: the process at its address has a different epoch."""

    reason = "stale_epoch"


class BusyPeerError(TierError):
    """The peer is already serving its maximum number of streams."""

    reason = "busy"
    retryable = True
