"""Exceptions raised by the S3 clients. A missing object is not an error: the clients return None for it."""

from __future__ import annotations

# S3 sends these with HTTP 400 or 409, and asks for a retry.
_TRANSIENT_CODES = ("ConditionalRequestConflict", "OperationAborted", "RequestTimeout")


class StoreError(RuntimeError):
    """A request to the object store failed.

    Attributes:
        is_outage: Whether the store is down or overloaded. Other errors point to a wrong setting or request.
        undeleted_keys: If a deletion in batches has failed for single objects only, their keys. All others are gone.
    """

    is_outage = False
    undeleted_keys: frozenset[str] = frozenset()

    def __init__(self, message: str, *, remedy: str) -> None:
        super().__init__(f"{message}: {remedy}")
        self.message = message
        self.remedy = remedy


class StoreUnavailableError(StoreError):
    """The store could not serve the request. This class is for connection failures, and its subclasses for the rest.

    It counts as an outage, unless an instance sets `is_outage` to False because a retry would not help.
    """

    is_outage = True

    def __init__(self, endpoint: str, reason: str, *, remedy: str = "check that it is running and reachable") -> None:
        super().__init__(f"object store at {endpoint} is unavailable ({reason})", remedy=remedy)


class StoreTimeoutError(StoreUnavailableError):
    """The store did not respond in time."""


class StoreResponseError(StoreUnavailableError):
    """The store sent an error or a malformed response. It is an outage only if the status or code asks for a retry.

    `code` is the S3 error code, or empty if there was none. `status` is the HTTP status, or 0 if it is unknown.
    """

    def __init__(self, endpoint: str, reason: str, code: str = "", status: int = 0) -> None:
        super().__init__(endpoint, reason)
        self.code = code
        self.is_outage = status in (408, 429, 500, 502, 503, 504) or code in _TRANSIENT_CODES


class StoreDeniedError(StoreError):
    """The credentials are invalid or lack a permission."""

    def __init__(self, endpoint: str, reason: str) -> None:
        super().__init__(
            f"object store at {endpoint} denies access ({reason})", remedy="check the access key, secret key and policy"
        )


class CredentialsMissingError(StoreDeniedError):
    """There are no static keys, and the AWS credential chain found no source."""

    def __init__(self) -> None:
        StoreError.__init__(
            self,
            "found no credentials for the object store",
            remedy="set s3_access_key and s3_secret_key, or provide an AWS profile, role or AWS_* keys",
        )


class CredentialsUnavailableError(StoreUnavailableError):
    """A source in the AWS credential chain failed or did not respond in time."""

    def __init__(self, reason: str) -> None:
        StoreError.__init__(
            self,
            f"cannot get AWS credentials for the object store ({reason})",
            remedy="check the AWS_* variables, the role, and the route to STS or the credentials agent",
        )


class BucketMissingError(StoreError):
    """The bucket does not exist, and the caller was not allowed to create it."""

    def __init__(self, endpoint: str, bucket: str) -> None:
        super().__init__(
            f"object store at {endpoint} has no bucket {bucket!r}",
            remedy="create it, or enable the catalog's s3_create_bucket",
        )
