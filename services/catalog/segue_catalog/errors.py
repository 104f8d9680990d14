"""Errors that the catalog returns to gRPC clients.

A class name determines the `ErrorInfo` reason: `MissingParentError` is sent as `MISSING_PARENT`. Workers act on these
reasons, so the names are part of the API.
"""

from __future__ import annotations

import grpc

from segue.service.errors import ServiceError

# Any call


class InvalidRequestError(ServiceError):
    """A request field is invalid regardless of the stored state."""

    code = grpc.StatusCode.INVALID_ARGUMENT

    def __init__(self, field: str, value: object, expected: str) -> None:
        text = repr(value)
        if len(text) > 120:
            text = f"{text[:117]}..."
        super().__init__(f"{field} is {text}", remedy=expected, values={"field": field})


class ContendedError(ServiceError):
    """Every attempt at a transaction conflicted with a concurrent write."""

    code = grpc.StatusCode.ABORTED

    def __init__(self, operation: str, attempts: int) -> None:
        super().__init__(
            f"{operation} conflicted with concurrent writes {attempts} times",
            remedy="retry the call",
            retry_after_s=0.2,
        )


class CatalogUnavailableError(ServiceError):
    """The catalog is stopping or a dependency is unavailable. A write may or may not have been committed."""

    code = grpc.StatusCode.UNAVAILABLE

    def __init__(self, reason: str, retry_after_s: float) -> None:
        super().__init__(reason, remedy="retry later; every call is safe to repeat", retry_after_s=retry_after_s)


class CatalogFullError(ServiceError):
    """etcd has reached its space quota, and rejects writes until an operator frees space."""

    code = grpc.StatusCode.RESOURCE_EXHAUSTED

    def __init__(self, reason: str) -> None:
        remedy = "delete keys or raise its quota, then compact, defragment and disarm it (runbook: SegueEtcdFilling)"
        super().__init__(reason, remedy=remedy, retry_after_s=30.0)


class CatalogBrokenError(ServiceError):
    """etcd or the object store rejects the catalog's requests, and retrying will not help."""

    code = grpc.StatusCode.INTERNAL

    def __init__(self, reason: str) -> None:
        super().__init__(reason, remedy="check the catalog's log and configuration")


# Workers, models and bundles


class UnknownNameError(ServiceError):
    """The served model name does not exist."""

    code = grpc.StatusCode.NOT_FOUND

    def __init__(self, name: str) -> None:
        super().__init__(f"no model is served as {name!r}", remedy="call ListModels to see the available names")


class UnknownModelError(ServiceError):
    """No worker has registered these fingerprints."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, fingerprints: list[str]) -> None:
        super().__init__(f"unknown model {', '.join(fingerprints)}", remedy="start a worker that serves it first")


class ModelMismatchError(ServiceError):
    """Two workers registered different models under the same fingerprint."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, fingerprint: str, field: str) -> None:
        super().__init__(
            f"model {fingerprint} is already registered with a different {field}",
            remedy="run the same worker release for this fingerprint, or give the changed model a new variant",
            values={"field": field},
        )


class DuplicateWorkerError(ServiceError):
    """A newer process has registered the same worker id."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, worker: str, epoch: int, latest_epoch: int) -> None:
        super().__init__(
            f"worker {worker} epoch {epoch} was replaced by epoch {latest_epoch}",
            remedy="stop this process, because another process runs under the same worker id",
            values={"worker": worker, "epoch": epoch, "latest_epoch": latest_epoch},
        )


class NotRegisteredError(ServiceError):
    """The worker's lease has expired or its endpoint was removed."""

    code = grpc.StatusCode.NOT_FOUND

    def __init__(self, worker: str, epoch: int, cause: str) -> None:
        super().__init__(
            f"worker {worker} epoch {epoch} is not registered: {cause}", remedy="call Register again with this epoch"
        )


class UnknownBundleError(ServiceError):
    """The bucket has no intact bundle with this digest."""

    code = grpc.StatusCode.NOT_FOUND

    def __init__(self, digest: str) -> None:
        super().__init__(f"bundle {digest} is not in the bucket", remedy="start a worker of the model to publish it")


# Publishing chunks. A receipt is a worker's statement of the key, size and content id of an uploaded object.


class NotDurableError(ServiceError):
    """A receipt refers to an object that is missing or has the wrong size."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, chunk_hash: str, group: str, key: str, problem: str) -> None:
        super().__init__(
            f"chunk {chunk_hash} group {group} is not durable: object {key} {problem}",
            remedy="finish uploading the object before publishing it",
            values={"hash": chunk_hash, "group": group},
        )


class BeingCollectedError(ServiceError):
    """A receipt refers to an object that garbage collection is deleting."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, chunk_hash: str, key: str) -> None:
        super().__init__(
            f"object {key} of chunk {chunk_hash} is being deleted",
            remedy="upload and publish it again later",
            values={"hash": chunk_hash},
        )


class MissingGroupError(ServiceError):
    """A chunk lacks a full-attention layer group, without which it could never be restored."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, chunk_hash: str, groups: list[str]) -> None:
        super().__init__(
            f"chunk {chunk_hash} lacks full-attention group {', '.join(groups)}",
            remedy="publish that group first; sliding-window groups can be added later",
            values={"hash": chunk_hash},
        )


class MissingParentError(ServiceError):
    """A chunk was published without a usable parent."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, chunk_hash: str, parent: str, start: int) -> None:
        super().__init__(
            f"chunk {chunk_hash} starts at {start}, but its parent {parent} is not a stored chunk that ends there",
            remedy="publish the parent first, or earlier in the same call",
            values={"hash": chunk_hash, "parent": parent},
        )


class ChunkConflictError(ServiceError):
    """A hash is recorded with a different model, parent or position, which indicates a bug or corruption."""

    code = grpc.StatusCode.ALREADY_EXISTS

    def __init__(self, chunk_hash: str, field: str, recorded: object, requested: object) -> None:
        super().__init__(
            f"chunk {chunk_hash} is recorded with {field} {recorded}, not {requested}",
            remedy="do not use this chunk; run `segue cache verify` and report the conflict",
            values={"hash": chunk_hash, "field": field},
        )


class CacheFullError(ServiceError):
    """The catalog refuses new chunks for now, although etcd may still accept writes. Workers delay their uploads."""

    code = grpc.StatusCode.RESOURCE_EXHAUSTED

    def __init__(self, cause: str, remedy: str) -> None:
        super().__init__(f"the catalog takes no more chunks, because {cause}", remedy=remedy, retry_after_s=1.0)


# Maintenance and routing decisions


class BucketNotOwnedError(ServiceError):
    """etcd may not describe the bucket, so every object could look orphaned and every record stale."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, bucket: str, cause: str) -> None:
        super().__init__(
            f"this cluster does not own bucket {bucket!r}: {cause}",
            remedy="check s3_endpoint and s3_bucket; if no other cluster uses it, run `segue cache rebuild --adopt`",
        )


class UnknownDecisionError(ServiceError):
    """No routing decision is recorded for the request."""

    code = grpc.StatusCode.NOT_FOUND

    def __init__(self, request_id: str) -> None:
        super().__init__(
            f"no decision of request {request_id!r} is recorded",
            remedy="check the id; decisions arrive with a delay and are kept for a limited time",
        )


# Stored responses and background responses


class UnknownResponseError(ServiceError):
    """The tenant has no stored response with this id."""

    code = grpc.StatusCode.NOT_FOUND

    def __init__(self, response_id: str) -> None:
        super().__init__(
            f"response {response_id} is not stored", remedy="check the id; responses are kept for `response_days`"
        )


class QuotaExceededError(ServiceError):
    """The tenant's stored responses have reached its quota."""

    code = grpc.StatusCode.RESOURCE_EXHAUSTED

    def __init__(self, used_bytes: int, quota_bytes: int) -> None:
        super().__init__(
            f"stored responses take {used_bytes} bytes, and the quota is {quota_bytes}",
            remedy="delete responses, or raise `stored_response_bytes`",
        )


class BackgroundLeaseLostError(ServiceError):
    """The caller's lease for background responses has expired or been released."""

    code = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self) -> None:
        super().__init__(
            "the lease for background responses has ended", remedy="stop its responses, and ask for a new lease"
        )


class BackgroundConflictError(ServiceError):
    """Another call changed a background response's record in etcd, or its stored tokens, first."""

    code = grpc.StatusCode.ABORTED

    def __init__(self) -> None:
        super().__init__("a background response was changed during the call", remedy="call again")
