"""Change a keys file while ingresses read it and other commands change it too."""

from __future__ import annotations

import fcntl
import json
import os
import tempfile
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import tomlkit

from segue.secrets.api_keys import DIGEST_PREFIX
from segue_ingress.tenants.keys_file import Limits, parse, read_text


@dataclass
class Draft:
    """The editable content of a keys file: tenant ids by key digest, and limits by tenant id."""

    keys: dict[str, str]
    limits: dict[str, Limits]


@contextmanager
def edit(path: Path, *, create: bool = False) -> Iterator[Draft]:
    """Yield the file's content, and write it back unless the block raises.

    Plaintext keys are replaced with their digests. Comments on unchanged TOML entries are kept.

    Args:
        path: The keys file. If it is a symlink, its target is replaced.
        create: Start without keys if the file is missing or blank.

    Raises:
        KeysFileError: If the file is unreadable or invalid.
        OSError: If it cannot be written.
    """
    target = Path(os.path.realpath(path))
    if create:
        target.parent.mkdir(parents=True, exist_ok=True)
    with _locked(target.parent) as folder:
        text = "" if create and not target.exists() else read_text(path)
        draft = Draft({}, {})
        if text.strip() or not create:
            file = parse(path, text)
            draft = Draft(dict(file.keys), dict(file.limits))
        yield draft
        text = _render(draft, text, as_json=path.suffix == ".json")
        parse(path, text)  # The ingress would ignore an invalid file, and with it a revocation.
        _replace(target, text)
        os.fsync(folder)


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
    content: dict[str, Any] = {"keys": {DIGEST_PREFIX + digest: tenant for digest, tenant in draft.keys.items()}}
    for tenant, limits in draft.limits.items():
        if values := {name: value for name, value in asdict(limits).items() if value is not None}:
            content.setdefault("limits", {})[tenant] = values
    if as_json:
        return json.dumps(content, indent=2) + "\n"
    document = tomlkit.parse(previous_text)
    _update(document, content)
    return tomlkit.dumps(document)


def _update(table: MutableMapping[str, Any], content: Mapping[str, Any]) -> None:
    """Make `table` equal to `content`, touching only the entries that differ."""
    for name in set(table) - set(content):
        del table[name]
    for name, value in content.items():
        if isinstance(value, dict) and name in table:
            _update(table[name], value)
        elif table.get(name) != value:
            table[name] = value


def _replace(path: Path, text: str) -> None:
    """Atomically replace the file with one of mode 600."""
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
