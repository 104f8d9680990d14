"""Compute the tokens that a model uses for an image, without the model's image processor.

The ingress needs their number to give an image its span of placeholder ids (`segue.images`). A worker needs the
tokens themselves, which that span stands for. Both depend only on the image's size and on the model.

Models that use the same formula form a model family, and `FAMILIES` lists these. An `ImageRule` is a family together
with one model's settings. This Qwen model has a token for each square of 32 pixels, and a delimiter at each end:

    >>> settings = {"cell": 32, "min_pixels": 65_536, "max_pixels": 1_048_576}
    >>> rule = ImageRule("qwen", settings, FAMILIES["qwen"].marker)
    >>> layout = rule.layout(width=640, height=480)
    >>> layout.columns, layout.rows
    (20, 15)
    >>> layout.tokens
    [('<|vision_start|>', 1), ('<|image_pad|>', 300), ('<|vision_end|>', 1)]
    >>> rule.tokens(width=640, height=480)
    302

Each formula must round exactly as the model's processor does, so the order of its operations matters. The names of its
settings are stored in bundles. This module needs only the standard library, because the vLLM host imports it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple


class Layout(NamedTuple):
    """The model's own tokens for an image.

    Attributes:
        columns, rows: The grid into which the model cuts the image.
        tokens: The tokens in order, as pairs of a token's text and the number of times that it is repeated.
    """

    columns: int
    rows: int
    tokens: Sequence[tuple[str, int]]


@dataclass(frozen=True)
class ImageRule:
    """How a model turns an image into tokens.

    A worker checks the rule against the model's processor, and then publishes the rule in the model's bundle.

    Attributes:
        family: A key of `FAMILIES`.
        settings: The arguments of that family's `layout`, from the model's image processor.
        marker: The text that the chat template writes for an image. The image's span replaces all of it.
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
        marker: The text that their chat templates write for an image.
        layout: The formula. It takes a width and a height in pixels, and the settings as keyword arguments.
        read_settings: Derives those settings from the configuration of a model's image processor.
        processor_defaults: The part of that configuration which transformers assumes if a model's files leave it out.
    """

    model_types: tuple[str, ...]
    marker: str
    layout: Callable[..., Layout]
    read_settings: Callable[[Mapping[str, Any]], dict[str, int]]
    processor_defaults: Mapping[str, Any]


def _qwen(width: int, height: int, *, cell: int, min_pixels: int, max_pixels: int) -> Layout:
    """Each square with a side of `cell` pixels is a token.

    The sides are rounded to whole squares. If the area is then too large, the image is scaled to `max_pixels` and
    rounded down instead. If it is too small, the image is scaled to `min_pixels` and rounded up.
    """
    area = width * height
    sides = (width, height)
    columns, rows = (round(side / cell) for side in sides)
    if columns * rows * cell**2 > max_pixels:
        columns, rows = (max(1, int(side / math.sqrt(area / max_pixels) / cell)) for side in sides)
    elif columns * rows * cell**2 < min_pixels:
        columns, rows = (math.ceil(side * math.sqrt(min_pixels / area) / cell) for side in sides)
    return Layout(columns, rows, [("<|vision_start|>", 1), ("<|image_pad|>", columns * rows), ("<|vision_end|>", 1)])


def _gemma4(width: int, height: int, *, cell: int, max_cells: int) -> Layout:
    """Each square with a side of `cell` pixels is a token. The image is scaled to the area of `max_cells` squares."""
    scale = math.sqrt(max_cells * cell**2 / (width * height))
    columns, rows = (int(scale * side / cell) for side in (width, height))
    # An image that is thinner than one square becomes a single row or column.
    if not rows:
        rows = 1
        columns = min(width // height, max_cells)
    elif not columns:
        columns = 1
        rows = min(height // width, max_cells)
    return Layout(columns, rows, [("<|image>", 1), ("<|image|>", columns * rows), ("<image|>", 1)])


def _smolvlm(width: int, height: int, *, longest_edge: int, tile: int, tile_tokens: int) -> Layout:
    """Each square tile with a side of `tile` pixels has `tile_tokens` tokens.

    The image is scaled so that its longer side has `longest_edge` pixels, and is cut into tiles. One more tile shows
    the whole image.
    """
    aspect_ratio = width / height
    shortest_edge = int(longest_edge / aspect_ratio if width >= height else longest_edge * aspect_ratio)
    long_tiles = math.ceil(max(1, longest_edge) / tile)
    short_tiles = math.ceil(max(1, shortest_edge) / tile)
    columns = long_tiles if width >= height else short_tiles
    rows = short_tiles if width >= height else long_tiles

    delimiter = ("<fake_token_around_image>", 1)
    embeddings = ("<image>", tile_tokens)
    tokens = []
    if long_tiles > 1:  # Otherwise, the tile of the whole image is the only one.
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
        read_settings=lambda config: {
            "cell": config["patch_size"] * config["merge_size"],
            "min_pixels": config.get("min_pixels") or config["size"]["shortest_edge"],
            "max_pixels": config.get("max_pixels") or config["size"]["longest_edge"],
        },
        processor_defaults={
            "patch_size": 14,
            "merge_size": 2,
            "size": {"shortest_edge": 4 * 28**2, "longest_edge": 1_280 * 28**2},
        },
    ),
    "gemma4": Family(
        model_types=("gemma4",),
        marker="<|image|>",
        layout=_gemma4,
        read_settings=lambda config: {
            "cell": config["patch_size"] * config["pooling_kernel_size"],
            "max_cells": config["max_soft_tokens"],
        },
        processor_defaults={"patch_size": 16, "pooling_kernel_size": 3, "max_soft_tokens": 280},
    ),
    "smolvlm": Family(
        model_types=("idefics3", "smolvlm"),
        marker="<image>",
        layout=_smolvlm,
        read_settings=lambda config: {
            "longest_edge": config["size"]["longest_edge"],
            "tile": config["max_image_size"]["longest_edge"],
            "tile_tokens": config["image_seq_len"],
        },
        processor_defaults={
            "size": {"longest_edge": 4 * 364},
            "max_image_size": {"longest_edge": 364},
            "image_seq_len": 169,
        },
    ),
}
