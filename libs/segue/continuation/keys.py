"""Keys of stored KV cache objects: `v1/<fingerprint>/<owner>/<hash>/<group>/<content id>.safetensors`.

The same text is the S3 key and the relative path in the SSD tier. Because it includes the content id, writes are
idempotent and the catalog can be rebuilt from the bucket. The owner precedes the chunk hash, so one prefix listing
finds all of a tenant's objects for a model.

Frozen (stored caches depend on it): the order and spelling of the parts.
"""

import re
from dataclasses import dataclass

from segue.continuation.errors import IdentityError
from segue.continuation.hashing import to_raw
from segue.continuation.tenancy import OWNER_BYTES

KEY_VERSION = "v1"
SUFFIX = ".safetensors"
_GROUP = re.compile(r"[a-z0-9]+(?:-[a-z0-9]+)*")


@dataclass(frozen=True, slots=True)
class ObjectKey:
    """A validated object key, which is safe to use as a relative path. Ids are lowercase hex.

    Attributes:
        fingerprint: Identifies the model.
        owner: Identifies the tenant.
        hash: The chunk's prefix hash.
        content_id: The BLAKE3 hash of the object's bytes.

    Raises:
        IdentityError: If a part is malformed.
    """

    fingerprint: str
    owner: str
    hash: str
    group: str
    content_id: str

    def __post_init__(self) -> None:
        # `to_raw` is called only to validate each id.
        to_raw(self.fingerprint, "fingerprint")
        to_raw(self.owner, "owner", OWNER_BYTES)
        to_raw(self.hash, "hash")
        to_raw(self.content_id, "content id")
        if not _GROUP.fullmatch(self.group):
            raise IdentityError(f"group is {self.group!r}: expected lowercase letters, digits and '-'")

    @property
    def text(self) -> str:
        """The key as a slash-separated string."""
        return format_key(self.fingerprint, self.owner, self.hash, self.group, self.content_id)


def format_key(fingerprint: str, owner: str, chunk_hash: str, group: str, content_id: str) -> str:
    """Return `ObjectKey.text` for parts that are known to be valid, which takes a tenth of the time."""
    return f"{KEY_VERSION}/{fingerprint}/{owner}/{chunk_hash}/{group}/{content_id}{SUFFIX}"


def parse_key(text: str) -> ObjectKey:
    """Parse the result of `ObjectKey.text`.

    Raises:
        IdentityError: If the text is not a valid version 1 key.
    """
    match text.split("/"):
        case [version, fingerprint, owner, chunk_hash, group, file] if version == KEY_VERSION and file.endswith(SUFFIX):
            return ObjectKey(fingerprint, owner, chunk_hash, group, file.removesuffix(SUFFIX))
    raise IdentityError(f"{text!r} is not an object key: expected v1/<fingerprint>/<owner>/<hash>/<group>/<id>{SUFFIX}")
