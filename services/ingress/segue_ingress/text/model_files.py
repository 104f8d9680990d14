"""Read the tokenizer and configuration from a Hugging Face model folder. The ingress never reads weights.

Only `tokenizer.json` is required. `tokenizer_config.json`, `chat_template.jinja`, `generation_config.json` and
`config.json` are used if they exist.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from segue.models.reference import HubModel
from segue.service.logs import get_logger

log = get_logger(__name__)

GEMMA_TEMPLATE = Path(__file__).parent / "templates" / "gemma3.jinja"
_SPECIAL_TOKEN_NAMES = ("bos_token", "eos_token", "unk_token", "pad_token", "sep_token", "cls_token", "mask_token")
_SAMPLING_RANGES: dict[str, tuple[type[float], float, float]] = {
    "temperature": (float, 0, 100),
    "top_p": (float, 0, 1),
    "top_k": (int, -1, 1 << 30),
    "min_p": (float, 0, 1),
    "repetition_penalty": (float, 0.01, 100),
    "max_new_tokens": (int, 1, 1 << 30),
}


class ModelFilesError(ValueError):
    """A model's folder is unusable. The message names the file and the remedy."""


@dataclass(frozen=True)
class ModelFiles:
    """The tokenizer of a model and the parts of its configuration that concern text."""

    tokenizer: Tokenizer
    special_tokens: Mapping[str, str] = field(default_factory=dict)
    """The text of each special token by name, such as `<bos>` for `bos_token`."""
    eos_ids: frozenset[int] = frozenset()
    add_bos: bool = False
    """Whether the configuration asks for a leading bos token, whatever the tokenizer's post-processor does."""
    chat_template: str | None = None
    """The Jinja source, or None if the model has no template."""
    tool_template: str | None = None
    """The template named `tool_use`, which some models have for conversations with tools."""
    sampling_defaults: Mapping[str, float] = field(default_factory=dict)
    tokenizer_digest: bytes = b""
    max_context: int | None = None
    """The configuration's `max_position_embeddings`."""


def find_model_folder(source: str) -> Path:
    """Return the folder that `source` names. For a hub id, download the tokenizer's files unless they are cached.

    Raises:
        ModelError: If the download fails.
    """
    model = HubModel.parse(source)
    if model is None or Path(source).is_dir():
        return Path(source)
    from segue.models import hub

    if not model.is_pinned:
        log.warning("the workers may have another revision: append @COMMIT here and there", model=source)
    return hub.fetch_tokenizer(model)


def read_model_files(folder: Path, template_file: Path | None = None) -> ModelFiles:
    """Read `folder`. If `template_file` is given, it overrides the model's chat template.

    Raises:
        ModelFilesError: If a required file is missing or any file is invalid.
    """
    tokenizer = _read_tokenizer(folder / "tokenizer.json")
    tokenizer.no_truncation()
    tokenizer.no_padding()
    tokenizer_config = _read_json(folder / "tokenizer_config.json")
    config = _read_json(folder / "config.json")
    generation_config = _read_json(folder / "generation_config.json")
    text_config = config.get("text_config") if isinstance(config.get("text_config"), dict) else {}
    special_tokens = {
        name: token for name in _SPECIAL_TOKEN_NAMES if (token := _token_text(tokenizer_config.get(name))) is not None
    }
    eos = [tokenizer.token_to_id(special_tokens["eos_token"])] if "eos_token" in special_tokens else []
    for source in (generation_config, config, text_config or {}):
        configured = source.get("eos_token_id")
        eos += configured if isinstance(configured, list) else [configured]
    context = config.get("max_position_embeddings") or (text_config or {}).get("max_position_embeddings")
    templates = _find_chat_templates(folder, tokenizer_config, config, template_file)
    return ModelFiles(
        tokenizer=tokenizer,
        special_tokens=special_tokens,
        eos_ids=frozenset(token for token in eos if isinstance(token, int)),
        add_bos=tokenizer_config.get("add_bos_token") is True,
        chat_template=templates.get("default"),
        tool_template=templates.get("tool_use"),
        sampling_defaults=_sampling_defaults(generation_config, folder / "generation_config.json"),
        tokenizer_digest=hashlib.sha256((folder / "tokenizer.json").read_bytes()).digest(),
        max_context=context if isinstance(context, int) else None,
    )


def _read_tokenizer(path: Path) -> Tokenizer:
    if not path.is_file():
        raise ModelFilesError(f"{path} does not exist: give a folder that holds the model's tokenizer.json")
    try:
        return Tokenizer.from_file(str(path))
    except Exception as error:  # the library raises bare Exception
        raise ModelFilesError(f"{path} is not a valid tokenizer: {error}; download the model again") from error


def _read_json(path: Path) -> dict[str, Any]:
    if not path.is_file():
        return {}
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ModelFilesError(f"{path} cannot be read: {error}; download the model again") from error
    if not isinstance(content, dict):
        raise ModelFilesError(f"{path} is not a JSON object; download the model again")
    return content


def _token_text(value: object) -> str | None:
    """Return a special token's text, which is configured as a string or as an object with `content`."""
    if isinstance(value, dict):
        value = value.get("content")
    return value if isinstance(value, str) else None


def _sampling_defaults(generation_config: Mapping[str, Any], path: Path) -> dict[str, float]:
    """Return the parameters that vLLM reads from this file. Like vLLM, ignore `do_sample`."""
    defaults = {}
    for name, (kind, low, high) in _SAMPLING_RANGES.items():
        value = generation_config.get(name)
        if value is None:
            continue
        if not isinstance(value, int | float) or not low <= value <= high:
            raise ModelFilesError(f"{path} sets {name} to {value!r}; give a number from {low} to {high}")
        defaults[name] = kind(value)
    return defaults


def _find_chat_templates(
    folder: Path, tokenizer_config: Mapping[str, Any], config: Mapping[str, Any], override: Path | None
) -> dict[str, str]:
    """Return templates by name from the first of: the override, Jinja files, tokenizer_config.json, the bundled one."""
    if override is not None:
        return {"default": _read_template(override)}
    paths = {"default": folder / "chat_template.jinja", "tool_use": folder / "additional_chat_templates/tool_use.jinja"}
    if paths["default"].is_file():
        return {name: _read_template(path) for name, path in paths.items() if path.is_file()}
    embedded = tokenizer_config.get("chat_template")
    if isinstance(embedded, list):
        return {entry.get("name"): entry.get("template") for entry in embedded}
    if isinstance(embedded, str):
        return {"default": embedded}
    if str(config.get("model_type", "")).startswith("gemma3"):
        return {"default": _read_template(GEMMA_TEMPLATE)}
    return {}


def _read_template(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise ModelFilesError(f"{path} cannot be read: {error}; give a readable chat template") from error
