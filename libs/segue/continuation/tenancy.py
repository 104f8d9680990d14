"""Tenant isolation for the prefix cache.

Every hash chain starts from the tenant's salt, so the same prompt has unrelated chunk hashes for different tenants. The
salt is derived from the tenant id and a cluster secret, so outsiders cannot compute it and API key rotation does not
change it. The owner id is a short one-way hash of the salt, which is safe to show in keys and logs.

Frozen (stored caches depend on it): the salt is the keyed BLAKE3-256 of the tenant id's UTF-8 bytes, without
normalization. The owner id is the first 16 bytes of `derive("owner", salt)`. The digest of a client's
`cache_salt` is `derive("cache salt", salt, cache_salt)`.
"""

from blake3 import blake3

from segue.continuation.errors import IdentityError
from segue.continuation.hashing import derive, to_raw
from segue.images import DIGEST_BYTES

DEFAULT_TENANT = "default"  # The only tenant of a cluster without API keys.
SECRET_BYTES = 32
OWNER_BYTES = 16


def salt(tenant: str, secret: bytes) -> str:
    """Return a tenant's salt as 64 hex digits. Changing the secret or the tenant id invalidates the tenant's cache.

    Raises:
        IdentityError: If the tenant id is empty or the secret is not 32 bytes long.
    """
    if not tenant:
        raise IdentityError(f"tenant id is empty: pass a stable id, or {DEFAULT_TENANT!r} where there are no API keys")
    if len(secret) != SECRET_BYTES:
        raise IdentityError(f"tenant secret has {len(secret)} bytes: set SEGUE_TENANT_SECRET to {SECRET_BYTES} bytes")
    return blake3(tenant.encode(), key=secret).hexdigest()


def owner(salt_hex: str) -> str:
    """Return the id, 32 hex digits, under which a tenant's objects are stored, listed and purged."""
    return derive("owner", to_raw(salt_hex, "salt"))[:OWNER_BYTES].hex()


def cache_salt_digest(salt_hex: str, cache_salt: str) -> str:
    """Return the 64 hex digits that stand for a client's `cache_salt`. Checking a guess takes the tenant's salt."""
    return derive("cache salt", to_raw(salt_hex, "salt"), cache_salt).hex()


def image_digest(salt_hex: str, data: bytes) -> str:
    """Return the digest, 34 hex digits, of an image's file. Only holders of the tenant's salt can compute it."""
    return blake3(data, key=derive("image", to_raw(salt_hex, "salt"))).hexdigest(DIGEST_BYTES)
