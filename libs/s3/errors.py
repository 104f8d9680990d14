"""Exceptions raised by the S3 clients. A missing object is not an error: the clients return None for it."""

from __future__ import annotations


class StoreError(RuntimeError):
    """A request to the object store failed."""

    def __init__(self, message: str, *, remedy: str) -> None:
        super().__init__(f"{message}: {remedy}")
        self.message, self.remedy = message, remedy


class StoreUnavailableError(StoreError):
    """The request may succeed if it is retried. The class itself is raised for connection failures."""

    def __init__(self, endpoint: str, reason: str) -> None:
        super().__init__(
            f"object store at {endpoint} is unavailable ({reason})", remedy="check that it is running and reachable"
        )


class StoreTimeoutError(StoreUnavailableError):
    """The store did not respond in time."""


class StoreResponseError(StoreUnavailableError):
    """The store sent an error or a malformed response. `code` is the S3 error code, or empty if there was none."""

    def __init__(self, endpoint: str, reason: str, code: str = "") -> None:
        super().__init__(endpoint, reason)
        self.code = code


class StoreDeniedError(StoreError):
    """The credentials are invalid or lack a permission."""

    def __init__(self, endpoint: str, reason: str) -> None:
        super().__init__(
            f"object store at {endpoint} denies access ({reason})", remedy="check the access key, secret key and policy"
        )


class BucketMissingError(StoreError):
    """The startup check found no bucket and was not allowed to create one."""

    def __init__(self, endpoint: str, bucket: str) -> None:
        super().__init__(
            f"object store at {endpoint} has no bucket {bucket!r}",
            remedy="create it, or enable the catalog's s3_create_bucket",
        )
