"""Represent an image inside a prompt's token ids (docs/decisions.md, section 12).

An image travels as a span of placeholder ids, which lie beyond every vocabulary. The span has as many ids as the model
has tokens for the image, which an `image_rules.ImageRule` computes. Its first ids encode the image's digest and size.
Every hash over token ids therefore tells images apart, and routing and the KV cache need no special case for them. The
file itself is in the bucket, under `image_key`.

    >>> image = Image(digest="ab" * DIGEST_BYTES, width=640, height=480)
    >>> prompt = TokenIds([11, 12, *image.placeholder_ids(300), 13])
    >>> find_image_spans(prompt) == [ImageSpan(start=2, end=302, image=image)]
    True

This module needs only the standard library, because the vLLM host imports it.

Frozen (stored caches depend on it): the encoding of the placeholder ids.
"""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from segue.token_ids import TokenIds

FORMATS = ("PNG", "JPEG", "WEBP", "GIF")
"""The formats that are accepted, by their names in Pillow."""
MAX_IMAGE_BYTES = 20 << 20
MAX_PIXELS = 51_200_000
"""This admits the cameras that are sold as 50 megapixels, whose photos have up to 8,256 by 6,192."""
MAX_ASPECT_RATIO = 200  # Qwen's processor refuses more.
MAX_SIDE = math.isqrt(MAX_PIXELS * MAX_ASPECT_RATIO)
"""No image within those two limits has a longer side, in pixels."""
MAX_IMAGES = 100
"""The most images in one prompt."""
DIGEST_BYTES = 17  # This is what the placeholder ids can hold besides the width and the height.
IMAGES_PREFIX = "images/"
KEEP_IMAGES_INTERVAL_S = 3_600
"""How long an ingress may assume that an image is still in the bucket.

The catalog deletes unused images. The interval starts when its `KeepImages` call confirms that an image is stored.
"""

# An image is encoded as a number of 168 bits: its digest (136), its width (16) and its height (16). The span's first
# six ids each carry 28 of those bits, the highest first. The top four bits of an id mark it as a placeholder:
#
#     id    first        second to sixth   any further ones
#     hex   0x5XXXXXXX   0x4XXXXXXX        0x40000000
_SIDE_BITS = 16
_DIGEST_SHIFT = 2 * _SIDE_BITS
_SIZE_MASK = (1 << _DIGEST_SHIFT) - 1
_ID_BITS = 28
_ID_MASK = (1 << _ID_BITS) - 1
_ENCODING_IDS = 6
_FIRST_ID_MARK = 0x5000_0000
_LATER_ID_MARK = 0x4000_0000
_SPAN = re.compile(rb"[\x50-\x5f][\x40-\x4f]{5,}")  # Matches the ids' top bytes: a first id, and five or more others.

# The longest sides need more than 16 bits, but the other side is then short. From `_MIN_LONG_SIDE`, the 32 bits of the
# size are therefore `_LONG_FLAG`, `_TALL_FLAG`, the long side (18) and the short side (12).
_MIN_LONG_SIDE = 1 << 15  # A smaller width leaves the bit of `_LONG_FLAG` clear.
_LONG_FLAG = 1 << 31
_TALL_FLAG = 1 << 30
_SHORT_SIDE_BITS = 12


class Image(NamedTuple):
    """What a prompt holds of an image: enough to find its file in the bucket and to count its tokens.

    Attributes:
        digest: The hash of its file, in hex (`tenancy.image_digest`). It differs between tenants.
        width: The width in pixels, after the rotation that its EXIF data asks for.
        height: The height in pixels, after that rotation.
    """

    digest: str
    width: int
    height: int

    def placeholder_ids(self, length: int) -> list[int]:
        """Return the `length` ids that stand for the image. Raises `ValueError` if they are too few to encode it."""
        if length < _ENCODING_IDS:
            raise ValueError(f"an image needs at least {_ENCODING_IDS} tokens, but the model gives it {length}")
        value = (int(self.digest, 16) << _DIGEST_SHIFT) | _encode_size(self.width, self.height)
        shifts = [_ID_BITS * position for position in reversed(range(_ENCODING_IDS))]
        first, *later = ((value >> shift) & _ID_MASK for shift in shifts)
        padding = [_LATER_ID_MARK] * (length - _ENCODING_IDS)
        return [_FIRST_ID_MARK | first, *(_LATER_ID_MARK | bits for bits in later), *padding]


class ImageSpan(NamedTuple):
    """An image, and the positions [start, end) of its ids."""

    start: int
    end: int
    image: Image


def find_image_spans(tokens: TokenIds) -> list[ImageSpan]:
    """Return the images of a prompt in order. Malformed placeholder ids are skipped, and the engine refuses them."""
    top_bytes = tokens.data[3::4]  # Each id is four bytes, little-endian. An index here is thus a token position.
    if top_bytes == bytes(len(top_bytes)):  # A prompt of text alone, for which the search would be slow.
        return []
    spans = []
    for match in _SPAN.finditer(top_bytes):
        value = 0
        for token in tokens[match.start() : match.start() + _ENCODING_IDS]:
            value = (value << _ID_BITS) | (token & _ID_MASK)
        digest = (value >> _DIGEST_SHIFT).to_bytes(DIGEST_BYTES).hex()
        image = Image(digest, *_decode_size(value & _SIZE_MASK))
        spans.append(ImageSpan(*match.span(), image))
    return spans


def _encode_size(width: int, height: int) -> int:
    short, long = sorted((width, height))
    if long < _MIN_LONG_SIDE:
        return (width << _SIDE_BITS) | height
    return _LONG_FLAG | (_TALL_FLAG if height > width else 0) | (long << _SHORT_SIDE_BITS) | short


def _decode_size(bits: int) -> tuple[int, int]:
    """Return the width and the height."""
    if not bits & _LONG_FLAG:
        return divmod(bits, 1 << _SIDE_BITS)
    long, short = divmod(bits & ~(_LONG_FLAG | _TALL_FLAG), 1 << _SHORT_SIDE_BITS)
    return (short, long) if bits & _TALL_FLAG else (long, short)


def check_size(width: int, height: int, max_pixels: int = MAX_PIXELS) -> None:
    """Raise `ValueError` unless an image of this size, in pixels, may be decoded."""
    short, long = sorted((width, height))
    if width * height > max_pixels:
        raise ValueError(f"it has {width} by {height} pixels; the limit is {max_pixels:,}")
    if not short or long > MAX_ASPECT_RATIO * short:
        raise ValueError(f"it has {width} by {height} pixels; the aspect ratio may be at most {MAX_ASPECT_RATIO}")


def image_key(owner: str, digest: str) -> str:
    """Return the key of the object that holds an image's file, byte for byte."""
    return f"{IMAGES_PREFIX}{owner}/{digest}"
