"""Service errors and their encoding in gRPC.

A handler raises a `ServiceError`. The server sends it as the call's status, plus a standard google.rpc.Status with
ErrorInfo and RetryInfo in the trailing metadata. The client decodes it with `read_error`.

A `StartError` never crosses gRPC. It ends the start of the process that raises it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, cast

import grpc
from google.protobuf import any_pb2
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped, unused-ignore]

DOMAIN = "segue"
DETAILS_KEY = "grpc-status-details-bin"
_REMEDY_KEY = "remedy"  # In the metadata of ErrorInfo, whose other keys are the names of the error's `values`.
# HTTP/2 peers commonly reject more than 8 KiB of metadata, so long texts are truncated.
_MAX_MESSAGE_CHARS = 2_000
_MAX_VALUE_CHARS = 500


class ServiceError(Exception):
    """The base class of errors that are reported to the caller. A subclass sets the gRPC `code`.

    Args:
        message: What went wrong.
        remedy: What the caller or operator can do about it.
        values: The offending values, by name. Do not use the name "remedy", whose value would replace the remedy that
            the client decodes.
        retry_after_s: How long to wait before retrying, if known.
    """

    code: ClassVar[grpc.StatusCode] = grpc.StatusCode.INTERNAL

    def __init__(
        self,
        message: str,
        *,
        remedy: str,
        values: Mapping[str, object] | None = None,
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.remedy = remedy
        self.values = {key: str(value) for key, value in (values or {}).items()}
        self.retry_after_s = retry_after_s

    @property
    def reason(self) -> str:
        """A machine-readable label from the class name: `UnknownModelError` gives `UNKNOWN_MODEL`."""
        name = type(self).__name__.removesuffix("Error")
        return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name).upper()

    def __str__(self) -> str:
        return f"{self.message}: {self.remedy}"


class StartError(RuntimeError):
    """A service cannot start. The error is logged as one line with its remedy, without a traceback."""

    def __init__(self, message: str, *, remedy: str) -> None:
        self.message = message
        self.remedy = remedy
        super().__init__(f"{message}: {remedy}")


@dataclass(frozen=True)
class ErrorDetails:
    """A failed call as the client sees it. `reason` is empty unless the server raised a `ServiceError`."""

    code: grpc.StatusCode
    message: str
    reason: str = ""
    remedy: str = ""
    values: Mapping[str, str] = field(default_factory=dict)
    retry_after_s: float | None = None


def status_details(error: ServiceError) -> bytes:
    """Serialize an error as a google.rpc.Status, for the trailing metadata key `DETAILS_KEY`."""
    info = error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN)
    info.metadata[_REMEDY_KEY] = error.remedy[:_MAX_VALUE_CHARS]
    for key, value in error.values.items():
        info.metadata[key] = value[:_MAX_VALUE_CHARS]
    code_number = error.code.value[0]  # The value of a `grpc.StatusCode` is a pair, such as (5, "not found").
    # grpcio-status requires this code and message to equal those of the call.
    status = status_pb2.Status(code=code_number, message=status_message(error))
    packed = any_pb2.Any()
    packed.Pack(info)
    status.details.append(packed)
    if error.retry_after_s is not None:
        retry = error_details_pb2.RetryInfo()
        retry.retry_delay.FromMilliseconds(max(0, round(error.retry_after_s * 1_000)))
        packed = any_pb2.Any()
        packed.Pack(retry)
        status.details.append(packed)
    serialized: bytes = status.SerializeToString()
    return serialized


def status_message(error: ServiceError) -> str:
    """Return the error's text, truncated to fit in a gRPC status."""
    return str(error)[:_MAX_MESSAGE_CHARS]


def read_error(error: grpc.aio.AioRpcError) -> ErrorDetails:
    """Decode a failed call. Missing or malformed details are ignored."""
    fallback = ErrorDetails(error.code(), error.details() or "")
    # grpc-stubs types the metadata as one pair; it is a sequence of them.
    trailing = cast("Sequence[tuple[str, str | bytes]]", error.trailing_metadata() or ())
    raw = next((value for key, value in trailing if key == DETAILS_KEY), None)
    if not isinstance(raw, bytes):
        return fallback
    info = error_details_pb2.ErrorInfo()
    retry = error_details_pb2.RetryInfo()
    retry_after_s: float | None = None
    try:
        for packed in status_pb2.Status.FromString(raw).details:
            packed.Unpack(info)  # `Unpack` fills its argument only if the types match, and returns whether they did.
            if packed.Unpack(retry):
                retry_after_s = retry.retry_delay.ToMilliseconds() / 1_000
    except Exception:
        return fallback
    values = {key: value for key, value in info.metadata.items() if key != _REMEDY_KEY}
    return ErrorDetails(
        code=fallback.code,
        message=fallback.message,
        reason=info.reason,
        remedy=info.metadata.get(_REMEDY_KEY, ""),
        values=values,
        retry_after_s=retry_after_s,
    )
