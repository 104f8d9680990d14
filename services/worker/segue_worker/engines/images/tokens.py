"""Derive a model's rule for images, and give the model's own token ids for an image. No I/O.

A prompt arrives with a span of placeholder ids for each image (`segue.images`), whose length the ingress has computed
with the rule. Each engine compares the rule with vLLM at startup, on images of `CHECKED_SIZES`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from segue.image_rules import FAMILIES, ImageRule
from segue.images import MAX_IMAGES, ImageSpan, check_size, find_image_spans
from segue.token_ids import TokenIds
from segue_worker.engines.base import InvalidJobError

CHECKED_SIZES = ((1500, 1500), (40, 30), (90, 1300))
"""The width and height in pixels of a large, a tiny and a narrow image."""


class TextOnlyError(Exception):
    """The model cannot take images, but can still serve text. The message is the reason, which clients can see."""


def find_family(model_type: str, *, has_vision_encoder: bool) -> str:
    """Return the key in `FAMILIES` for the `model_type` of a config.json, or raise `TextOnlyError`."""
    if not has_vision_encoder:
        raise TextOnlyError("it has no vision encoder")
    for name, family in FAMILIES.items():
        if model_type.startswith(family.model_types):
            return name
    raise TextOnlyError(f"Segue has no rule for the images of {model_type} models")


def with_overrides(processor_settings: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return an image processor's settings with vLLM's `--mm-processor-kwargs` applied.

    >>> saved = {"size": {"shortest_edge": 1, "longest_edge": 9}}
    >>> with_overrides(saved, {"images_kwargs": {"size": {"longest_edge": 4}}})
    {'size': {'shortest_edge': 1, 'longest_edge': 4}}
    """
    flat = {**overrides}
    flat |= flat.pop("images_kwargs", {})
    size = {**(processor_settings.get("size") or {}), **flat.get("size", {})}
    return {**processor_settings, **flat, "size": size}


class ImageTokens:
    """A rule for images in the ids of one tokenizer. Only the constructor uses the tokenizer, so any thread may call.

    Args:
        rule: The model's rule.
        encode: Tokenizes a text, and adds no special tokens.
        added_vocab: The ids of the tokenizer's added tokens.

    Attributes:
        marker_ids: The ids of the rule's marker, which vLLM's processor replaces with an image's tokens.
    """

    def __init__(self, rule: ImageRule, encode: Callable[[str], Sequence[int]], added_vocab: Mapping[str, int]) -> None:
        self.rule = rule
        self.marker_ids = list(encode(rule.marker))
        self._ids_by_text = {text: encode(text)[0] for text in ("\n", "\n\n")} | dict(added_vocab)

    def ids(self, width: int, height: int) -> npt.NDArray[np.int64]:
        """Return the model's ids for an image of this size in pixels. Raise `KeyError` if the tokenizer lacks one."""
        texts, counts = zip(*self.rule.layout(width, height).tokens, strict=True)
        return np.repeat([self._ids_by_text[text] for text in texts], counts)

    def checked_spans(self, tokens: TokenIds, output_start: int) -> list[ImageSpan]:
        """Return the images of a request whose prompt ends at `output_start`.

        Raises:
            InvalidJobError: If the images are too many or too large, or their spans do not match their sizes.
        """
        spans = find_image_spans(tokens)
        if spans and (len(spans) > MAX_IMAGES or spans[-1].end > output_start):
            raise InvalidJobError(f"a request may have {MAX_IMAGES} images, all in its prompt; it has {len(spans)}")
        for start, end, image in spans:
            try:
                check_size(image.width, image.height)
            except ValueError as error:
                raise InvalidJobError(f"image {image.digest} cannot be used, because {error}") from None
            expected = self.rule.tokens(image.width, image.height)
            if expected != end - start:
                raise InvalidJobError(
                    f"an image of {image.width} by {image.height} pixels takes {expected} tokens, "
                    f"but the prompt has {end - start} for it"
                )
        return spans
