"""The child process in which Pillow reads untrusted images, so that a hostile file cannot stall or crash the ingress.

A request has the bytes of a file, and whether to decode its pixels or only its header. Each reply is one line:

    +640 480                  the width and the height, after EXIF rotation
    -it has too many pixels   the reason for refusing the file

A file that exceeds the limit on CPU time, memory or reads ends the process without a reply. Workers decode only files
that have passed here, so the limits protect them too.
"""

from __future__ import annotations

import io
import sys

import PIL.Image

from segue.image_orientation import open_image, upright_size
from segue.images import FORMATS, MAX_PIXELS, check_size
from segue_ingress.child_process import limit_cpu, serve

_BASE_CPU_S = 1.0
_CPU_S_PER_PIXEL = 3e-7  # Several times what the slowest format needs for noise.
_MAX_MEMORY_BYTES = 12 * MAX_PIXELS + (128 << 20)  # A progressive CMYK JPEG takes 12 bytes for each pixel.
_MAX_WEBP_PIXELS = 1 << 25  # Only WebP takes more memory, 16 bytes for each pixel, so it gets a lower limit.
_MAX_READS = 100_000
_PNG_METADATA = (b"eXIf", b"tEXt", b"zTXt", b"iTXt")


class _ReadLimitedFile(io.BytesIO):
    """Ends the process after too many reads.

    Pillow parses a file's structure in Python, so a file with very many tiny records would stall a worker.
    """

    reads = 0

    def read(self, size: int | None = -1, /) -> bytes:
        self.reads += 1
        if self.reads > _MAX_READS:
            sys.exit()  # Pillow might catch an ordinary exception and carry on.
        return super().read(size)


def _has_metadata_after_pixels(png: bytes) -> bool:
    last_metadata = max(png.rfind(chunk_type) for chunk_type in _PNG_METADATA)
    return last_metadata > png.find(b"IDAT")


def _measure(request: tuple[bytes, bool]) -> str:
    file, decode = request
    limit_cpu(_BASE_CPU_S)  # This is for the header, before the image's size is known.
    try:
        with open_image(file, _ReadLimitedFile) as image:
            try:
                check_size(*image.size, max_pixels=_MAX_WEBP_PIXELS if image.format == "WEBP" else MAX_PIXELS)
            except ValueError as error:
                return f"-{error}"
            # Pillow finds an orientation that follows a PNG's pixels only by decoding them.
            if decode or (image.format == "PNG" and _has_metadata_after_pixels(file)):
                # The new limit replaces the first one, and counts from now.
                limit_cpu(_BASE_CPU_S + _CPU_S_PER_PIXEL * image.width * image.height)
                image.load()
            return "+{} {}".format(*upright_size(image))
    except MemoryError:
        raise  # This ends the process, like the other limits. The last clause would report the file as damaged.
    except PIL.Image.DecompressionBombError:
        return "-it has too many pixels"
    except Exception:  # Pillow's parsers raise almost any type, and their messages differ between processes.
        return f"-it is damaged, or its format is not one of {', '.join(FORMATS)}"


if __name__ == "__main__":
    serve(_measure, _MAX_MEMORY_BYTES)
