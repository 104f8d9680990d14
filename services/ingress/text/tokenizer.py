"""One served model as ingress sees it: text to token ids and back.

A long text is encoded in a thread, where `tokenizers` runs without the interpreter lock, so that a large prompt does
not delay the streams of others. The tokenizer needs over a hundred bytes per input byte, so a long text is encoded in
pieces, and only until it exceeds the context. A piece ends at the end of a word, after a check that no token spans the
cut. The next piece is encoded behind some overlap, whose ids are dropped: some tokenizers prepend a space to a text.

A *boundary* is a special token at which a text may be cut so that its two parts, tokenized apart, give the ids of the
whole. The library splits a text at special tokens before anything else looks at it, so this holds for each special
token that is matched in the raw text (`normalized` false), takes no whitespace of its left neighbour (`lstrip`
false), stands anywhere (`single_word` false), and that no other added token can swallow the beginning of.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from pathlib import Path

from tokenizers import AddedToken

from services.ingress.errors import bad_request
from services.ingress.limits import PromptMeter, offload
from services.ingress.text.chat_template import ChatTemplate, InvalidTemplateError
from services.ingress.text.detokenizer import TokenBytes, UnsupportedDecoderError
from services.ingress.text.model_files import ModelFiles, ModelFilesError, read_model_files

# Tokens that end a turn in chat formats whose models name only end-of-sequence in their configuration.
_TURN_ENDS = ("<end_of_turn>", "<|im_end|>", "<|eot_id|>")
_INLINE_CHARACTERS = 8_192  # about 2 ms of encoding
_PIECE_CHARACTERS = 16_384
_MAX_PIECE_BYTES = 256 << 10
_OVERLAP_CHARACTERS = 256
# A space after anything visible, or ASCII or CJK punctuation after a letter or digit.
_WORD_END = re.compile(r'(?<=\S) |(?<=[^\W_])[\t\r\n,.;:"<+\u3001\u3002\uff0c]')


class TextModel:
    """Tokenizer, chat template and stop tokens of one served name."""

    def __init__(self, name: str, files: ModelFiles) -> None:
        """Raises ModelFilesError."""
        self.name = name
        self.max_context = files.max_context
        self._tokenizer = files.tokenizer
        added = self._tokenizer.get_added_tokens_decoder()
        try:
            self.bytes_of = TokenBytes(self._tokenizer)
            self.template = (
                ChatTemplate(files.chat_template, files.named_tokens) if files.chat_template is not None else None
            )
        except (UnsupportedDecoderError, InvalidTemplateError) as error:
            raise ModelFilesError(f"model {name}: {error}") from error
        ends = {i for i, token in added.items() if token.content in _TURN_ENDS and token.special}
        self.stop_ids: tuple[int, ...] = tuple(sorted(files.eos_ids))
        self.chat_stop_ids: tuple[int, ...] = tuple(sorted(files.eos_ids | ends))
        self._prefix = self._prefix_ids(files)
        self.boundary = _boundary_pattern(list(added.values()))

    @classmethod
    def load(cls, name: str, folder: Path, template_file: Path | None = None) -> TextModel:
        """Reads a model's folder (about a second for a vocabulary of 262,144). Raises ModelFilesError."""
        return cls(name, read_model_files(folder, template_file))

    @property
    def vocab_size(self) -> int:
        return self._tokenizer.get_vocab_size()

    async def encode(self, text: str, meter: PromptMeter | None = None) -> list[int]:
        """Token ids of exactly this text: nothing is put before or behind it.

        Raises:
            ApiError: If `meter` refuses more tokens, or the text cannot be cut into pieces (400).
        """
        ids: list[int] = []
        start = 0
        while start < len(text):
            piece, start = await offload(
                partial(self._encode_piece, text, start), inline=len(text) <= _INLINE_CHARACTERS
            )
            if meter is not None:
                meter.add(len(piece))
            ids += piece
        return ids

    async def encode_prompt(self, text: str, meter: PromptMeter | None = None) -> list[int]:
        """Token ids of a raw prompt: what the model expects at the start (bos) is put there, but never twice."""
        ids = await self.encode(text, meter)
        return ids if ids[: len(self._prefix)] == self._prefix else self._prefix + ids

    def _encode_piece(self, text: str, start: int) -> tuple[list[int], int]:
        """Return the ids of the piece that begins at `start`, and the position of its end."""
        end = self._piece_end(text, start)
        if end - start > _MAX_PIECE_BYTES or len(text[start:end].encode()) > _MAX_PIECE_BYTES:
            raise bad_request(
                f"The prompt runs for about {_MAX_PIECE_BYTES} bytes or more without a word break, which is too long "
                "to tokenize. Shorten it, or send token ids.",
                code="context_length_exceeded",
            )
        overlap = text[max(0, start - _OVERLAP_CHARACTERS) : start]
        skipped = len(self._encode(overlap)) if overlap else 0
        return self._encode(overlap + text[start:end])[skipped:], end

    def _piece_end(self, text: str, start: int) -> int:
        """Return the first safe cut after a piece's usual length, or the text's end if none is in reach."""
        position = start + _PIECE_CHARACTERS
        while match := _WORD_END.search(text, position, start + _MAX_PIECE_BYTES):
            cut = match.start()
            before = text[max(0, cut - _OVERLAP_CHARACTERS) : cut]
            ids = self._encode(before)
            if self._encode(before + text[cut : cut + _OVERLAP_CHARACTERS])[: len(ids)] == ids:
                return cut
            position = cut + 4 * _OVERLAP_CHARACTERS  # keeps the checks cheaper than encoding the piece
        return len(text)

    def _encode(self, text: str) -> list[int]:
        # Of the encode methods only the batched ones run without the interpreter lock.
        return list(self._tokenizer.encode_batch_fast([text], add_special_tokens=False)[0].ids)

    def _prefix_ids(self, files: ModelFiles) -> list[int]:
        """What the post-processor puts before a text; its bos token if the configuration alone asks for one."""
        bare = self._tokenizer.encode("a", add_special_tokens=False).ids
        whole = self._tokenizer.encode("a").ids
        prefix = next((whole[:at] for at in range(len(whole)) if whole[at : at + len(bare)] == bare), [])
        bos = self._tokenizer.token_to_id(files.named_tokens.get("bos_token", ""))
        return [bos] if not prefix and files.add_bos and bos is not None else list(prefix)


def _boundary_pattern(added: Sequence[AddedToken]) -> re.Pattern[str] | None:
    """Matches at the beginning of every boundary; None if there is none."""
    contents = {token.content for token in added}
    # An added token that ends with the beginning of a special one, or holds it whole, could be matched in its place.
    endings = {text[at:] for text in contents for at in range(1, len(text))}
    inner = "\0".join(text[1:] for text in contents)
    safe = [
        token.content
        for token in added
        if token.special
        and not (token.normalized or token.lstrip or token.single_word)
        and token.content not in inner
        and not any(token.content[:length] in endings for length in range(1, len(token.content) + 1))
    ]
    return re.compile(_trie_pattern(safe)) if safe else None


def _trie_pattern(words: Sequence[str]) -> str:
    """Match the longest of `words`. A flat alternation would try hundreds of special tokens at every `<`."""
    branches = [
        re.escape(first) + _trie_pattern([word[1:] for word in group]) if first else ""
        for first, group in groupby(sorted(words, reverse=True), key=lambda word: word[:1])
    ]
    return branches[0] if len(branches) == 1 else f"(?:{'|'.join(branches)})"
