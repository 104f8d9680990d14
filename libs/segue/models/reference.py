"""Name a model on the Hugging Face Hub. This module avoids importing the hub client, which is slow to load."""

from __future__ import annotations

import re
from dataclasses import dataclass

_REFERENCE = re.compile(r"([A-Za-z0-9][\w.-]*/[A-Za-z0-9][\w.-]*)(?:@(\w[\w.-]*))?")


@dataclass(frozen=True)
class HubModel:
    """A repository, `OWNER/NAME`, and optionally a commit, tag or branch of it."""

    repository: str
    revision: str | None = None

    @classmethod
    def parse(cls, text: str) -> HubModel | None:
        """Parse `OWNER/NAME` or `OWNER/NAME@REVISION`. Return None for anything else, such as an absolute path."""
        match = _REFERENCE.fullmatch(text)
        return cls(match[1], match[2]) if match else None

    def __str__(self) -> str:
        return f"{self.repository}@{self.revision}" if self.revision else self.repository
