"""Authenticate API keys and map them to tenants.

Tenants never share KV cache. Each has a secret salt that seeds the hashes of its prefixes, derived from the tenant id
and the cluster's secret (`libs.continuation.tenancy`). Salts are never logged or sent to clients.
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
    """The owner of a request, with the salt that isolates its KV cache."""

    id: str
    salt: str = field(repr=False)


class Tenants:
    """The tenants of all configured API keys.

    Args:
        secret: The cluster's secret.
        keys: The result of `read_keys`. None disables authentication and assigns every request to tenant `default`.

    Raises:
        IdentityError: If the secret is not 32 bytes long.
    """

    def __init__(self, secret: bytes, keys: Mapping[str, str] | None) -> None:
        self._default = Tenant(DEFAULT_TENANT, salt(DEFAULT_TENANT, secret))
        # Comparing digests keeps the lookup time from revealing how much of a guessed key is correct.
        self._by_key_digest = (
            None
            if keys is None
            else {_entry_digest(key): Tenant(name, salt(name, secret)) for key, name in keys.items()}
        )

    def authenticate(self, authorization: str | None) -> Tenant:
        """Return the tenant for an Authorization header.

        Without configured keys any header is accepted, because OpenAI clients always send one.

        Raises:
            ApiError: 401 if the key is missing or unknown.
        """
        if self._by_key_digest is None:
            return self._default
        scheme, _, key = (authorization or "").partition(" ")
        tenant = self._by_key_digest.get(_digest(key.strip())) if scheme.lower() == "bearer" and key.strip() else None
        if tenant is None:
            problem = "is not known" if authorization else "is missing"
            raise ApiError(
                401, f"The API key {problem}: send it as `Authorization: Bearer KEY`.", code="invalid_api_key"
            )
        return tenant


def read_keys(path: Path) -> dict[str, str]:
    """Read a TOML or JSON file that maps API keys to tenant ids, at its top level or in a table `keys`.

    A key is written as `sha256:` and its hex digest. A plaintext key is accepted with a warning.

    Raises:
        StartError: If the file is unreadable or invalid. The message never contains a key.
    """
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
    if plaintext_keys := sum(not _is_digest(key) for key in keys):
        log.warning("the keys file contains plaintext API keys", path=str(path), count=plaintext_keys, remedy=remedy)
    return keys


def _is_digest(entry: str) -> bool:
    return entry.lower().startswith(_DIGEST_PREFIX)


def _entry_digest(entry: str) -> bytes:
    return bytes.fromhex(entry[len(_DIGEST_PREFIX) :]) if _is_digest(entry) else _digest(entry)


def _digest(key: str) -> bytes:
    return hashlib.sha256(key.encode("utf-8", "surrogatepass")).digest()
