"""Read an image's file from a request, and check it in a child process (`decoder_process`) before it is stored."""

from __future__ import annotations

import base64

from segue.images import MAX_IMAGE_BYTES
from segue_ingress.child_process import ChildProcess
from segue_ingress.sharing import FairSemaphore


class BadImageError(Exception):
    """An image cannot be used. The message is a clause that says why, and may become part of a prompt."""


def read_file(text: str) -> bytes:
    """Return the file in a data URL or in base64 text, or raise `BadImageError`."""
    is_other_url = ":" in text[:32] and not text.startswith("data:")
    if not text or is_other_url:
        raise BadImageError("it is not given as base64 or as a data URL, and this server fetches nothing")

    data_start = text.find(",") + 1  # After a data URL's header, or else 0.
    try:
        file = base64.b64decode(text[data_start:] + "==")  # Some clients leave out the padding.
    except ValueError:
        raise BadImageError("it is not valid base64") from None
    if len(file) > MAX_IMAGE_BYTES:
        raise BadImageError(f"it has {len(file):,} bytes; the limit is {MAX_IMAGE_BYTES:,}")
    return file


class ImageDecoder(ChildProcess):
    """Checks one file at a time. Tenants share its time equally."""

    def __init__(self) -> None:
        super().__init__("segue_ingress.images.decoder_process")
        self._permit = FairSemaphore()

    async def measure(self, file: bytes, tenant_id: str, *, decode: bool) -> tuple[int, int]:
        """Return the width and height in pixels after EXIF rotation. With `decode`, check the first frame's pixels too.

        Raises:
            BadImageError: If the file is damaged or exceeds a limit.
            ApiError: 503 if the process cannot start or is killed.
        """
        async with self._permit.hold(tenant_id):
            reply = await self.ask((file, decode))
        if not reply:  # A limit has ended the process.
            raise BadImageError("it takes too much time or memory to decode")

        # The reply is "+WIDTH HEIGHT" or "-REASON".
        if reply.startswith("-"):
            raise BadImageError(reply[1:])
        width, height = map(int, reply[1:].split())
        return width, height
