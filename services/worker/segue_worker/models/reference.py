"""Name a model on the Hugging Face Hub or in a bucket, without importing their clients, which are slow to load."""

from __future__ import annotations

import re
from dataclasses import dataclass

_REFERENCE = re.compile(r"([A-Za-z0-9][\w.-]*/[A-Za-z0-9][\w.-]*)(?:@(\w[\w.-]*))?")
_S3_URL = re.compile(r"s3://([a-z0-9][a-z0-9.-]{1,61}[a-z0-9])((?:/[^/\s]+)*)/?")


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


@dataclass(frozen=True)
class BucketModel:
    """The objects of an S3 bucket whose keys start with `prefix`, which is empty or ends with a slash."""

    bucket: str
    prefix: str

    @classmethod
    def parse(cls, text: str) -> BucketModel | None:
        """Parse `s3://BUCKET/PREFIX`. Return None for anything else.

        >>> BucketModel.parse("s3://models/llama/8b")
        BucketModel(bucket='models', prefix='llama/8b/')
        """
        match = _S3_URL.fullmatch(text)
        if match is None:
            return None
        bucket, path = match.groups()
        return cls(bucket, prefix=f"{path}/".removeprefix("/"))

    def __str__(self) -> str:
        return f"s3://{self.bucket}/{self.prefix}".removesuffix("/")
