"""Validate fields of catalog requests before they become part of an etcd key or value.

Each function raises `InvalidRequestError` with the field's name and the expected form.
"""

from __future__ import annotations

import re

from segue.continuation.errors import IdentityError
from segue.continuation.hashing import to_raw
from segue.continuation.tenancy import OWNER_BYTES
from segue.protocol.catalog_facts import SERVED_NAME
from segue_catalog.errors import InvalidRequestError

_WORKER_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}")
_VOLUME_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,63}")
_HASH_PREFIX = re.compile(r"[0-9a-f]{0,64}")


def check_hex(field: str, value: str, num_bytes: int = 32, hint: str = "") -> None:
    """Require `value` to be `num_bytes` bytes in lowercase hex."""
    try:
        to_raw(value, field, num_bytes)
    except IdentityError:
        raise InvalidRequestError(field, value, f"expected {2 * num_bytes} lowercase hex digits{hint}") from None


def check_owner(owner: str) -> None:
    check_hex("owner", owner, OWNER_BYTES, ", which `segue cache owner TENANT` prints")


def check_filters(fingerprint: str = "", owner: str = "", hash_prefix: str = "") -> None:
    """Check optional chunk filters, where an empty string selects everything."""
    if fingerprint:
        check_hex("fingerprint", fingerprint)
    if owner:
        check_owner(owner)
    _check_pattern("hash_prefix", hash_prefix, _HASH_PREFIX, "at most 64 lowercase hex digits")


def check_worker_id(value: str) -> None:
    _check_pattern("worker", value, _WORKER_ID, "1 to 253 letters, digits, '.', '_' or '-'")


def check_volume_id(value: str) -> None:
    _check_pattern("volume_id", value, _VOLUME_ID, "the UUID stored in the worker's chunk directory")


def check_served_name(value: str) -> None:
    _check_pattern("name", value, SERVED_NAME, "1 to 256 printable ASCII characters without spaces")


def check_at_most(field: str, number: int, limit: int) -> None:
    if number > limit:
        raise InvalidRequestError(field, number, f"expected at most {limit}")


def check_text(field: str, value: str, max_bytes: int) -> None:
    if len(value.encode()) > max_bytes:
        raise InvalidRequestError(field, value, f"expected at most {max_bytes} bytes")


def _check_pattern(field: str, value: str, pattern: re.Pattern[str], expected: str) -> None:
    if not pattern.fullmatch(value):
        raise InvalidRequestError(field, value, f"expected {expected}")
