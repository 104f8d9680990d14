"""Apply an image's EXIF orientation. The ingress measures an image and the vLLM host decodes it, so both use this."""

from __future__ import annotations

import PIL.Image
from PIL.ExifTags import Base
from PIL.Image import Transpose

_UPRIGHT = 1
_MIRRORS = {2: Transpose.FLIP_LEFT_RIGHT, 3: Transpose.ROTATE_180, 4: Transpose.FLIP_TOP_BOTTOM}
_QUARTER_TURNS = {5: Transpose.TRANSPOSE, 6: Transpose.ROTATE_270, 7: Transpose.TRANSVERSE, 8: Transpose.ROTATE_90}


def upright(image: PIL.Image.Image) -> PIL.Image.Image:
    """Return a loaded image as it is meant to be seen."""
    method = (_MIRRORS | _QUARTER_TURNS).get(_orientation(image))
    return image if method is None else image.transpose(method)


def upright_size(image: PIL.Image.Image) -> tuple[int, int]:
    """Return the width and the height of `upright(image)`, without decoding the pixels."""
    return (image.height, image.width) if _orientation(image) in _QUARTER_TURNS else image.size


def _orientation(image: PIL.Image.Image) -> int:
    """Return the EXIF orientation. An image whose metadata cannot be read counts as upright, as in a browser."""
    try:
        exif = PIL.Image.Image.getexif(image)  # PNG's own method always decodes.
        orientation: int = exif.get(Base.Orientation, _UPRIGHT)
    except MemoryError:  # The ingress must refuse such a file, because the host would read it without a limit.
        raise
    except Exception:  # Pillow's parsers raise almost any type.
        return _UPRIGHT
    return orientation
