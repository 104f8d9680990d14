"""Exceptions for invalid ids and for corrupt KV cache objects.

An `IdentityError` indicates a programming or configuration mistake. An `ObjectError` indicates bad bytes from a storage
tier: the worker discards them and tries another tier or recomputes the tokens.
"""

from typing import ClassVar


class IdentityError(ValueError):
    """An input to a hash or key has the wrong type, length, characters or range."""


class ObjectError(ValueError):
    """A fetched object failed verification and must not be used. `reason` is a stable label for metrics."""

    reason: ClassVar[str] = "invalid"


class TruncatedObjectError(ObjectError):
    """The object is shorter than its header declares."""

    reason: ClassVar[str] = "truncated"


class MalformedObjectError(ObjectError):
    """The bytes are not a version 1 chunk object in canonical form."""

    reason: ClassVar[str] = "malformed"


class ContentMismatchError(ObjectError):
    """The BLAKE3 hash of the bytes differs from the expected content id."""

    reason: ClassVar[str] = "content_mismatch"


class SwappedObjectError(ObjectError):
    """The object is well-formed but belongs to another chunk, layer group, tenant or model."""

    reason: ClassVar[str] = "swapped"


class TokenMismatchError(ObjectError):
    """The object's token ids differ from the prompt's, or do not produce the object's chunk hash."""

    reason: ClassVar[str] = "token_mismatch"
