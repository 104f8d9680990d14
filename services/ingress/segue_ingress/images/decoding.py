"""Check an image's file with Pillow. The result depends only on the file, so all ingresses agree on it."""

from __future__ import annotations

import base64
import io
import warnings

import PIL.Image
from PIL.ExifTags import Base

from segue.images import FORMATS, MAX_IMAGE_BYTES, check_size

# Each of these takes a few bytes and can cost milliseconds: blocks of PNG or EXIF metadata, and the scans of a JPEG.
_COSTLY_MARKERS = (b"iCCP", b"zTXt", b"iTXt", b"Exif\0", *(b"\xff\xda\0%c%c" % (6 + 2 * n, n) for n in range(1, 5)))
_MAX_COSTLY_MARKERS = 64
_MAX_READS = 100_000
_MAX_METADATA_BYTES = 4 << 20  # Pillow can turn each of them into 30 bytes of Python objects.
_PNG_METADATA = (b"eXIf", b"tEXt", b"zTXt", b"iTXt")
_QUARTER_TURNS = (5, 6, 7, 8)  # The EXIF orientations that swap the width and the height.
_DAMAGED = f"it is damaged, or its format is not one of {', '.join(FORMATS)}"
_FRAGMENTED = "it has too many scans or too much metadata"

warnings.filterwarnings("ignore", module=r"PIL\.")  # A client could otherwise fill the log.


class BadImageError(Exception):
    """An image cannot be used. The message is a clause that says why, and may become part of a prompt."""


class _File(io.BytesIO):
    """Limits the number of reads and the length of the header, because Pillow walks through both in Python."""

    reads = 0
    in_header = True

    def read(self, size: int | None = -1, /) -> bytes:
        self.reads += 1
        if self.reads > _MAX_READS or (self.in_header and self.tell() > _MAX_METADATA_BYTES):
            raise BadImageError(_FRAGMENTED)
        return super().read(size)


def read_file(text: str) -> bytes:
    """Return the file in a data URL or in base64 text, or raise `BadImageError`."""
    if not text or (":" in text[:32] and not text.startswith("data:")):
        raise BadImageError("it is not given as base64 or as a data URL, and this server fetches nothing")
    try:
        file = base64.b64decode(text[text.find(",") + 1 :] + "==")  # Some clients leave out the padding.
    except ValueError:
        raise BadImageError("it is not valid base64") from None
    if len(file) > MAX_IMAGE_BYTES:
        raise BadImageError(f"it has {len(file):,} bytes; the limit is {MAX_IMAGE_BYTES:,}")
    return file


def measure(file: bytes, *, decode: bool) -> tuple[int, int]:
    """Return the width and height in pixels after EXIF rotation, or raise `BadImageError`.

    With `decode`, the pixels of the first frame are checked too. That takes up to 16 bytes for each pixel.
    """
    if sum(map(file.count, _COSTLY_MARKERS)) > _MAX_COSTLY_MARKERS:
        raise BadImageError(_FRAGMENTED)
    try:
        with PIL.Image.open(source := _File(file), formats=FORMATS) as image:
            source.in_header = False
            try:
                check_size(*image.size)
            except ValueError as error:
                raise BadImageError(str(error)) from None
            # Pillow finds an orientation that follows a PNG's pixels only by decoding them.
            if decode or (image.format == "PNG" and max(map(file.rfind, _PNG_METADATA)) > file.find(b"IDAT")):
                image.load()
            if sum(len(value) for value in image.info.values() if isinstance(value, str | bytes)) > _MAX_METADATA_BYTES:
                raise BadImageError(_FRAGMENTED)
            orientation = PIL.Image.Image.getexif(image).get(Base.Orientation)  # PNG's own method always decodes.
            return (image.height, image.width) if orientation in _QUARTER_TURNS else image.size
    except BadImageError:
        raise
    except PIL.Image.DecompressionBombError:
        raise BadImageError("it has too many pixels") from None
    except Exception:  # Pillow's parsers raise almost any type, and their messages differ between processes.
        raise BadImageError(_DAMAGED) from None
