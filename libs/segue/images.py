"""Images inside token ids, and the rules that give their number of tokens (docs/decisions/0012-images-in-token-ids.md).

An image travels as a *run* of ids that no vocabulary reaches. The run is as long as the model's own tokens for the
image, and its first ids spell the image's digest and size. Every hash over token ids therefore tells images apart, and
nothing between the ingress and the engine knows about them. The bytes are in the bucket, under `image_key`.

This module needs only the standard library, because the vLLM host imports it.

Frozen (stored caches depend on it): the spelling of a run.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from segue.token_ids import TokenIds

FORMATS = ("PNG", "JPEG", "WEBP", "GIF")
"""The formats that are accepted, by their names in Pillow."""
MAX_IMAGE_BYTES = 20 << 20
MAX_PIXELS = 1 << 25
MAX_SIDE = 16_384
MAX_ASPECT_RATIO = 50
MAX_IMAGES = 100
"""The most images in one prompt."""
DIGEST_BYTES = 17
IMAGES_PREFIX = "images/"
KEEP_IMAGES_INTERVAL_S = 3_600
"""How long an ingress may rely on an answer of the catalog's KeepImages."""

# Six ids of 28 bits hold the digest, and 16 bits each for the width and the height. The top four bits mark the ids.
_ID_BITS, _SPELLING_IDS = 28, 6
_FIRST_ID, _LATER_ID = 0x5000_0000, 0x4000_0000
_RUN = re.compile(rb"[\x50-\x5f][\x40-\x4f]{5,}")  # It is matched against the top byte of each id.
_LOST = "the bucket has lost these images: "


class Image(NamedTuple):
    """The identity of an image.

    Attributes:
        digest: `image_digest` of its bytes, in hex. It differs between tenants.
        width: In pixels, after the rotation that its EXIF data asks for.
        height: Likewise.
    """

    digest: str
    width: int
    height: int

    def run(self, length: int) -> list[int]:
        """Return the `length` ids that stand for the image. Raises `ValueError` if they are too few to spell it."""
        if length < _SPELLING_IDS:
            raise ValueError(f"an image needs at least {_SPELLING_IDS} tokens, but the model gives it {length}")
        value = int(self.digest, 16) << 32 | self.width << 16 | self.height
        first, *later = (value >> _ID_BITS * i & (1 << _ID_BITS) - 1 for i in reversed(range(_SPELLING_IDS)))
        return [_FIRST_ID | first, *(_LATER_ID | bits for bits in later), *[_LATER_ID] * (length - _SPELLING_IDS)]


class Run(NamedTuple):
    """An image, and the positions [start, end) of its ids."""

    start: int
    end: int
    image: Image


def find_runs(tokens: TokenIds) -> list[Run]:
    """Return the runs in order. The ids of a malformed one are skipped, and stay beyond every vocabulary."""
    runs = []
    for match in _RUN.finditer(tokens.data[3::4]):
        value = 0
        for token in tokens[match.start() : match.start() + _SPELLING_IDS]:
            value = value << _ID_BITS | token & (1 << _ID_BITS) - 1
        image = Image((value >> 32).to_bytes(DIGEST_BYTES).hex(), value >> 16 & 0xFFFF, value & 0xFFFF)
        runs.append(Run(*match.span(), image))
    return runs


def check_size(width: int, height: int) -> None:
    """Raise `ValueError` unless an image of this size, in pixels, may be decoded."""
    short, long = sorted((width, height))
    if width * height > MAX_PIXELS or long > MAX_SIDE:
        raise ValueError(f"it has {width} by {height} pixels; the limits are {MAX_PIXELS:,}, and {MAX_SIDE:,} a side")
    if not short or long > MAX_ASPECT_RATIO * short:
        raise ValueError(
            f"it has {width} by {height} pixels; the aspect ratio may be at most {MAX_ASPECT_RATIO}"
        )


def image_key(owner: str, digest: str) -> str:
    """Return the key of the object that holds an image's file, byte for byte."""
    return f"{IMAGES_PREFIX}{owner}/{digest}"


def lost_images_message(digests: Iterable[str]) -> str:
    """Return the error with which a worker ends a request as invalid if images are missing or corrupt."""
    return _LOST + " ".join(digests)


def lost_images(message: str) -> list[str]:
    """Return the digests in an error that contains a `lost_images_message`, or none for any other error."""
    return re.findall(rf"\b[0-9a-f]{{{2 * DIGEST_BYTES}}}\b", message.partition(_LOST)[2])


@dataclass(frozen=True)
class ImageRule:
    """How a model shows an image. The worker checks the rule against the model's processor before it publishes it.

    Attributes:
        family: A key of `FAMILIES`.
        settings: The arguments of that family's function, from the model's image processor.
        marker: The text that the chat template writes for an image. A run replaces all of it.
    """

    family: str
    settings: Mapping[str, int]
    marker: str

    def tokens(self, width: int, height: int) -> int:
        """Return the length of the run of an image of this size in pixels, which includes the model's delimiters."""
        return FAMILIES[self.family](width, height, **self.settings)


def _qwen_tokens(width: int, height: int, *, cell: int, min_pixels: int, max_pixels: int) -> int:
    """Each square of `cell` pixels is a token, after the image is scaled to within the limits."""
    area, sides = width * height, (width, height)
    cells = math.prod(round(side / cell) for side in sides)
    if cells * cell**2 > max_pixels:
        cells = math.prod(max(1, int(side / math.sqrt(area / max_pixels) / cell)) for side in sides)
    elif cells * cell**2 < min_pixels:
        cells = math.prod(math.ceil(side * math.sqrt(min_pixels / area) / cell) for side in sides)
    return cells + 2


def _gemma4_tokens(width: int, height: int, *, cell: int, max_cells: int) -> int:
    """Each square of `cell` pixels is a token, after the image is scaled to the area of `max_cells`."""
    scale = math.sqrt(max_cells * cell**2 / (width * height))
    return math.prod(int(scale * side / cell) for side in (width, height)) + 2


def _smolvlm_tokens(width: int, height: int, *, longest_edge: int, tile: int, tile_tokens: int) -> int:
    """The image is scaled to `longest_edge` and cut into rows of tiles, which a tile of the whole image follows."""
    columns, rows = (math.ceil(max(1, longest_edge * side // max(width, height)) / tile) for side in (width, height))
    return tile_tokens + 3 + (rows * ((tile_tokens + 2) * columns + 1) if rows * columns > 1 else 0)


FAMILIES: Mapping[str, Callable[..., int]] = {
    "qwen": _qwen_tokens,
    "gemma4": _gemma4_tokens,
    "smolvlm": _smolvlm_tokens,
}
"""The function of each family of image processors, from a width and a height to a number of tokens."""
