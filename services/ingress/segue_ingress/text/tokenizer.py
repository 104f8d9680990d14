"""Tokenize prompts with bounded memory and without blocking the event loop.

The `tokenizers` library needs over a hundred bytes per input byte, so a long text is encoded in pieces on a separate
thread, and only until it exceeds the context. A piece ends at a word break that no token spans. Each piece is encoded
after some overlapping text, whose ids are dropped, because some tokenizers prepend a space to their input.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import date
from functools import partial
from pathlib import Path

from tokenizers import AddedToken

from segue_ingress.errors import bad_request
from segue_ingress.limits import PromptMeter, offload
from segue_ingress.text.chat_template import ChatTemplate
from segue_ingress.text.control_tokens import ControlTokens, trie_pattern
from segue_ingress.text.detokenizer import TokenBytes, UnsupportedDecoderError
from segue_ingress.text.jinja import InvalidTemplateError
from segue_ingress.text.model_files import ModelFiles, ModelFilesError, read_model_files

# Some models list only EOS in their configuration, although their chat format ends a turn with one of these.
_TURN_END_TOKENS = ("<end_of_turn>", "<|im_end|>", "<|eot_id|>", "<|eom_id|>")
_INLINE_CHARACTERS = 8_192  # about 2 ms of encoding
_PIECE_CHARACTERS = 16_384
_MAX_PIECE_BYTES = 256 << 10
_OVERLAP_CHARACTERS = 256
# A space after anything visible, or ASCII or CJK punctuation after a letter or digit.
_WORD_END = re.compile(r'(?<=\S) |(?<=[^\W_])[\t\r\n,.;:"<+\u3001\u3002\uff0c]')


class ModelTokenizer:
    """The tokenizer, chat template and stop tokens of one served model.

    Attributes:
        backend: The tokenizer of the `tokenizers` library.
        digest: A hash of `tokenizer.json`.
        sampling_defaults: The sampling parameters that `generation_config.json` sets.
        control_tokens: The added tokens that only the chat template may write.
        token_bytes: The bytes of each token id, for detokenizing.
        template: The chat template, if the model has one.
        stop_ids: The ids that end a completion.
        chat_stop_ids: The ids that end a chat turn.
        split_pattern: Matches the special tokens before which a text can be split without changing its token ids.
    """

    def __init__(self, name: str, files: ModelFiles, today: date | None = None) -> None:
        self.name = name
        self.max_context = files.max_context
        self.backend = files.tokenizer
        self.digest = files.tokenizer_digest
        self.sampling_defaults = files.sampling_defaults
        self.control_tokens = ControlTokens(self.backend, (files.chat_template or "") + (files.tool_template or ""))
        added = self.backend.get_added_tokens_decoder()
        try:
            self.token_bytes = TokenBytes(self.backend)
            self.template = None if files.chat_template is None else ChatTemplate(files, self.control_tokens, today)
        except (UnsupportedDecoderError, InvalidTemplateError) as error:
            raise ModelFilesError(f"model {name}: {error}") from error
        turn_end_ids = {i for i, token in added.items() if token.content in _TURN_END_TOKENS and token.special}
        self.stop_ids: tuple[int, ...] = tuple(sorted(files.eos_ids))
        self.chat_stop_ids: tuple[int, ...] = tuple(sorted(files.eos_ids | turn_end_ids))
        self._bos_ids = self._find_bos_ids(files)
        self.split_pattern = _split_pattern(list(added.values()))

    @classmethod
    def load(
        cls, name: str, folder: Path, template_file: Path | None = None, today: date | None = None
    ) -> ModelTokenizer:
        """Load a model's folder. This blocks for about a second with a vocabulary of 262,144 tokens.

        Raises:
            ModelFilesError: If the files, the decoder or the chat template are unusable.
        """
        return cls(name, read_model_files(folder, template_file), today)

    @property
    def vocab_size(self) -> int:
        return self.backend.get_vocab_size()

    async def encode(self, text: str, meter: PromptMeter | None = None) -> list[int]:
        """Return the token ids of `text` without adding special tokens.

        Raises:
            ApiError: If `meter` rejects more tokens, or the text cannot be cut into pieces (400).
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
        """Encode a completion prompt, prepending the model's BOS token unless the text already starts with it."""
        ids = await self.encode(text, meter)
        return ids if ids[: len(self._bos_ids)] == self._bos_ids else self._bos_ids + ids

    def _encode_piece(self, text: str, start: int) -> tuple[list[int], int]:
        """Return the ids of the piece that begins at `start`, and the position of its end."""
        end = self._piece_end(text, start)
        if end - start > _MAX_PIECE_BYTES or len(text[start:end].encode(errors="surrogatepass")) > _MAX_PIECE_BYTES:
            raise bad_request(
                f"The prompt runs for about {_MAX_PIECE_BYTES} bytes or more without a word break, which is too long "
                "to tokenize. Shorten it, or send token ids.",
                code="context_length_exceeded",
            )
        overlap = text[max(0, start - _OVERLAP_CHARACTERS) : start]
        skipped = len(self.control_tokens.encode(overlap)) if overlap else 0
        return self.control_tokens.encode(overlap + text[start:end])[skipped:], end

    def _piece_end(self, text: str, start: int) -> int:
        """Return the first safe cut after a piece's usual length, or the text's end if none is in reach."""
        position = start + _PIECE_CHARACTERS
        while match := _WORD_END.search(text, position, start + _MAX_PIECE_BYTES):
            cut = match.start()
            before = text[max(0, cut - _OVERLAP_CHARACTERS) : cut]
            ids = self.control_tokens.encode(before)
            if self.control_tokens.encode(before + text[cut : cut + _OVERLAP_CHARACTERS])[: len(ids)] == ids:
                return cut
            position = cut + 4 * _OVERLAP_CHARACTERS  # keeps the checks cheaper than encoding the piece
        return len(text)

    def _find_bos_ids(self, files: ModelFiles) -> list[int]:
        """Return the ids that the post-processor prepends, or the BOS token if only `add_bos_token` requests it."""
        bare = self.backend.encode("a", add_special_tokens=False).ids
        processed = self.backend.encode("a").ids
        prefix = next((processed[:i] for i in range(len(processed)) if processed[i : i + len(bare)] == bare), [])
        bos = self.backend.token_to_id(files.special_tokens.get("bos_token", ""))
        return [bos] if not prefix and files.add_bos and bos is not None else list(prefix)


def _split_pattern(added: Sequence[AddedToken]) -> re.Pattern[str] | None:
    """Return a pattern for the special tokens that are safe split points, or None if there are none.

    The library splits a text at special tokens before any other step. Tokenizing the two sides separately therefore
    gives the same ids, provided that matching the special token does not depend on the text before it.
    """
    contents = {token.content for token in added}
    # An added token that contains a special token, or overlaps its start, could be matched in its place.
    suffixes = {text[i:] for text in contents for i in range(1, len(text))}
    interiors = "\0".join(text[1:] for text in contents)
    safe = [
        token.content
        for token in added
        if token.special
        and not (token.normalized or token.lstrip or token.single_word)
        and token.content not in interiors
        and not any(token.content[:length] in suffixes for length in range(1, len(token.content) + 1))
    ]
    return re.compile(trie_pattern(safe)) if safe else None
