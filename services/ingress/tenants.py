"""Who is asking: API keys, tenants and their salts.

A keys file maps API keys to tenant ids, as TOML or JSON, either at its top or in a table `keys`. A key is written
as `sha256:` and its hex digest; a key in clear is accepted with a warning. Without a file
everybody is the one tenant `default`. A tenant's salt, the root of its chunk chains, is derived from its id under the
cluster's secret (libs.continuation.tenancy); it is never logged and never leaves towards a client.
"""

from __future__ import annotations

import hashlib
import json
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from libs.continuation.tenancy import DEFAULT_TENANT, salt
from libs.service.errors import StartError
from libs.service.logs import get_logger
from services.ingress.errors import ApiError

_DIGEST_PREFIX = "sha256:"

log = get_logger(__name__)


@dataclass(frozen=True)
class Tenant:
    """Who a request is for."""

    id: str
    salt: str = field(repr=False)


class Tenants:
    """Finds the tenant of an Authorization header."""

    def __init__(self, secret: bytes, keys: Mapping[str, str] | None) -> None:
        """`keys`: as from `read_keys`; None = no keys. Raises IdentityError for a secret that is not 32 bytes."""
        self._default = Tenant(DEFAULT_TENANT, salt(DEFAULT_TENANT, secret))
        # Looked up by digest, so that the time of a look-up says nothing about how much of a guess is right.
        self._by_key = (
            None
            if keys is None
            else {_entry_digest(key): Tenant(name, salt(name, secret)) for key, name in keys.items()}
        )

    def of(self, authorization: str | None) -> Tenant:
        """Raises ApiError (401). Without a keys file any header is fine: clients insist on sending one."""
        if self._by_key is None:
            return self._default
        scheme, _, key = (authorization or "").partition(" ")
        tenant = self._by_key.get(_digest(key.strip())) if scheme.lower() == "bearer" and key.strip() else None
        if tenant is None:
            given = "is not known" if authorization else "is missing"
            raise ApiError(401, f"The API key {given}: send it as `Authorization: Bearer KEY`.", code="invalid_api_key")
        return tenant


def read_keys(path: Path) -> dict[str, str]:
    """Raises StartError; the message never holds a key."""
    remedy = 'give a TOML or JSON file of "sha256:DIGEST" = "tenant"; `printf %s "$KEY" | sha256sum` prints DIGEST'
    try:
        text = path.read_text(encoding="utf-8")
        content = json.loads(text) if path.suffix == ".json" else tomllib.loads(text)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or "it is not valid"
        raise StartError(f"keys file {path} cannot be read ({reason})", remedy=remedy) from None
    keys = content.get("keys", content) if isinstance(content, dict) else None
    if not isinstance(keys, dict) or not keys:
        raise StartError(f"keys file {path} holds no keys", remedy=remedy)
    if not all(key and isinstance(name, str) and name for key, name in keys.items()):
        raise StartError(f"keys file {path} has an entry that is not a key with a tenant id", remedy=remedy)
    owners: dict[bytes, str] = {}
    for key, name in keys.items():
        if _is_digest(key) and not re.fullmatch("[0-9a-fA-F]{64}", key[len(_DIGEST_PREFIX) :]):
            raise StartError(f"keys file {path}: a digest of tenant {name!r} is not 64 hex digits", remedy=remedy)
        if (owner := owners.setdefault(_entry_digest(key), name)) != name:
            raise StartError(
                f"keys file {path}: tenants {owner!r} and {name!r} share a key", remedy="give each tenant its own key"
            )
    if in_clear := sum(not _is_digest(key) for key in keys):
        log.warning("the keys file holds API keys in clear", path=str(path), count=in_clear, remedy=remedy)
    return keys


def _is_digest(entry: str) -> bool:
    return entry.lower().startswith(_DIGEST_PREFIX)


def _entry_digest(entry: str) -> bytes:
    return bytes.fromhex(entry[len(_DIGEST_PREFIX) :]) if _is_digest(entry) else _digest(entry)


def _digest(key: str) -> bytes:
    return hashlib.sha256(key.encode("utf-8", "surrogatepass")).digest()
