"""Parse the file of API keys and limits, which is TOML or, if its name ends in `.json`, the equivalent JSON.

    [keys]
    "sha256:9f86d081..." = "alice"
    "sha256:60303ae2..." = {tenant = "alice", expires = "2027-07-01T00:00:00Z"}

    [limits.alice]
    requests_per_minute = 600
    models = ["Qwen/Qwen3-8B"]

Keys may also stand at the top level, and a long random key may be written in plaintext. Any name in the file could
therefore be a key, so errors give a line or a tenant's id.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, TypeGuard

from segue.secrets.api_keys import DIGEST_PREFIX, KEY_PREFIX, key_digest
from segue_ingress.tenants.plaintext_keys import looks_generated

MAX_LIMIT = 10**15
_HEX_DIGEST = re.compile("[0-9a-f]{64}", re.IGNORECASE)
_ENTRY_FORM = '"sha256:DIGEST" = "TENANT"'


class KeysFileError(ValueError):
    """The keys file is unreadable or invalid. The message never contains a key."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"keys file {path} {problem}")


@dataclass(frozen=True)
class Limits:
    """One tenant's limits.

    The rate limits apply on each ingress replica, and None means unlimited. `stored_response_bytes` applies to the
    whole cluster, and None means the ingress's setting of that name. `models` has the names under which `/v1/models`
    lists the models that the tenant may use, and None means all models. `memory_only` keeps the tenant's text and KV
    cache off every disk and out of the bucket.
    """

    requests_per_minute: int | None = None
    tokens_per_minute: int | None = None
    concurrent_requests: int | None = None
    stored_response_bytes: int | None = None
    models: tuple[str, ...] | None = None
    memory_only: bool = False


@dataclass(frozen=True)
class KeysFile:
    """The validated content of a keys file.

    Attributes:
        keys: Tenant ids by the hex SHA-256 digest of a key, in the order of the file.
        limits: Limits by tenant id.
        plaintext_keys: The number of keys that the file holds without hashing.
        expiries: The time from which a key is refused, by its digest. Keys that never expire are left out.
    """

    keys: Mapping[str, str]
    limits: Mapping[str, Limits]
    plaintext_keys: int
    expiries: Mapping[str, datetime] = field(default_factory=dict)

    def limits_of(self, tenant: str) -> Limits:
        return self.limits.get(tenant, Limits())

    def has_expired(self, digest: str) -> bool:
        return digest in self.expiries and self.expiries[digest] <= datetime.now(UTC)

    @property
    def limited_tenants_without_keys(self) -> list[str]:
        """Tenants whose limits apply to nobody: their ids are misspelt, or their keys were revoked."""
        return sorted(self.limits.keys() - self.keys.values())


class _Key(NamedTuple):
    """One entry of the table `keys`."""

    digest: str
    tenant: str
    expires: datetime | None


def read_text(path: Path) -> str:
    """Return the file's text. Raises `KeysFileError` if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8-sig")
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
    limits = _parse_limits(path, text, content.pop("limits", {}))
    entries = content.get("keys", content)  # Without a table `keys`, the keys stand at the top level.
    if not content or not isinstance(entries, dict):
        raise KeysFileError(path, "has no table `keys`")
    if "keys" in content and len(content) > 1:
        stray = next(name for name in content if name != "keys")
        raise KeysFileError(path, f"has an entry{_line_of(stray, text)} outside the tables `keys` and `limits`")

    keys: dict[str, _Key] = {}
    for entry, value in entries.items():
        key = _parse_key(path, text, entry, value)
        first = keys.setdefault(key.digest, key)
        if first.tenant != key.tenant:
            raise KeysFileError(path, f"lets tenants {first.tenant!r} and {key.tenant!r} share a key")
        if first.expires != key.expires:
            raise KeysFileError(path, f"repeats a key{_line_of(entry, text)} with another value of `expires`")
    return KeysFile(
        keys={digest: key.tenant for digest, key in keys.items()},
        limits=limits,
        plaintext_keys=sum(1 for entry in entries if not _is_digest(entry)),
        expiries={digest: key.expires for digest, key in keys.items() if key.expires is not None},
    )


def parse_time(text: str) -> datetime:
    """Parse a date or a time in ISO 8601. A date stands for its start, and a time without an offset is in UTC.

    >>> format_time(parse_time("2027-07-01")), format_time(parse_time("2027-07-01T09:00+02:00"))
    ('2027-07-01T00:00:00Z', '2027-07-01T07:00:00Z')

    Raises:
        ValueError: If the text is neither.
    """
    if re.match(r"\d{4}-\d\d-\d\d[+-]", text):  # Python would read the offset as a time of day.
        raise ValueError("an offset needs a time")
    time = datetime.fromisoformat(text)
    try:
        return time.replace(tzinfo=time.tzinfo or UTC).astimezone(UTC)
    except OverflowError as error:
        raise ValueError(str(error)) from None


def format_time(time: datetime) -> str:
    """Return a time in UTC as the keys file, `segue keys` and error messages show it."""
    return time.isoformat(timespec="seconds").replace("+00:00", "Z")


def is_model_name(value: object) -> bool:
    """Return whether a tenant's `models` may have this entry. A pattern is refused, because it would match nothing."""
    return isinstance(value, str) and value != "" and value.isprintable() and "*" not in value


def is_json(path: Path) -> bool:
    return path.suffix.lower() == ".json"


def _decode(path: Path, text: str) -> dict[str, object]:
    try:
        content = json.loads(text) if is_json(path) else tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        # The rest of the parser's message may quote a key.
        position = re.search(r"line \d+", str(error))
        where = f" ({position[0]})" if position else ""
        raise KeysFileError(path, f"is not valid {'JSON' if is_json(path) else 'TOML'}{where}") from None
    return content if isinstance(content, dict) else {}


def _parse_key(path: Path, text: str, entry: str, value: object) -> _Key:
    """Validate one entry, whose value is a tenant's id or a table of `tenant` and `expires`."""
    table = value if isinstance(value, dict) else {"tenant": value}
    tenant = table.get("tenant")
    has_misspelt_prefix = not _is_digest(entry) and re.match(r"sha.?256", entry, re.IGNORECASE)
    if not entry or not _is_tenant_id(tenant) or has_misspelt_prefix:
        raise KeysFileError(path, f"has an entry{_line_of(entry, text)} that is not of the form {_ENTRY_FORM}")
    is_bare_digest = _HEX_DIGEST.fullmatch(tenant.strip()) and not _is_digest(entry)
    if is_bare_digest or tenant.strip().lower().startswith((DIGEST_PREFIX, KEY_PREFIX)):
        raise KeysFileError(
            path, f"has a key in place of a tenant{_line_of(entry, text)}; write the entry as {_ENTRY_FORM}"
        )
    if not _is_digest(entry) and not looks_generated(entry):
        raise KeysFileError(
            path,
            f"has an entry{_line_of(entry, text)} whose name would be an API key that is easy to guess; "
            "delete it, and if it is a real key, add its digest with `printf %s KEY | segue keys add TENANT` "
            "and this file's --file or -n",
        )
    digest = entry[len(DIGEST_PREFIX) :].lower() if _is_digest(entry) else key_digest(entry)
    if not _HEX_DIGEST.fullmatch(digest):
        raise KeysFileError(path, f"has a digest{_line_of(entry, text)} that is not 64 hex digits")
    _refuse_padded_id(path, text, tenant, entry)

    if table.keys() - {"tenant", "expires"}:
        raise KeysFileError(path, f"gives a key{_line_of(entry, text)} a field other than `tenant` and `expires`")
    try:
        # TOML has dates of its own, whose text is in ISO 8601 too.
        expires = parse_time(str(table["expires"])) if "expires" in table else None
    except ValueError:
        raise KeysFileError(
            path, f"needs a time such as 2027-07-01 or 2027-07-01T09:00:00Z for `expires`{_line_of(entry, text)}"
        ) from None
    return _Key(digest, tenant, expires)


def _parse_limits(path: Path, text: str, tables: object) -> dict[str, Limits]:
    if not isinstance(tables, dict) or not all(isinstance(table, dict) for table in tables.values()):
        raise KeysFileError(path, "has limits that are not in a table `limits.TENANT`")
    names = [field.name for field in fields(Limits)]
    for tenant, table in tables.items():
        _refuse_padded_id(path, text, tenant, entry=tenant)
        for name, value in table.items():
            if name not in names:
                raise KeysFileError(path, f"gives tenant {tenant!r} a limit other than {', '.join(names)}")
            if name == "models":
                if not isinstance(value, list) or not all(map(is_model_name, value)):
                    raise KeysFileError(path, f"needs a list of whole names, without `*`, for models of {tenant!r}")
                table[name] = tuple(value)
            elif name == "memory_only":
                if type(value) is not bool:
                    raise KeysFileError(path, f"needs true or false for memory_only of tenant {tenant!r}")
            elif type(value) is not int or not 1 <= value <= MAX_LIMIT:
                raise KeysFileError(path, f"needs an integer from 1 to {MAX_LIMIT:,} for {name} of tenant {tenant!r}")
    return {tenant: Limits(**table) for tenant, table in tables.items()}


def _refuse_padded_id(path: Path, text: str, tenant: str, entry: str) -> None:
    """Refuse an id such as "search ", which would be another tenant than "search", and lack its limits."""
    if tenant != tenant.strip():
        raise KeysFileError(
            path, f"has whitespace around the tenant id {tenant!r}{_line_of(entry, text)}; remove that whitespace"
        )


def _is_digest(entry: str) -> bool:
    return entry.lower().startswith(DIGEST_PREFIX)


def _line_of(entry: str, text: str) -> str:
    """Return " (line N)" for an entry's name, or nothing if the file spells the name with escapes."""
    found = re.search(rf"""(?<![\w-])["']?{re.escape(entry)}["']?\s*[=:.\]]""", text)
    return f" (line {text.count('\n', 0, found.start()) + 1})" if found else ""


def _is_tenant_id(value: object) -> TypeGuard[str]:
    return isinstance(value, str) and value.strip() != "" and value.strip().isprintable()
