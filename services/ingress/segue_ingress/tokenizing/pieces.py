"""Encode a long text in pieces, whose ids together are those of the whole text.

The `tokenizers` library needs over a hundred bytes of memory per input byte. A long text is therefore encoded in pieces
of about 16,000 characters, and only until it exceeds the context:

    text      ... the quick brown| fox jumps over ...     A piece ends at a word break that no token crosses.
    piece 1   ... the quick brown
    piece 2           quick brown  fox jumps over ...     The ids of the overlap "quick brown" are dropped.

The overlap is needed because some tokenizers prepend a space to their input.

The tokenizer runs in a child process, so `ModelTokenizer.encode_spans` repeats the following until no text is left:

1. The ingress's process has a `Span` for each range of the text that is still to be encoded.
2. `next_excerpts` copies the text for one batch out of the first spans, and these excerpts are sent to the child.
3. There, `encode_batch` turns them into `Piece`s. A batch has about 131,000 characters, which is eight full pieces.

Callers may keep pieces in the token cache, so that a later request with the same text need not encode it again. The
cache key must be known before the piece's end is. It therefore hashes a fixed length of text from the piece's start,
with the overlap on each side. A piece that turns out to be longer than that cannot be cached.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from segue.token_ids import TokenIds
from segue_ingress.errors import bad_request

_PIECE_CHARACTERS = 16_384  # A piece ends at the first safe word break after this length.
_MAX_PIECE_BYTES = 256 << 10  # A text that has no safe word break in this many bytes of UTF-8 is refused.
_MAX_PIECE_CHARACTERS = _MAX_PIECE_BYTES  # This follows, because a character has at least one byte.
_OVERLAP_CHARACTERS = 256  # Text that is farther than this from a word break is assumed not to affect the tokens there.

# The length that a cache key hashes. It leaves a piece 2,048 characters in which to find its word break.
_KEYED_CHARACTERS = _PIECE_CHARACTERS + 2_048
# Sending a batch to the child takes about ten iterations of the event loop, so a batch has several pieces.
_BATCH_CHARACTERS = 131_072

# A space after anything visible, or ASCII or CJK punctuation after a letter or digit.
_WORD_END = re.compile(r'(?<=\S) |(?<=[^\W_])[\t\r\n,.;:"<+\u3001\u3002\uff0c]')

Encode = Callable[[str], list[int]]
"""Returns the token ids of a text, without adding special tokens."""

Excerpt = tuple[str, int]
"""A part of a text, and the position in it at which encoding begins. The characters before that are only overlap."""


class Piece(NamedTuple):
    """The ids that stand for `length` characters of a text."""

    ids: TokenIds
    length: int

    @property
    def is_cacheable(self) -> bool:
        """Whether the piece ends within the text that its cache key hashes."""
        return self.length < _KEYED_CHARACTERS


class Span(NamedTuple):
    """The characters from `start` to `end` of a text, which are still to be encoded.

    The text is tokenized as if it began at `origin`. A new span has `origin == start`. As pieces are encoded, `start`
    advances and `origin` stays, so the text between the two can serve as overlap.
    """

    origin: int
    start: int
    end: int

    def after(self, piece: Piece) -> Span:
        """Return the rest of the span after its first piece."""
        return Span(self.origin, self.start + piece.length, self.end)

    def surroundings(self, length: int = _KEYED_CHARACTERS) -> tuple[int, int]:
        """Return the range of the next `length` characters and the overlap on each side, within `origin` and `end`.

        No other text affects the pieces among those characters. The default is the range that a cache key hashes.
        Here the range begins at 1,000 - 256, and would end at 2,000 + 256 if the span were that long:

        >>> Span(origin=0, start=1_000, end=2_100).surroundings(length=1_000)
        (744, 2100)
        """
        first = self.start - _OVERLAP_CHARACTERS
        last = self.start + length + _OVERLAP_CHARACTERS
        return max(self.origin, first), min(self.end, last)


def next_excerpts(text: str, spans: Iterable[Span]) -> list[Excerpt]:
    """Return an excerpt of each of the first spans, with all the text that one `encode_batch` can reach."""
    excerpts = []
    characters_left = _BATCH_CHARACTERS
    for span in spans:
        # The batch's last piece may begin just before `characters_left` runs out, and have the maximum length.
        first, last = span.surroundings(characters_left + _MAX_PIECE_CHARACTERS)
        excerpts.append((text[first:last], span.start - first))
        characters_left -= span.end - span.start
        if characters_left <= 0:
            break
    return excerpts


def encode_batch(encode: Encode, excerpts: Sequence[Excerpt], max_tokens: int | None) -> list[Piece]:
    """Encode the excerpts' pieces in order, until the batch is full or has more than `max_tokens`.

    Raises:
        ApiError: 400 if a piece would exceed `_MAX_PIECE_BYTES`.
    """
    pieces = []
    characters = 0
    tokens = 0
    for text, start in excerpts:
        while start < len(text):
            piece = _encode_piece(encode, text, start)
            pieces.append(piece)
            start += piece.length
            characters += piece.length
            tokens += len(piece.ids)
            exceeds_context = max_tokens is not None and tokens > max_tokens
            if exceeds_context or characters >= _BATCH_CHARACTERS:
                return pieces
    return pieces


def _encode_piece(encode: Encode, text: str, start: int) -> Piece:
    end = _piece_end(encode, text, start)
    if end - start > _MAX_PIECE_CHARACTERS or len(text[start:end].encode(errors="surrogatepass")) > _MAX_PIECE_BYTES:
        raise bad_request(
            f"The prompt runs for about {_MAX_PIECE_BYTES} bytes or more without a word break, which is too long "
            "to tokenize. Shorten it, or send token ids.",
            code="context_length_exceeded",
        )

    overlap = text[max(0, start - _OVERLAP_CHARACTERS) : start]
    overlap_tokens = len(encode(overlap)) if overlap else 0
    ids = encode(overlap + text[start:end])
    return Piece(TokenIds(ids[overlap_tokens:]), end - start)


def _piece_end(encode: Encode, text: str, start: int) -> int:
    """Return the first safe word break after a piece's usual length, or the text's end if none is in reach."""
    position = start + _PIECE_CHARACTERS
    while match := _WORD_END.search(text, position, start + _MAX_PIECE_CHARACTERS):
        # A word break is safe if the text after it does not change the ids before it.
        cut = match.start()
        before = text[max(0, cut - _OVERLAP_CHARACTERS) : cut]
        after = text[cut : cut + _OVERLAP_CHARACTERS]
        ids = encode(before)
        if encode(before + after)[: len(ids)] == ids:
            return cut
        # This check has encoded three times the overlap. Skipping more than that keeps checks cheaper than the piece.
        position = cut + 4 * _OVERLAP_CHARACTERS
    return len(text)
