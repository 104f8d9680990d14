"""The rules for images round exactly as the processors in transformers do."""

import random
from collections.abc import Iterator
from contextlib import suppress

import pytest
from transformers.models.gemma4.image_processing_pil_gemma4 import get_aspect_ratio_preserving_size
from transformers.models.idefics3.image_processing_pil_idefics3 import Idefics3ImageProcessorPil
from transformers.models.qwen2_vl.image_processing_pil_qwen2_vl import smart_resize

from segue.image_rules import ImageRule
from segue.images import DIGEST_BYTES, MAX_ASPECT_RATIO, MAX_PIXELS, MAX_SIDE, Image, check_size, find_image_spans
from segue.token_ids import TokenIds


def sizes(count: int = 300) -> Iterator[tuple[int, int]]:
    """Yield legal sizes: the extremes, simple ratios at which rounding matters, and random ones."""
    draw = random.Random(0)
    chosen = (1, 2, 16, 48, 327, 2048, 5792, 16_384, 32_767, 32_768, 65_536, 101_000)
    for side in (*chosen, *(int(MAX_SIDE ** draw.random()) for _ in range(count))):
        extremes = -(-side // MAX_ASPECT_RATIO), MAX_PIXELS // side
        for other in (*extremes, side, side // 2, side * 3 // 4, side // 4 + 1, draw.randint(1, side)):
            with suppress(ValueError):  # Illegal sizes are skipped.
                check_size(side, other)
                yield from ((side, other), (other, side))


@pytest.mark.parametrize("max_pixels", [1 << 21, 1 << 24])
@pytest.mark.parametrize(("cell", "min_pixels"), [(32, 1 << 16), (28, 4 * 28**2)])
def test_qwen(cell: int, min_pixels: int, max_pixels: int) -> None:
    rule = ImageRule("qwen", {"cell": cell, "min_pixels": min_pixels, "max_pixels": max_pixels}, "")
    for width, height in sizes():
        columns, rows, _ = rule.layout(width, height)
        assert (cell * rows, cell * columns) == smart_resize(height, width, cell, min_pixels, max_pixels)
        assert len(Image("ab", width, height).placeholder_ids(rule.tokens(width, height))) == columns * rows + 2


@pytest.mark.parametrize("cells", [70, 140, 280, 1120])
def test_gemma4(cells: int) -> None:
    rule = ImageRule("gemma4", {"cell": 48, "max_cells": cells}, "")
    for width, height in sizes():
        columns, rows, _ = rule.layout(width, height)
        assert (48 * rows, 48 * columns) == get_aspect_ratio_preserving_size(height, width, 16, 9 * cells, 3)


@pytest.mark.parametrize(("edge", "tile"), [(2048, 512), (1536, 384)])
def test_smolvlm(edge: int, tile: int) -> None:
    rule = ImageRule("smolvlm", {"longest_edge": edge, "tile": tile, "tile_tokens": 64}, "")
    processor = Idefics3ImageProcessorPil(size={"longest_edge": edge}, max_image_size={"longest_edge": tile})
    for width, height in sizes():
        columns, rows, _ = rule.layout(width, height)
        assert (rows, columns) == processor.get_number_of_image_patches(height, width, {})[1:]


def test_the_placeholder_ids_hold_every_legal_size() -> None:
    assert (505, 101_000) in sizes()
    for width, height in sizes():
        image = Image("ab" * DIGEST_BYTES, width, height)
        (span,) = find_image_spans(TokenIds(image.placeholder_ids(6)))
        assert span.image == image
