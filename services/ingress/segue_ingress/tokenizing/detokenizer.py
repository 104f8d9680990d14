"""Incremental detokenization that takes constant time per token and never emits a partial character.

Each choice of a request has a `Detokenizer`, which gets every generated id. With both supported kinds of decoder, each
token maps to a fixed byte sequence:

- Byte level (GPT-2, Llama 3, Qwen, Mistral Tekken): each character of the token encodes one byte.
- Metaspace with byte fallback (Llama 2, Mistral, Gemma): `▁` is a space, `<0xE4>` is one byte, the rest is UTF-8.

Detokenizing is therefore incremental UTF-8 decoding. The result differs from `Tokenizer.decode` in two ways. A leading
space is kept, because generated text continues the prompt. In a run of fallback bytes, only the malformed bytes become
U+FFFD, where the library replaces the whole run.
"""

from __future__ import annotations

import codecs
import json
import re
from array import array
from itertools import accumulate

from tokenizers import Tokenizer

_METASPACE = "▁"
_BYTE_TOKEN = re.compile(r"<0x([0-9A-Fa-f]{2})>")
_MAX_TOKEN_ID = (1 << 21) - 1
_MAX_TOKEN_BYTES = 4_096


class UnsupportedDecoderError(ValueError):
    """The tokenizer's decoder is neither byte-level nor metaspace, or its vocabulary exceeds a limit."""


class TokenBytes:
    """A table from token id to bytes, shared by all requests for a model. It does not refer to the tokenizer.

    Raises:
        UnsupportedDecoderError: If the tokenizer's tokens do not map to fixed bytes.
    """

    def __init__(self, tokenizer: Tokenizer) -> None:
        kinds = _decoder_kinds(tokenizer)
        self._byte_level = "ByteLevel" in kinds
        supported = {"ByteLevel", "Replace", "ByteFallback", "Fuse", "Strip", "Metaspace"}
        if not kinds or kinds - supported:
            raise UnsupportedDecoderError(
                f"the tokenizer's decoder is {sorted(kinds - supported) or 'missing'}: "
                "use a model with a byte-level or metaspace decoder"
            )
        self.special_ids = {i for i, token in tokenizer.get_added_tokens_decoder().items() if token.special}
        max_id = max(tokenizer.get_vocab().values(), default=0)
        if max_id > _MAX_TOKEN_ID:
            raise UnsupportedDecoderError(f"the tokenizer has the id {max_id}, and the limit is {_MAX_TOKEN_ID}")

        # All tokens share one buffer, which is far smaller than a list, and faster to send between processes.
        spellings = [self._decode_token(i, tokenizer.id_to_token(i)) for i in range(max_id + 1)]
        longest = max(map(len, spellings))
        if longest > _MAX_TOKEN_BYTES:
            raise UnsupportedDecoderError(f"a token has {longest} bytes, and the limit is {_MAX_TOKEN_BYTES}")
        self._data = b"".join(spellings)
        self._offsets = array("I", accumulate(map(len, spellings), initial=0))

    def __getitem__(self, token_id: int) -> bytes:
        """Return a token's bytes. Special tokens and unknown ids, such as embedding padding, have none."""
        return b"" if token_id in self.special_ids else self.spelling(token_id)

    def spelling(self, token_id: int) -> bytes:
        """Return a token's bytes, even if it is special."""
        offsets = self._offsets
        return self._data[offsets[token_id] : offsets[token_id + 1]] if 0 <= token_id < len(offsets) - 1 else b""

    def _decode_token(self, token_id: int, token: str | None) -> bytes:
        if token is None:
            return b""
        if token_id in self.special_ids:
            return token.encode()
        if self._byte_level:
            byte_values = [_GPT2_ALPHABET.get(character) for character in token]
            # An added token with characters outside the byte alphabet is literal text.
            if None in byte_values:
                return token.encode()
            return bytes(byte for byte in byte_values if byte is not None)

        fallback_byte = _BYTE_TOKEN.fullmatch(token)
        if fallback_byte:
            return bytes([int(fallback_byte[1], 16)])
        return token.replace(_METASPACE, " ").encode()


class Detokenizer:
    """Decode one stream of token ids, buffering the bytes of an incomplete character."""

    def __init__(self, token_bytes: TokenBytes) -> None:
        self._token_bytes = token_bytes
        self._incomplete = b""

    def feed(self, token_id: int, *, spell_special: bool = False) -> str:
        """Return the characters that this token completes. A special token has none unless `spell_special` is set."""
        table = self._token_bytes
        data = self._incomplete + (table.spelling(token_id) if spell_special else table[token_id])
        text, length = codecs.utf_8_decode(data, "replace")
        self._incomplete = data[length:]
        return text

    @property
    def at_character_boundary(self) -> bool:
        """Whether all bytes fed so far have been returned as text."""
        return not self._incomplete

    def finish(self) -> str:
        """End the stream. Return U+FFFD if a character is incomplete, and otherwise an empty string."""
        data = self._incomplete
        self._incomplete = b""
        return data.decode(errors="replace")


def _decoder_kinds(tokenizer: Tokenizer) -> set[str]:
    """Return the types of the steps in the tokenizer's decoder."""
    if tokenizer.decoder is None:
        return set()
    # Pickling state is the decoder's JSON; to_str() would serialize the vocabulary too (33 MB for Gemma).
    state = json.loads(tokenizer.decoder.__getstate__())
    parts = state["decoders"] if state["type"] == "Sequence" else [state]
    for part in parts:
        if part["type"] != "Replace":
            continue
        if part["pattern"] != {"String": _METASPACE} or part["content"] != " ":
            # No other replacement is supported, so it is reported as an unknown type.
            return {f"Replace({part['pattern']} → {part['content']!r})"}
    return {part["type"] for part in parts}


def _gpt2_alphabet() -> dict[str, int]:
    """Map GPT-2's token characters to bytes. Printable bytes encode themselves; the others start at U+0100."""
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    alphabet = {chr(byte): byte for byte in printable}
    others = (byte for byte in range(256) if byte not in set(printable))
    return alphabet | {chr(0x100 + index): byte for index, byte in enumerate(others)}


_GPT2_ALPHABET = _gpt2_alphabet()
