"""Tiny vision models with random weights, their processors' settings, and their families' real chat templates."""

from __future__ import annotations

import io
import json
import struct
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

import PIL.Image
from PIL.ExifTags import Base
from tokenizers import AddedToken, Tokenizer

from segue.image_rules import ImageRule
from segue_worker.models.tiny import VOCAB, write_tiny_without_weights

_TEXT = {"vocab_size": VOCAB + 128, "max_position_embeddings": 16_384}


@dataclass(frozen=True)
class VisionFamily:
    """A family of vision models.

    Attributes:
        template: The name of one of trl's templates.
        rule: The rule that a vLLM host must derive from the model's files.
        tokens: The tokenizer's named tokens.
        token_ids: The fields of config.json that hold the id of a token.
        processor: The contents of processor_config.json.
    """

    template: str
    rule: ImageRule
    tokens: dict[str, str]
    token_ids: dict[str, str]
    processor: dict[str, Any]


_QWEN_TOKENS = {
    "image_token": "<|image_pad|>",
    "video_token": "<|video_pad|>",
    "vision_start_token": "<|vision_start|>",
    "vision_end_token": "<|vision_end|>",
}
# vLLM normalizes pixels on the device, and takes these from the file even if they are the processor's defaults.
_NORMALIZED = {"do_rescale": True, "do_normalize": True, "image_mean": [0.5] * 3, "image_std": [0.5] * 3}
_QWEN_PATCHES = _NORMALIZED | {"patch_size": 16, "size": {"shortest_edge": 1 << 16, "longest_edge": 1 << 24}}
_GEMMA_TOKENS = {
    "image_token": "<|image|>",
    "boi_token": "<|image>",
    "eoi_token": "<image|>",
    "video_token": "<|video|>",
    "audio_token": "<|audio|>",
    "boa_token": "<|audio>",
    "eoa_token": "<audio|>",
}
VISION_FAMILIES = {
    "qwen": VisionFamily(
        "qwen3_8",
        ImageRule(
            "qwen",
            {"cell": 32, "min_pixels": 1 << 16, "max_pixels": 1 << 21},
            "<|vision_start|><|image_pad|><|vision_end|>",
        ),
        _QWEN_TOKENS | {"eos_token": "<|im_end|>"},
        {f"{name}_id": token for name, token in _QWEN_TOKENS.items()},
        {
            "processor_class": "Qwen3VLProcessor",
            "image_processor": {"image_processor_type": "Qwen2VLImageProcessor", **_QWEN_PATCHES},
            "video_processor": {"video_processor_type": "Qwen3VLVideoProcessor", **_QWEN_PATCHES},
        },
    ),
    "gemma4": VisionFamily(
        "gemma4_v5",
        ImageRule("gemma4", {"cell": 48, "max_cells": 280}, "<|image|>"),
        _GEMMA_TOKENS | {"eos_token": "<turn|>"},
        {f"{name}_id": token for name, token in _GEMMA_TOKENS.items()},
        {
            "processor_class": "Gemma4Processor",
            "image_processor": {"image_processor_type": "Gemma4ImageProcessor", "do_rescale": True},
            "video_processor": {"video_processor_type": "Gemma4VideoProcessor"},
            "feature_extractor": {"feature_extractor_type": "Gemma4AudioFeatureExtractor"},
        },
    ),
    "smolvlm": VisionFamily(
        "smolvlm",
        ImageRule("smolvlm", {"longest_edge": 256, "tile": 64, "tile_tokens": 16}, "<image>"),
        {"bos_token": "<|im_start|>", "eos_token": "<end_of_utterance>"},
        {"image_token_id": "<image>"},
        {
            "processor_class": "Idefics3Processor",
            "image_seq_len": 16,
            "image_processor": {
                "image_processor_type": "Idefics3ImageProcessor",
                **_NORMALIZED,
                "size": {"longest_edge": 256},
                "max_image_size": {"longest_edge": 64},
            },
        },
    ),
}
VISION_FAMILIES["qwen3_vl"] = replace(VISION_FAMILIES["qwen"], template="qwen3_vl")
_OLDER_PATCHES = _NORMALIZED | {"patch_size": 14, "min_pixels": 4 * 28**2, "max_pixels": 16_384 * 28**2}
VISION_FAMILIES["qwen2_5_vl"] = replace(
    VISION_FAMILIES["qwen"],
    template="qwen2_5_vl",
    rule=replace(VISION_FAMILIES["qwen"].rule, settings={"cell": 28, "min_pixels": 4 * 28**2, "max_pixels": 1 << 21}),
    processor={
        "processor_class": "Qwen2_5_VLProcessor",
        "image_processor": {"image_processor_type": "Qwen2VLImageProcessor", **_OLDER_PATCHES},
        "video_processor": {"video_processor_type": "Qwen2VLVideoProcessor", **_OLDER_PATCHES},
    },
)


def write_vision_model(folder: Path, family: str) -> Path:
    """Write a model of one of `VISION_FAMILIES`. On a CPU, all but "smolvlm" take images only on `VLLM_036`."""
    from tests.support.random_models import GATED_DELTA_VISION_MODEL, write_random_model  # It imports PyTorch.

    encoder = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1}
    qwen_encoder = GATED_DELTA_VISION_MODEL["vision_config"] | {"initializer_range": 0.05}
    configs: dict[str, dict[str, Any]] = {
        "qwen": GATED_DELTA_VISION_MODEL | {"vision_config": qwen_encoder},
        "qwen3_vl": {
            "model_type": "qwen3_vl",
            "rope_parameters": {"rope_type": "default", "mrope_section": [6, 5, 5], "mrope_interleaved": True},
            # The outputs of these encoder layers are added to the language model's first layers.
            "vision_config": qwen_encoder | {"depth": 2, "deepstack_visual_indexes": [0, 1]},
        },
        "qwen2_5_vl": {
            "model_type": "qwen2_5_vl",
            "rope_parameters": {"rope_type": "default", "mrope_section": [4, 6, 6]},
            "vision_config": qwen_encoder | {"depth": 2, "fullatt_block_indexes": [1]},
        },
        "gemma4": {
            "model_type": "gemma4",
            "layer_types": ["sliding_attention", "sliding_attention", "full_attention"],
            "sliding_window": 300,
            "use_bidirectional_attention": "vision",
            "global_head_dim": 32,
            "hidden_size_per_layer_input": 0,
            "initializer_range": 0.05,
            "vision_config": encoder | {"num_key_value_heads": 1, "head_dim": 32, "default_output_length": 280},
        },
        "smolvlm": {
            "model_type": "idefics3",
            "vision_config": encoder | {"image_size": 64, "patch_size": 8, "initializer_range": 0.15},
        },
    }
    write_random_model(folder, **configs[family] | _TEXT)
    return add_processor(folder, family)


def write_vision_model_without_weights(folder: Path, family: str) -> Path:
    """Write the tokenizer, the chat template and the processor's settings, beside the config.json of `tiny`."""
    write_tiny_without_weights(folder)
    _update(folder / "config.json", _TEXT)
    return add_processor(folder, family)


def picture(width: int, height: int, seed: int = 0, file_format: str = "PNG") -> bytes:
    """Return the file of a colourful image, which differs for each `seed` below 256."""
    size = (width, height)
    file = io.BytesIO()
    bands = (
        PIL.Image.effect_mandelbrot(size, (-2, -1, 1 + seed / 8, 1), 30),
        PIL.Image.linear_gradient("L").resize(size),
    )
    PIL.Image.merge("RGB", (*bands, PIL.Image.new("L", size, seed * 101 % 256))).save(file, file_format)
    return file.getvalue()


def exif_that_pillow_cannot_open() -> bytes:
    """Return EXIF data whose resolution has the wrong type. `PIL.Image.open` refuses a JPEG that has it."""
    undefined_type = 7
    tags = [struct.pack("<HHII", tag, undefined_type, 1, 2) for tag in (Base.XResolution, Base.ResolutionUnit)]
    directory = struct.pack("<H", len(tags)) + b"".join(tags) + bytes(4)
    return b"Exif\0\0II*\0\x08\0\0\0" + directory


def add_processor(folder: Path, name: str) -> Path:
    """Give a model with the tokenizer of `tiny` the processor, tokens and chat template of a family."""
    # `make test-worker` imports this module without trl and the ingress's dependencies.
    from tests.services.ingress.support.real_templates import FAMILIES, trl_template

    family = VISION_FAMILIES[name]
    saved = json.loads((folder / "tokenizer.json").read_text())
    saved["model"]["vocab"]["ĊĊ"] = VOCAB  # As in the real tokenizers, two newlines are one token.
    saved["model"]["merges"].append(["Ċ", "Ċ"])
    tokenizer = Tokenizer.from_str(json.dumps(saved))
    control = [*family.tokens.values(), *family.token_ids.values()]
    if name == "smolvlm":
        control += ["<fake_token_around_image>", "<global-img>"]
        control += [f"<row_{row}_col_{column}>" for row, column in product(range(1, 7), repeat=2)]
    else:
        template = VISION_FAMILIES[family.rule.family].template  # All Qwen models share their control tokens.
        next(known for known in FAMILIES.values() if known.template == template).tokenizer(base=tokenizer)
    tokenizer.add_special_tokens([AddedToken(token, normalized=False, special=True) for token in control])
    if name != "gemma4":
        tokenizer.post_processor = None  # Only Gemma's tokenizer adds a first token.
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "chat_template.jinja").write_text(trl_template(family.template))
    (folder / "processor_config.json").write_text(json.dumps(family.processor))
    _update(folder / "tokenizer_config.json", family.tokens)
    _update(folder / "generation_config.json", {"eos_token_id": tokenizer.token_to_id(family.tokens["eos_token"])})
    _update(folder / "config.json", {field: tokenizer.token_to_id(token) for field, token in family.token_ids.items()})
    return folder


def _update(file: Path, fields: dict[str, Any]) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | fields, indent=2))
