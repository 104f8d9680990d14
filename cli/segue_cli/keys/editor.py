"""Edit a keys file safely, while ingresses read it and other `segue keys` commands edit it too.

An edit locks the file's folder, applies the change to a `Draft`, validates the result, and replaces the file
atomically.
"""

from __future__ import annotations

import fcntl
import json
import os
import shlex
import tempfile
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Protocol

import tomlkit

from segue.secrets.api_keys import DIGEST_PREFIX
from segue_ingress.tenants.keys_file import KeysFile, KeysFileError, Limits, format_time, is_json, parse, read_text


@dataclass
class Draft:
    """The editable content of a keys file: tenant ids and expiries by key digest, and limits by tenant id."""

    keys: dict[str, str]
    expiries: dict[str, datetime]
    limits: dict[str, Limits]


class KeyStoreError(Exception):
    """The keys cannot be read or written. The message includes the remedy, and never a key."""


class KeyStore(Protocol):
    """Reads and edits one keys file, wherever it is stored. The methods raise `KeyStoreError`.

    `KeysInFile` implements this for a file on this machine, and `kubernetes.keys.KeysInSecret` for a Secret.

    Attributes:
        name: How messages refer to the keys file: its path, or its Secret and namespace.
        delay_note: A sentence that tells the user when a change takes effect. It is empty if there is no delay.
    """

    name: str
    delay_note: str

    def read(self) -> KeysFile: ...

    def setup_note(self) -> str:
        """Return a sentence on how to make a cluster use the keys file, if that file is yet to be created, or ""."""

    def edit[T](self, change: Callable[[Draft], T], *, create: bool = False) -> T:
        """Call `change` with a draft of the file, store the draft, and return the result of `change`.

        Nothing is written if `change` raises. No concurrent edit is lost: after a conflict, `change` may be called
        again with the newer content. With `create`, a missing or blank file counts as having no keys.
        """


class KeysInFile:
    """The `KeyStore` of a file on this machine. If it is a symlink, its target is replaced."""

    delay_note = ""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.name = str(path)

    def read(self) -> KeysFile:
        with self._reporting_errors():
            return parse(self.path, read_text(self.path))

    def setup_note(self) -> str:
        if os.path.exists(self.path):  # noqa: PTH110 - unlike `Path.exists`, this never raises
            return ""
        return f"To require keys, start the cluster with `segue up --keys {shlex.quote(self.name)}`."

    def edit[T](self, change: Callable[[Draft], T], *, create: bool = False) -> T:
        with self._reporting_errors():
            target = Path(os.path.realpath(self.path))
            if create:
                target.parent.mkdir(parents=True, exist_ok=True)
            with _locked(target.parent) as folder_descriptor:
                is_new = create and not target.exists()
                old_text = "" if is_new else read_text(self.path)
                new_text, result = apply_change(self.path, old_text, change, create=create)
                _replace(target, new_text)
                os.fsync(folder_descriptor)  # A revoked key must not return after a power loss.
        return result

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except KeysFileError as error:
            remedy = "correct it" if self.path.exists() else "start one with `segue keys create TENANT`"
            raise KeyStoreError(f"{error}: {remedy}, or pass another --file or -n NAMESPACE") from None
        except OSError as error:
            raise KeyStoreError(
                f"keys file {self.path} cannot be written ({error.strerror}): check its folder, or pass another --file"
            ) from None


def apply_change[T](path: Path, text: str, change: Callable[[Draft], T], *, create: bool) -> tuple[str, T]:
    """Return the text of a keys file after `change` has edited its content, and what `change` returned.

    Plaintext keys are replaced with their digests. Comments on unchanged TOML entries are kept.

    Args:
        path: The file's name, which selects TOML or JSON.
        change: Edits the draft in place.
        create: Start without keys if the text is blank.

    Raises:
        KeysFileError: If the text is invalid, before or after the change.
    """
    if create and not text.strip():
        draft = Draft(keys={}, expiries={}, limits={})
    else:
        file = parse(path, text)
        draft = Draft(keys=dict(file.keys), expiries=dict(file.expiries), limits=dict(file.limits))

    result = change(draft)

    text = _render(draft, text, as_json=is_json(path))
    parse(path, text)  # The ingress would ignore an invalid file, and with it a revocation.
    return text, result


@contextmanager
def _locked(folder: Path) -> Iterator[int]:
    """Lock the folder and yield its descriptor. A lock on the file would be lost when the file is replaced."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield descriptor
    finally:
        os.close(descriptor)


def _render(draft: Draft, previous_text: str, *, as_json: bool) -> str:
    """Return the text of a keys file. TOML is edited within `previous_text`, which keeps its comments."""
    content: dict[str, Any] = {"keys": {}}
    for digest, tenant in draft.keys.items():
        expires = draft.expiries.get(digest)
        entry = tenant if expires is None else {"tenant": tenant, "expires": format_time(expires)}
        content["keys"][DIGEST_PREFIX + digest] = entry
    for tenant, limits in draft.limits.items():
        values = {name: value for name, value in asdict(limits).items() if value is not None}
        if not limits.memory_only:
            del values["memory_only"]  # An older ingress would refuse the file.
        if limits.models is not None:
            values["models"] = list(limits.models)
        if values:
            content.setdefault("limits", {})[tenant] = values

    if as_json:
        return json.dumps(content, indent=2) + "\n"
    document = tomlkit.parse(previous_text or "[keys]\n")
    _update(document, content)
    return tomlkit.dumps(document)


def _update(table: MutableMapping[str, Any], content: Mapping[str, Any]) -> None:
    """Make `table` equal to `content`, touching only the entries that differ."""
    for name in set(table) - set(content):
        del table[name]
    for name, value in content.items():
        if isinstance(value, dict) and isinstance(table.get(name), Mapping):
            _update(table[name], value)
        elif isinstance(value, dict) and name.startswith(DIGEST_PREFIX):
            # An inline table keeps each key on one line, and the keys in their order.
            entry = tomlkit.inline_table()
            entry.update(value)
            table[name] = entry
        elif table.get(name) != value:
            table[name] = value


def _replace(path: Path, text: str) -> None:
    """Atomically replace the file. Only its owner can read the new file, which `mkstemp` creates with mode 600."""
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            if os.geteuid() == 0 and path.exists():
                # After `sudo segue keys`, the ingress's user must still be able to read the file.
                os.fchown(descriptor, path.stat().st_uid, path.stat().st_gid)
            file.write(text)
            file.flush()
            os.fsync(descriptor)
        Path(name).replace(path)
    finally:
        Path(name).unlink(missing_ok=True)
