"""Parse the file of API keys and limits, which is TOML or, if its name ends in `.json`, the equivalent JSON.

    [keys]
    "sha256:9f86d081..." = "alice"

    [limits.alice]
    requests_per_minute = 600

Keys may also stand at the top level, and may be written in plaintext. Any name in the file could therefore be a key, so
errors quote only tenant ids.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import TypeGuard

from segue.secrets.api_keys import DIGEST_PREFIX, key_digest

MAX_LIMIT = 10**15


class KeysFileError(ValueError):
    """The keys file is unreadable or invalid. The message never contains a key."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"keys file {path} {problem}")


@dataclass(frozen=True)
class Limits:
    """One tenant's limits.

    The rate limits apply on each ingress replica, and None means unlimited. `stored_response_bytes` applies to the
    whole cluster, and None means the ingress's setting of that name.
    """

    requests_per_minute: int | None = None
    tokens_per_minute: int | None = None
    concurrent_requests: int | None = None
    stored_response_bytes: int | None = None


@dataclass(frozen=True)
class KeysFile:
    """The validated content of a keys file.

    Attributes:
        keys: Tenant ids by the hex SHA-256 digest of a key, in the order of the file.
        limits: Limits by tenant id.
        plaintext_keys: The number of keys that the file holds without hashing.
    """

    keys: Mapping[str, str]
    limits: Mapping[str, Limits]
    plaintext_keys: int

    def limits_of(self, tenant: str) -> Limits:
        return self.limits.get(tenant, Limits())


def read_text(path: Path) -> str:
    """Return the file's text. Raises `KeysFileError` if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        raise KeysFileError(path, f"cannot be read ({error.strerror})") from None
    except UnicodeDecodeError:
        raise KeysFileError(path, "is not UTF-8 text") from None


def parse(path: Path, text: str) -> KeysFile:
    """Validate the text of the file at `path`.

    An empty file is an error, because that is how an unfinished write looks. An empty table `keys` is valid and admits
    no client: it remains after the last key is revoked.

    Raises:
        KeysFileError: If the text is invalid.
    """
    content = _decode(path, text)
    limits = _parse_limits(path, content.pop("limits", {}))
    entries = content.get("keys", content)  # Without a table `keys`, the keys stand at the top level.
    if not content or not isinstance(entries, dict):
        raise KeysFileError(path, "has no table `keys`")
    if "keys" in content and len(content) > 1:
        raise KeysFileError(path, "has an entry outside the tables `keys` and `limits`")
    plaintext_keys = sum(1 for entry in entries if not _is_digest(entry))
    return KeysFile(_parse_keys(path, entries), limits, plaintext_keys)


def _decode(path: Path, text: str) -> dict[str, object]:
    is_json = path.suffix == ".json"
    try:
        content = json.loads(text) if is_json else tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        # The rest of the parser's message may quote a key.
        position = re.search(r"line \d+", str(error))
        where = f" ({position[0]})" if position else ""
        raise KeysFileError(path, f"is not valid {'JSON' if is_json else 'TOML'}{where}") from None
    return content if isinstance(content, dict) else {}


def _parse_keys(path: Path, entries: Mapping[str, object]) -> dict[str, str]:
    keys: dict[str, str] = {}
    for entry, tenant in entries.items():
        if not entry or not _is_tenant_id(tenant):
            raise KeysFileError(path, 'has an entry that is not of the form "sha256:DIGEST" = "TENANT"')
        digest = entry[len(DIGEST_PREFIX) :].lower() if _is_digest(entry) else key_digest(entry)
        if not re.fullmatch("[0-9a-f]{64}", digest):
            raise KeysFileError(path, f"has a digest of tenant {tenant!r} that is not 64 hex digits")
        first_tenant = keys.setdefault(digest, tenant)
        if first_tenant != tenant:
            raise KeysFileError(path, f"lets tenants {first_tenant!r} and {tenant!r} share a key")
    return keys


def _parse_limits(path: Path, tables: object) -> dict[str, Limits]:
    if not isinstance(tables, dict) or not all(isinstance(table, dict) for table in tables.values()):
        raise KeysFileError(path, "has limits that are not in a table `limits.TENANT`")
    names = [field.name for field in fields(Limits)]
    for tenant, table in tables.items():
        for name, value in table.items():
            if name not in names:
                raise KeysFileError(path, f"gives tenant {tenant!r} a limit other than {', '.join(names)}")
            if type(value) is not int or not 1 <= value <= MAX_LIMIT:
                raise KeysFileError(path, f"needs an integer from 1 to {MAX_LIMIT:,} for {name} of tenant {tenant!r}")
    return {tenant: Limits(**table) for tenant, table in tables.items()}


def _is_digest(entry: str) -> bool:
    return entry.lower().startswith(DIGEST_PREFIX)


def _is_tenant_id(value: object) -> TypeGuard[str]:
    return isinstance(value, str) and value != "" and value.isprintable()
