"""The record of each step's latest pass, which is committed with the code.

A pass counts for the files that it ran on, which `hash_checkout` identifies. Its commit is only for the reader, and
git is never asked about it. So a pass survives the commit of the record itself, and a squash or a shallow clone.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

RECORD = Path("tests/release/passes.json")
_PARTIAL = RECORD.with_suffix(".partial")


@dataclass(frozen=True)
class Pass:
    """One run in which a step passed on a checkout without uncommitted changes.

    Attributes:
        commit: The abbreviated hash of HEAD.
        checkout: The result of `hash_checkout`.
        date: When the step started, in UTC.
        duration_s: How long the step took.
        tests: pytest's counts of passed and skipped tests.
    """

    commit: str
    checkout: str
    date: str
    duration_s: int
    tests: str


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", "--no-optional-locks", *arguments], text=True).rstrip()


def uncommitted_changes() -> str:
    """Return the lines of `git status` for all files but the record."""
    return git("status", "--porcelain", "--untracked-files=normal", "--", ".", f":!{RECORD}", f":!{_PARTIAL}")


def hash_checkout() -> str | None:
    """Return a hash of all committed files but the record, or None if there are uncommitted changes."""
    if uncommitted_changes():
        return None
    entries = git("-c", "core.quotePath=true", "ls-tree", "-r", "HEAD").splitlines()
    listing = "\n".join(entry for entry in entries if not entry.endswith(f"\t{RECORD}"))
    return hashlib.sha256(listing.encode()).hexdigest()


def read_passes() -> dict[str, Pass]:
    """Return the latest pass of each step that has one, or exit with the remedy if the record is unreadable."""
    try:
        return {name: Pass(**values) for name, values in json.loads(RECORD.read_text()).items()}
    except (OSError, ValueError, TypeError, AttributeError) as error:
        sys.exit(f"cannot read {RECORD} ({error}); repair it, or restore it with `git checkout HEAD -- {RECORD}`")


def record_pass(name: str, latest: Pass) -> None:
    """Replace the pass of one step. Runs of different steps can share a checkout, so this takes a lock."""
    folder = os.open(RECORD.parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        passes = read_passes() | {name: latest}
        entries = {step: asdict(passes[step]) for step in sorted(passes)}
        _PARTIAL.write_text(json.dumps(entries, indent=2) + "\n")
        _PARTIAL.replace(RECORD)
    finally:
        os.close(folder)
