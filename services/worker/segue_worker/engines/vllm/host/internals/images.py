"""vLLM's multimodal processor, and the features with which a request tells vLLM about its images.

A prompt arrives with a span of special token ids for each image (see `segue.images`), whose length the ingress has
predicted with an `ImageRule`. The host makes three calls:

    load_processor           at startup           checks the rule against the model's real processor
    ImageProcessor.expand    for each request     puts the model's own tokens in place of the spans, reading no image
    ImageProcessor.process   before a step        turns one image's pixels into the vision encoder's input

For example, a Qwen model cuts an image into a grid of 3 by 2 cells. Its span then has 8 ids, which `expand` replaces by
`<|vision_start|>`, 6 times the placeholder `<|image_pad|>`, and `<|vision_end|>`. vLLM later puts the encoder's
embeddings at the placeholders. The marker is the text that stands for an image before the processor has expanded it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import PIL.Image
import torch
from safetensors import safe_open
from vllm import envs
from vllm.multimodal import MULTIMODAL_REGISTRY
from vllm.multimodal.inputs import (
    MultiModalBatchedField,
    MultiModalFeatureSpec,
    MultiModalFieldElem,
    MultiModalKwargsItem,
    PlaceholderRange,
)
from vllm.multimodal.processing import ProcessorInputs, TimingContext

from segue.image_rules import FAMILIES, ImageRule
from segue.images import MAX_IMAGES, ImageSpan
from segue.token_ids import TokenIds
from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.images.tokens import CHECKED_SIZES, ImageTokens, TextOnlyError, find_family, with_overrides
from segue_worker.engines.vllm.host.images import JobImages
from segue_worker.engines.vllm.host.internals import versions
from segue_worker.engines.vllm.host.protocol import Submit

MAX_PROCESSED_PIXELS = 1 << 21  # It admits 1920 by 1080 pixels.
_GRID_FIELD = "image_grid_thw"  # An image's size in patches: time, height and width.
_MAX_REASON_CHARS = 300  # For the message of a `TextOnlyError`.
# The engine arguments that turn images on.
_IMAGE_ARGUMENTS: Mapping[str, Any] = {
    "language_model_only": False,
    "skip_tokenizer_init": False,
    "limit_mm_per_prompt": {"image": MAX_IMAGES, "video": 0, "audio": 0},
    "mm_processor_cache_gb": 0,
    "enable_mm_embeds": False,
    "video_pruning_rate": None,
    "disable_chunked_mm_input": False,
}


class ExpandedPrompt(NamedTuple):
    """A request's tokens with the model's own for each image, vLLM's features without pixels, and the images."""

    tokens: TokenIds
    features: list[Any]
    images: JobImages | None


def load_processor(text_only: Any, configure: Callable[[Mapping[str, Any]], Any]) -> ImageProcessor:
    """Return the processor of a model that can take images.

    Args:
        text_only: The model's `VllmConfig` without images.
        configure: Returns that config with further engine arguments.

    Raises:
        TextOnlyError: If the model cannot take images, for any reason.
    """
    model = text_only.model_config
    family = find_family(model.hf_config.model_type, has_vision_encoder=model.is_multimodal_model)
    if getattr(model.multimodal_config.limit_per_prompt.get("image"), "count", None) == 0:
        raise TextOnlyError("its worker has an image limit of 0 in --limit-mm-per-prompt")

    try:
        if _has_vision_weights(Path(model.model)):
            return ImageProcessor(configure(_IMAGE_ARGUMENTS), family)
    except Exception as error:  # Files or packages may be missing.
        without_path = str(error).replace(model.model, ".")
        one_line = " ".join(without_path.split())
        raise TextOnlyError(f"its images cannot be processed: {one_line[:_MAX_REASON_CHARS]}") from error
    raise TextOnlyError("its weights lack the vision encoder")


def _has_vision_weights(folder: Path) -> bool:
    """Return whether any tensor's name has "vision" or "visual"."""
    return any("vis" in name for file in folder.glob("*.safetensors") for name in _tensor_names(file))


def _tensor_names(file: Path) -> list[str]:
    with safe_open(file, "pt") as tensors:
        return list(tensors.keys())


class ImageProcessor:
    """A model's processor, and the rule that predicts its tokens. The constructor raises unless the two agree.

    Attributes:
        config: The `VllmConfig` with which the engine must start.
        rule: Predicts an image's tokens. The worker publishes it for the ingresses.
        settings: Everything that decides an image's embeddings besides the model, for the fingerprint.
    """

    def __init__(self, config: Any, family: str) -> None:
        self.config = config
        model = config.model_config
        versions.check_images(config)
        self._processor = MULTIMODAL_REGISTRY.create_processor(model)
        info = self._processor.info

        multimodal_config = model.multimodal_config
        overrides = multimodal_config.mm_processor_kwargs or {}  # The operator's --mm-processor-kwargs.
        processor = info.get_hf_processor()
        saved = processor.image_processor.to_dict() | {"image_seq_len": getattr(processor, "image_seq_len", None)}
        processor_settings = with_overrides(saved, overrides)
        rule_settings = FAMILIES[family].read_settings(processor_settings)  # The few that decide an image's tokens.

        # Scale large images down, unless the operator has chosen a size. The rule and vLLM's config must both change.
        given = with_overrides({}, overrides)
        is_size_given = "max_pixels" in given or given["size"]
        if rule_settings.get("max_pixels", 0) > MAX_PROCESSED_PIXELS and not is_size_given:
            rule_settings["max_pixels"] = MAX_PROCESSED_PIXELS
            # Despite their names, both of these are areas in pixels.
            size = {"shortest_edge": rule_settings["min_pixels"], "longest_edge": MAX_PROCESSED_PIXELS}
            multimodal_config.mm_processor_kwargs = {**(multimodal_config.mm_processor_kwargs or {}), "size": size}
        self.rule = ImageRule(family, rule_settings, FAMILIES[family].marker)

        numerics = (
            processor.image_processor.backend,
            multimodal_config.mm_device_do_normalize,
            multimodal_config.mm_encoder_attn_dtype,
        )
        # The round trip turns every value into plain JSON.
        self.settings = json.loads(json.dumps([processor_settings, rule_settings, numerics], default=str))

        tokenizer = info.get_tokenizer()  # Later, only the thread that preprocesses may use it.
        encode = partial(tokenizer.encode, add_special_tokens=False)
        self._tokens = ImageTokens(self.rule, encode, tokenizer.get_added_vocab())
        self._placeholder_id = processor.image_token_id

        for sides in CHECKED_SIZES:  # `process` raises if the rule mispredicts an image.
            self.process(PIL.Image.new("RGB", sides))
        self._configure_scheduler()

    def process(self, pixels: PIL.Image.Image) -> Any:
        """Return the encoder's input for an image. Raise `InvalidJobError` if the rule has mispredicted its tokens."""
        inputs = ProcessorInputs(self._tokens.marker_ids, self._processor.info.parse_mm_data({"image": [pixels]}))
        result = self._processor.apply(inputs, TimingContext(enabled=False))
        (item,) = result["mm_kwargs"]["image"]

        ids, grid = self._apply_rule(*pixels.size)
        has_predicted_tokens = result["prompt_token_ids"] == ids.tolist()
        if not has_predicted_tokens or not all(grid[key].data.equal(item[key].data) for key in grid):
            raise InvalidJobError(f"the processor and Segue's rule disagree on an image of {pixels.size} pixels")
        return item

    def expand(self, submit: Submit, files: Mapping[str, bytes], max_embeddings: int) -> ExpandedPrompt:
        """Put the model's own tokens in place of each image's special ids. No image is read.

        Args:
            submit: The request.
            files: Its images, by digest.
            max_embeddings: The most embeddings that vLLM's encoder can compute for one image.

        Raises:
            InvalidJobError: If the images are too many or too large, or their ids do not match their sizes.
        """
        tokens = TokenIds(submit.tokens)
        spans = self._tokens.checked_spans(tokens, submit.output_start)
        if not spans:
            return ExpandedPrompt(tokens, features=[], images=None)

        expanded = np.frombuffer(tokens.data, np.uint32).copy()
        features = []
        embedding_spans = []
        for start, end, image in spans:
            ids, grid = self._apply_rule(image.width, image.height)
            embedded = np.flatnonzero(ids == self._placeholder_id)  # The other ids are text, such as separators.
            if len(embedded) > max_embeddings:  # vLLM would never schedule it.
                name = f"an image of {image.width} by {image.height} pixels"
                raise InvalidJobError(f"{name} exceeds the encoder's {max_embeddings} tokens; send a smaller one")
            expanded[start:end] = ids

            # vLLM wants the range from the first embedding to the last, and a mask if there is text in between.
            first = int(embedded[0])
            stop = int(embedded[-1]) + 1
            mask = None if len(embedded) == stop - first else torch.from_numpy(ids[first:stop] == self._placeholder_id)
            place = PlaceholderRange(start + first, stop - first, mask)
            # The identifier is the key in vLLM's encoder cache. `submit.root` is a hash that differs between tenants,
            # between cache salts and after a purge, so their entries stay apart.
            identifier = submit.root.hex() + image.digest
            features.append(MultiModalFeatureSpec(grid, "image", identifier, place))
            embedding_spans.append(ImageSpan(start + first, start + stop, image))

        images = JobImages(embedding_spans, files, submit.pinned_tokens, tenant=submit.owner)
        return ExpandedPrompt(TokenIds.from_bytes(expanded.tobytes()), features, images)

    def _apply_rule(self, width: int, height: int) -> tuple[Any, Any]:
        """Predict the processor's output for an image of this size in pixels.

        Returns:
            The token ids as a numpy array, and the image's grid as a `MultiModalKwargsItem`. The grid is the only part
            of the encoder's input that M-RoPE needs for its positions, and is empty for a model without M-RoPE.
        """
        layout = self.rule.layout(width, height)
        model = self.config.model_config
        grid = MultiModalKwargsItem({})
        if model.uses_mrope:
            merge = model.hf_config.vision_config.spatial_merge_size  # Patches along each side of a cell.
            patches = torch.tensor([1, layout.rows * merge, layout.columns * merge])
            grid[_GRID_FIELD] = MultiModalFieldElem(patches, MultiModalBatchedField(keep_on_cpu=True))
        return self._tokens.ids(width, height), grid

    def _configure_scheduler(self) -> None:
        """Change `self.config` so that no step splits an image, if the model needs that.

        Raises:
            ValueError: If the scheduler's settings rule out images.
        """
        scheduler_config = self.config.scheduler_config
        model = self.config.model_config
        if not scheduler_config.enable_chunked_prefill:
            raise ValueError("a prefill must be able to wait for an image, so remove --no-enable-chunked-prefill")
        # In the next two cases, a job could finish an image only once its next image is preprocessed. That can
        # deadlock: the job occupies the encoder's cache, while jobs that wait for that cache hold all the memory for
        # preprocessed images.
        if self.config.num_prefill_lookahead_tokens > 1:
            raise ValueError("the draft model reads ahead from one image into the next, so use one draft token")
        if envs.VLLM_BATCH_INVARIANT and model.is_hybrid:
            raise ValueError("a step must be able to end between two images, so unset VLLM_BATCH_INVARIANT")

        if model.is_mm_prefix_lm:
            # An image's tokens attend to each other, so the KV cache is wrong if a step has only the first of them.
            scheduler_config.disable_chunked_mm_input = True
            largest = self._processor.info.get_mm_max_tokens_per_item(model.max_model_len, {"image": 1})["image"]
            # The margin beside the image is twice the tokens of one decode step, including draft tokens.
            needed = largest + 2 * (1 + self.config.num_speculative_tokens)
            limits = (
                scheduler_config.max_num_batched_tokens,
                scheduler_config.max_num_scheduled_tokens,
                scheduler_config.long_prefill_token_threshold,
            )
            if min(filter(None, limits)) < needed:  # A limit of 0 or None is not set.
                raise ValueError(f"an image must fit one step, so raise --max-num-batched-tokens to {needed}")
