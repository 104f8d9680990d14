"""Images inside token ids, and the rules that give their number of tokens (docs/decisions/0012-images-in-token-ids.md).

An image travels as a span of placeholder ids, which lie beyond every vocabulary. The span is as long as the model's own
tokens for the image, and its first ids encode the image's digest and size. Every hash over token ids therefore tells
images apart, and nothing between the ingress and the engine knows about them. The file itself is in the bucket, under
`image_key`.

    >>> image = Image(digest="ab" * DIGEST_BYTES, width=640, height=480)
    >>> prompt = TokenIds([11, 12, *image.placeholder_ids(300), 13])
    >>> find_image_spans(prompt) == [ImageSpan(start=2, end=302, image=image)]
    True

The number of tokens depends on the image's size and on the model. An `ImageRule` computes it without the model's image
processor, through one of the formulas in `FAMILIES`.

This module needs only the standard library, because the vLLM host imports it.

Frozen (stored caches depend on it): the encoding of the placeholder ids.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from segue.token_ids import TokenIds

FORMATS = ("PNG", "JPEG", "WEBP", "GIF")
"""The formats that are accepted, by their names in Pillow."""
MAX_IMAGE_BYTES = 20 << 20
MAX_PIXELS = 51_200_000
"""This admits the cameras that are sold as 50 megapixels, whose photos have up to 8,256 by 6,192."""
MAX_SIDE = 16_384
MAX_ASPECT_RATIO = 200  # Qwen's processor refuses more.
MAX_IMAGES = 100
"""The most images in one prompt."""
DIGEST_BYTES = 17
IMAGES_PREFIX = "images/"
KEEP_IMAGES_INTERVAL_S = 3_600
"""How long an ingress may assume that an image is in the bucket, after the catalog's KeepImages has confirmed it."""

# An image is encoded as a number of 168 bits: its digest (136), its width (16) and its height (16). The span's first
# six ids each carry 28 of those bits, the highest first. The top four bits of an id mark it as a placeholder:
#
#     id    first        second to sixth   any further ones
#     hex   0x5XXXXXXX   0x4XXXXXXX        0x40000000
_ID_BITS = 28
_ID_MASK = (1 << _ID_BITS) - 1
_ENCODING_IDS = 6
_FIRST_ID = 0x5000_0000
_LATER_ID = 0x4000_0000
_SPAN = re.compile(rb"[\x50-\x5f][\x40-\x4f]{5,}")  # It is matched against the top byte of each id.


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
        value = (int(self.digest, 16) << 32) | (self.width << 16) | self.height
        shifts = [_ID_BITS * position for position in reversed(range(_ENCODING_IDS))]
        first, *later = ((value >> shift) & _ID_MASK for shift in shifts)
        padding = [_LATER_ID] * (length - _ENCODING_IDS)
        return [_FIRST_ID | first, *(_LATER_ID | bits for bits in later), *padding]


class ImageSpan(NamedTuple):
    """An image, and the positions [start, end) of its ids."""

    start: int
    end: int
    image: Image


def find_image_spans(tokens: TokenIds) -> list[ImageSpan]:
    """Return the images of a prompt in order. Malformed placeholder ids are skipped, and the engine refuses them."""
    spans = []
    top_bytes = tokens.data[3::4]  # Each id is four bytes, little-endian. An index here is thus a token position.
    for match in _SPAN.finditer(top_bytes):
        value = 0
        for token in tokens[match.start() : match.start() + _ENCODING_IDS]:
            value = (value << _ID_BITS) | (token & _ID_MASK)
        digest = (value >> 32).to_bytes(DIGEST_BYTES).hex()
        image = Image(digest, width=(value >> 16) & 0xFFFF, height=value & 0xFFFF)
        spans.append(ImageSpan(*match.span(), image))
    return spans


def check_size(width: int, height: int, max_pixels: int = MAX_PIXELS) -> None:
    """Raise `ValueError` unless an image of this size, in pixels, may be decoded."""
    short, long = sorted((width, height))
    if width * height > max_pixels or long > MAX_SIDE:
        raise ValueError(f"it has {width} by {height} pixels; the limits are {max_pixels:,}, and {MAX_SIDE:,} a side")
    if not short or long > MAX_ASPECT_RATIO * short:
        raise ValueError(f"it has {width} by {height} pixels; the aspect ratio may be at most {MAX_ASPECT_RATIO}")


def image_key(owner: str, digest: str) -> str:
    """Return the key of the object that holds an image's file, byte for byte."""
    return f"{IMAGES_PREFIX}{owner}/{digest}"


class Layout(NamedTuple):
    """The model's own tokens for an image.

    Attributes:
        columns, rows: The grid into which the model cuts the image.
        tokens: The text of each token, with the number of times that it is repeated.
    """

    columns: int
    rows: int
    tokens: Sequence[tuple[str, int]]


@dataclass(frozen=True)
class ImageRule:
    """How a model turns an image into tokens.

    The worker checks the rule against the model's processor before it publishes it.

    Attributes:
        family: A key of `FAMILIES`.
        settings: The arguments of that family's `layout`, from the model's image processor.
        marker: The text that the chat template writes for an image. A span replaces all of it.
    """

    family: str
    settings: Mapping[str, int]
    marker: str

    def tokens(self, width: int, height: int) -> int:
        """Return the length of the span of an image of this size in pixels, which includes the model's delimiters."""
        return sum(count for _, count in self.layout(width, height).tokens)

    def layout(self, width: int, height: int) -> Layout:
        """Return the tokens that the span of an image of this size in pixels stands for."""
        return FAMILIES[self.family].layout(width, height, **self.settings)


@dataclass(frozen=True)
class TextOnly:
    """A model takes no images. `reason` is a clause that clients see, such as "it has no vision encoder"."""

    reason: str


class Family(NamedTuple):
    """The models that turn images into tokens in the same way.

    Attributes:
        model_types: The prefixes of their `model_type` in config.json.
        marker: As in `ImageRule`.
        layout: Takes a width, a height and the settings. It must round exactly as the processor does.
        settings: Picks the settings from those of the image processor.
    """

    model_types: tuple[str, ...]
    marker: str
    layout: Callable[..., Layout]
    settings: Callable[[Mapping[str, Any]], dict[str, int]]


def _qwen(width: int, height: int, *, cell: int, min_pixels: int, max_pixels: int) -> Layout:
    """Each square of `cell` pixels is a token, after the image is scaled to within the limits."""
    area = width * height
    sides = (width, height)
    columns, rows = (round(side / cell) for side in sides)
    if columns * rows * cell**2 > max_pixels:
        columns, rows = (max(1, int(side / math.sqrt(area / max_pixels) / cell)) for side in sides)
    elif columns * rows * cell**2 < min_pixels:
        columns, rows = (math.ceil(side * math.sqrt(min_pixels / area) / cell) for side in sides)
    return Layout(columns, rows, [("<|vision_start|>", 1), ("<|image_pad|>", columns * rows), ("<|vision_end|>", 1)])


def _gemma4(width: int, height: int, *, cell: int, max_cells: int) -> Layout:
    """Each square of `cell` pixels is a token, after the image is scaled to the area of `max_cells`."""
    scale = math.sqrt(max_cells * cell**2 / (width * height))
    columns, rows = (int(scale * side / cell) for side in (width, height))
    # An image that is thinner than a cell becomes a single row or column.
    if not rows:
        rows = 1
        columns = min(width // height, max_cells)
    elif not columns:
        columns = 1
        rows = min(height // width, max_cells)
    return Layout(columns, rows, [("<|image>", 1), ("<|image|>", columns * rows), ("<image|>", 1)])


def _smolvlm(width: int, height: int, *, longest_edge: int, tile: int, tile_tokens: int) -> Layout:
    """The image is scaled to `longest_edge` and cut into square tiles. One more tile shows the whole image."""
    short = int(longest_edge / (width / height) if width >= height else longest_edge * (width / height))
    long_tiles = math.ceil(max(1, longest_edge) / tile)
    short_tiles = math.ceil(max(1, short) / tile)
    columns = long_tiles if width >= height else short_tiles
    rows = short_tiles if width >= height else long_tiles

    delimiter = ("<fake_token_around_image>", 1)
    embeddings = ("<image>", tile_tokens)
    tokens = []
    if long_tiles > 1:  # An image of one tile has only the tile of the whole image.
        for row in range(1, rows + 1):
            for column in range(1, columns + 1):
                tokens += [delimiter, (f"<row_{row}_col_{column}>", 1), embeddings]
            tokens.append(("\n" if row < rows else "\n\n", 1))
    return Layout(columns, rows, [*tokens, delimiter, ("<global-img>", 1), embeddings, delimiter])


FAMILIES: Mapping[str, Family] = {
    "qwen": Family(
        model_types=("qwen2_5_vl", "qwen3_vl", "qwen3_5", "qwen4"),
        marker="<|vision_start|><|image_pad|><|vision_end|>",
        layout=_qwen,
        settings=lambda given: {
            "cell": given["patch_size"] * given["merge_size"],
            "min_pixels": given.get("min_pixels") or given["size"]["shortest_edge"],
            "max_pixels": given.get("max_pixels") or given["size"]["longest_edge"],
        },
    ),
    "gemma4": Family(
        model_types=("gemma4",),
        marker="<|image|>",
        layout=_gemma4,
        settings=lambda given: {
            "cell": given["patch_size"] * given["pooling_kernel_size"],
            "max_cells": given["max_soft_tokens"],
        },
    ),
    "smolvlm": Family(
        model_types=("idefics3", "smolvlm"),
        marker="<image>",
        layout=_smolvlm,
        settings=lambda given: {
            "longest_edge": given["size"]["longest_edge"],
            "tile": given["max_image_size"]["longest_edge"],
            "tile_tokens": given["image_seq_len"],
        },
    ),
}
