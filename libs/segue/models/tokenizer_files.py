"""Merge the tokens that a model's folder spreads over several files, by the rules of transformers.

    file                      what it may add to tokenizer.json
    tokenizer_config.json     tokens by id in `added_tokens_decoder`, names such as `bos_token`, lists of special tokens
    special_tokens_map.json   names, which replace those of tokenizer_config.json, and lists
    added_tokens.json         tokens by id

The last two are an older layout, and count only if there is no `added_tokens_decoder`. In most models the files agree,
and there is nothing to merge.

vLLM's environment imports this module too, so it must not need protobuf.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from segue.models.errors import ModelFilesError
from segue.models.template_variables import SPECIAL_TOKENS

TOKENIZER = "tokenizer.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
SPECIAL_TOKENS_MAP = "special_tokens_map.json"
ADDED_TOKENS = "added_tokens.json"

_GROUPS = ("additional_special_tokens", "extra_special_tokens", "model_specific_special_tokens")
"""Each of these keys holds special tokens, either in a list or by name."""

_ADDED_TOKENS_KEY = re.compile(r'"added_tokens"\s*:\s*(?=\[)')
"""No token can match this, because quotes within a string are escaped, and a vocabulary's values are numbers."""

_Token = dict[str, Any]
"""An entry of `added_tokens` in tokenizer.json, without its id."""


def merged_files(folder: Path, tokenizer: Path | None = None) -> dict[str, bytes]:
    """Return new contents for those of tokenizer.json and tokenizer_config.json that lack something, by file name.

    Args:
        folder: The model's folder.
        tokenizer: The operator's replacement for tokenizer.json. It is used as it is, so no tokens are added.

    Raises:
        ModelFilesError: If a file is unreadable or malformed.
    """
    own_config = read_json_object(folder / TOKENIZER_CONFIG)
    config = own_config
    if "added_tokens_decoder" not in own_config:
        config = own_config | read_json_object(folder / SPECIAL_TOKENS_MAP)

    files = {}
    if named_tokens(config) != named_tokens(own_config):
        files[TOKENIZER_CONFIG] = json.dumps(config).encode()
    if tokenizer is not None:
        return files

    try:
        existing = _read_added_tokens(folder / TOKENIZER)
        special = [*_by_name(config).values(), *_listed(own_config, config)]
        wanted = _wanted_tokens(existing, _numbered_tokens(folder, config, existing, special), special)
        if not wanted:
            return files
        content = read_json_object(folder / TOKENIZER)
        added = _add_tokens(content, wanted)
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise ModelFilesError(
            f"the tokenizer's files in {folder} have a malformed token ({error!r})", "Replace them with the originals"
        ) from error
    if added != existing:
        files[TOKENIZER] = json.dumps(content | {"added_tokens": added}, separators=(",", ":")).encode()
    return files


def named_tokens(tokenizer_config: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of each special token that has a name, such as `bos_token`. Chat templates use these names."""
    return {name: _text(token) for name, token in _by_name(tokenizer_config).items()}


def read_json_object(file: Path) -> dict[str, Any]:
    """Return the JSON object in a file, or an empty one if the file does not exist.

    Raises:
        ModelFilesError: If the file is unreadable, or holds anything else.
    """
    try:
        content = json.loads(file.read_bytes())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise ModelFilesError(f"{file} cannot be read as JSON ({error})", "Replace it with the original") from error
    if not isinstance(content, dict):
        raise ModelFilesError(f"{file} is not a JSON object", "Replace it with the original")
    return content


def _read_added_tokens(file: Path) -> list[_Token]:
    """Return the `added_tokens` of a tokenizer.json without parsing its vocabulary, which can take a second."""
    with suppress(OSError, ValueError):  # `read_json_object` explains such errors below.
        text = file.read_text(encoding="utf-8")
        key = _ADDED_TOKENS_KEY.search(text)
        is_complete = text.rstrip().endswith("}")
        if key and is_complete:
            return list(json.JSONDecoder().raw_decode(text, key.end())[0])
    return list(read_json_object(file).get("added_tokens", []))


def _by_name(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the named tokens, each as a string or as an object with `content`. The standard names come first."""
    tokens: dict[str, Any] = dict.fromkeys(SPECIAL_TOKENS)
    tokens |= {name: value for name, value in config.items() if name.endswith("_token")}
    for group in _GROUPS:
        if isinstance(config.get(group), dict):
            tokens |= config[group]
    return {name: token for name, token in tokens.items() if isinstance(_text(token), str)}


def _listed(own_config: Mapping[str, Any], config: Mapping[str, Any]) -> list[Any]:
    """Return the special tokens without names. `config` is `own_config` after special_tokens_map.json is applied."""

    def as_list(group: Any) -> list[Any]:
        return group if isinstance(group, list) else []

    own = as_list(own_config.get("extra_special_tokens") or own_config.get("additional_special_tokens"))
    extra = as_list(config.get("extra_special_tokens"))
    return [*own, *extra] or as_list(config.get("additional_special_tokens"))


def _text(token: Any) -> Any:
    return token.get("content") if isinstance(token, dict) else token


def _token(given: Any, *, special: bool) -> _Token:
    """Complete a string or an object with the default flags of the tokenizers library."""
    flags = given if isinstance(given, dict) else {}
    return {
        "content": _text(given),
        "single_word": flags.get("single_word", False),
        "lstrip": flags.get("lstrip", False),
        "rstrip": flags.get("rstrip", False),
        "normalized": flags.get("normalized", not special),
        "special": special,
    }


def _numbered_tokens(
    folder: Path, config: Mapping[str, Any], existing: Iterable[_Token], special: Iterable[Any]
) -> list[_Token]:
    """Return the tokens that other files list by id, in that order, unless tokenizer.json has them already."""
    present = {token["content"]: token for token in existing}
    if "added_tokens_decoder" not in config:
        ids = read_json_object(folder / ADDED_TOKENS)
        special_texts = {_text(token) for token in special}
        missing = sorted(ids.keys() - present.keys(), key=ids.__getitem__)
        return [_token(text, special=text in special_texts) for text in missing]

    named_texts = set(named_tokens(config).values())
    tokens = []
    for _, given in sorted(config["added_tokens_decoder"].items(), key=lambda item: int(item[0])):
        token = _token(given, special=given.get("special", False))
        has_same_flags = token.items() <= present.get(token["content"], {}).items()
        if not has_same_flags:
            token["special"] |= token["content"] in named_texts
            tokens.append(token)
    return tokens


def _wanted_tokens(existing: Iterable[_Token], numbered: Iterable[_Token], special: Iterable[Any]) -> dict[str, _Token]:
    """Return the tokens to add or replace, by their text. Only the `numbered` ones replace existing flags."""
    wanted = {token["content"]: token for token in numbered}
    known_texts = {token["content"] for token in existing}
    for given in special:
        if _text(given) not in known_texts:
            wanted.setdefault(_text(given), _token(given, special=True))
    wanted.pop("", None)  # The tokenizers library ignores an empty token.
    return wanted


def _add_tokens(tokenizer: Mapping[str, Any], wanted: Mapping[str, _Token]) -> list[_Token]:
    """Return the tokenizer's `added_tokens` together with the wanted ones."""
    existing = tokenizer.get("added_tokens", [])
    vocab = tokenizer["model"]["vocab"]
    if isinstance(vocab, list):  # A Unigram model lists pairs of a piece and its score.
        vocab = {piece: index for index, (piece, _) in enumerate(vocab)}
    by_text = {token["content"]: token for token in existing}
    # Like transformers, give a new token the next free id, whatever id its file names.
    next_id = max([len(vocab), *(token["id"] + 1 for token in existing)])
    for text, token in wanted.items():
        token_id = by_text[text]["id"] if text in by_text else vocab.get(text, next_id)
        by_text[text] = {"id": token_id, **token}
        next_id = max(next_id, token_id + 1)
    return list(by_text.values())
