"""vLLM's multimodal processor, and the features with which a request tells vLLM about its images."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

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

from segue.images import FAMILIES, MAX_IMAGES, ImageRule, Run, check_size, find_runs
from segue.token_ids import TokenIds
from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.vllm.host.images import JobImages
from segue_worker.engines.vllm.host.internals import versions
from segue_worker.engines.vllm.host.protocol import Submit

MAX_PROCESSED_PIXELS = 1 << 21  # It admits 1920 by 1080 pixels.
_CHECKED_SIZES = ((1500, 1500), (40, 30), (90, 1300))
_GRID = "image_grid_thw"
_ARGUMENTS: Mapping[str, Any] = {
    "language_model_only": False,
    "skip_tokenizer_init": False,
    "limit_mm_per_prompt": {"image": MAX_IMAGES, "video": 0, "audio": 0},
    "mm_processor_cache_gb": 0,
    "enable_mm_embeds": False,
    "video_pruning_rate": None,
    "disable_chunked_mm_input": False,
}


def load_processor(text_only: Any, configure: Callable[[Mapping[str, Any]], Any]) -> ImageProcessor | str:
    """Return the processor of a model that can take images, or else the reason why it cannot.

    Args:
        text_only: The model's `VllmConfig` without images.
        configure: Returns that config with further engine arguments.
    """
    model = text_only.model_config
    kind = model.hf_config.model_type
    if not model.is_multimodal_model:
        return "it has no vision encoder"
    family = next((name for name, family in FAMILIES.items() if kind.startswith(family.model_types)), None)
    if family is None:
        return f"Segue has no rule for the images of {kind} models"
    if getattr(model.multimodal_config.limit_per_prompt.get("image"), "count", None) == 0:
        return "its worker has an image limit of 0 in --limit-mm-per-prompt"
    try:
        if not any("vis" in name for file in Path(model.model).glob("*.safetensors") for name in _tensor_names(file)):
            return "its weights lack the vision encoder"
        return ImageProcessor(configure(_ARGUMENTS), family)
    except Exception as error:  # Files or packages may be missing, and the model can still serve text.
        return f"its images cannot be processed: {' '.join(str(error).replace(model.model, '.').split())[:300]}"


def _tensor_names(file: Path) -> list[str]:
    with safe_open(file, "pt") as tensors:
        return list(tensors.keys())


class ImageProcessor:
    """A model's processor, and the rule that predicts its tokens. The constructor raises unless the two agree.

    Attributes:
        config: The `VllmConfig` with which the engine must start.
        settings: Everything that decides an image's embeddings besides the model, for the fingerprint.
    """

    def __init__(self, config: Any, family: str) -> None:
        self.config = config
        model = config.model_config
        versions.check_images(config)
        self._processor = MULTIMODAL_REGISTRY.create_processor(model)
        info = self._processor.info
        options = model.multimodal_config
        given = options.mm_processor_kwargs or {}
        given = {**given, **given.get("images_kwargs", {})}
        processor = info.get_hf_processor()
        settings = processor.image_processor.to_dict() | {"image_seq_len": getattr(processor, "image_seq_len", None)}
        settings |= given | {"size": {**(settings.get("size") or {}), **given.get("size", {})}}
        limits = FAMILIES[family].settings(settings)
        if limits.get("max_pixels", 0) > MAX_PROCESSED_PIXELS and not given.keys() & {"max_pixels", "size"}:
            limits["max_pixels"] = MAX_PROCESSED_PIXELS
            size = {"shortest_edge": limits["min_pixels"], "longest_edge": MAX_PROCESSED_PIXELS}
            options.mm_processor_kwargs = {**(options.mm_processor_kwargs or {}), "size": size}
        self.rule = ImageRule(family, limits, FAMILIES[family].marker)
        backend = processor.image_processor.backend, options.mm_device_do_normalize, options.mm_encoder_attn_dtype
        self.settings = json.loads(json.dumps([settings, limits, backend], default=str))
        tokenizer = info.get_tokenizer()
        self._placeholder = processor.image_token_id
        self._marker = tokenizer.encode(self.rule.marker, add_special_tokens=False)
        # Only the thread that preprocesses may use the tokenizer later.
        self._ids = {text: tokenizer.encode(text, add_special_tokens=False)[0] for text in ("\n", "\n\n")}
        self._ids |= tokenizer.get_added_vocab()
        for sides in _CHECKED_SIZES:
            self.process(PIL.Image.new("RGB", sides))
        self._check_steps()

    def process(self, pixels: PIL.Image.Image) -> Any:
        """Return the encoder's input for an image. Raise `InvalidJobError` if the rule has mispredicted its tokens."""
        inputs = ProcessorInputs(self._marker, self._processor.info.parse_mm_data({"image": [pixels]}))
        result = self._processor.apply(inputs, TimingContext(enabled=False))
        (item,), (ids, grid) = result["mm_kwargs"]["image"], self._predict(*pixels.size)
        if result["prompt_token_ids"] != ids.tolist() or any(not grid[k].data.equal(item[k].data) for k in grid):
            raise InvalidJobError(f"the processor and Segue's rule disagree on an image of {pixels.size} pixels")
        return item

    def expand(
        self, submit: Submit, files: Mapping[str, bytes], max_embeddings: int
    ) -> tuple[TokenIds, list[Any], JobImages | None]:
        """Return a job's tokens with the model's own in place of the runs, vLLM's features, and the job's images.

        No image is read, and the features have no pixels. Raises `ValueError` if a run is invalid.
        """
        runs = find_runs(tokens := TokenIds(submit.tokens))
        if not runs:
            return tokens, [], None
        if len(runs) > MAX_IMAGES or runs[-1].end > submit.output_start:
            raise InvalidJobError(f"a request may have {MAX_IMAGES} images, all in its prompt; it has {len(runs)}")
        expanded = np.frombuffer(tokens.data, np.uint32).copy()
        features = []
        spans = []
        for start, end, image in runs:
            check_size(image.width, image.height)
            ids, grid = self._predict(image.width, image.height)
            embedded = np.flatnonzero(ids == self._placeholder)
            name = f"an image of {image.width} by {image.height} pixels"
            if len(ids) != end - start:
                raise InvalidJobError(f"{name} takes {len(ids)} tokens, but its run has {end - start}")
            if len(embedded) > max_embeddings:  # vLLM would never schedule it.
                raise InvalidJobError(f"{name} exceeds the encoder's {max_embeddings} tokens; send a smaller one")
            expanded[start:end] = ids
            first = int(embedded[0])
            last = int(embedded[-1]) + 1
            mask = None if len(embedded) == last - first else torch.from_numpy(ids[first:last] == self._placeholder)
            # With the root in their names, the encoder's cached outputs follow tenants and purges.
            place = PlaceholderRange(start + first, last - first, mask)
            features.append(MultiModalFeatureSpec(grid, "image", submit.root.hex() + image.digest, place))
            spans.append(Run(start + first, start + last, image))
        images = JobImages(spans, files, submit.pinned_tokens, tenant=submit.root)
        return TokenIds.from_bytes(expanded.tobytes()), features, images

    def _predict(self, width: int, height: int) -> tuple[Any, Any]:
        """Return an image's token ids, and the part of the encoder's input from which M-RoPE takes its positions."""
        layout = self.rule.layout(width, height)
        model = self.config.model_config
        grid = MultiModalKwargsItem({})
        if model.uses_mrope:
            merge = model.hf_config.vision_config.spatial_merge_size
            patches = torch.tensor([1, layout.rows * merge, layout.columns * merge])
            grid[_GRID] = MultiModalFieldElem(patches, MultiModalBatchedField(keep_on_cpu=True))
        texts, counts = zip(*layout.tokens, strict=True)
        return np.repeat([self._ids[text] for text in texts], counts), grid

    def _check_steps(self) -> None:
        """Keep an image in one step if the model needs that. Raise `ValueError` if the settings rule out images."""
        steps = self.config.scheduler_config
        model = self.config.model_config
        if not steps.enable_chunked_prefill:
            raise ValueError("a prefill must be able to wait for an image, so remove --no-enable-chunked-prefill")
        # In these two cases, a job can finish an image only when the next one is ready. It would occupy the encoder's
        # cache meanwhile, and the jobs that hold all preprocessed images could be waiting for that cache.
        if self.config.num_prefill_lookahead_tokens > 1:
            raise ValueError("the draft model reads ahead from one image into the next, so use one draft token")
        if envs.VLLM_BATCH_INVARIANT and model.is_hybrid:
            raise ValueError("a step must be able to end between two images, so unset VLLM_BATCH_INVARIANT")
        if model.is_mm_prefix_lm:
            # An image's tokens attend to each other, so the KV cache is wrong if a step has only the first of them.
            steps.disable_chunked_mm_input = True
            largest = self._processor.info.get_mm_max_tokens_per_item(model.max_model_len, {"image": 1})["image"]
            needed = largest + 2 * (1 + self.config.num_speculative_tokens)
            limits = steps.max_num_batched_tokens, steps.max_num_scheduled_tokens, steps.long_prefill_token_threshold
            if min(filter(None, limits)) < needed:
                raise ValueError(f"an image must fit one step, so raise --max-num-batched-tokens to {needed}")
