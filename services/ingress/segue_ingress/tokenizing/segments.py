"""Split a rendered prompt into segments at special tokens, and tokenize only the segments that are not cached.

A tokenizer never merges across a special token, so a segment has the same ids wherever it stands. `chat_prompt` uses
this for every chat. A conversation's second request repeats most segments of the first:

    >>> special = re.compile("<user>|<model>")
    >>> first = Segments.split("<user>Hi<model>", special, tokenizer_digest=b"")
    >>> second = Segments.split("<user>Hi<model>Hello<user>Bye<model>", special, tokenizer_digest=b"")
    >>> second.bounds
    [0, 8, 20, 29, 36]
    >>> for (start, end), digest in zip(pairwise(second.bounds), second.digests):
    ...     print(second.text[start:end], "is cached" if digest in first.digests else "is new")
    <user>Hi is cached
    <model>Hello is new
    <user>Bye is new
    <model> is cached

Chained digests identify whole prefixes. They show that the second prompt continues the first, so that the ids which the
model generated for "Hello" may be used instead of the tokenizer's:

    >>> second.prefix_digest(len(first.text)) == first.prefixes[-1]
    True

An image is a segment too: the text has a short reference to it, and its ids are `Image.placeholder_ids`.

A `Piece` is some ids with the length of their text. The token cache holds three kinds:

    Ids of                   Key                                   Why
    a segment                the digest of its text                It may recur anywhere.
    part of a long segment   the digest of the text around it      A template without special tokens has one segment,
                                                                   which grows with every request.
    a generated answer       the digest of the prefix to its end   The workers hold the KV cache of these ids, so they
                                                                   take precedence.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import accumulate, islice, pairwise
from typing import NamedTuple

from segue.images import Image, ImageRule
from segue.token_ids import TOKEN_BYTES, TokenIds
from segue_ingress.errors import bad_request, unavailable
from segue_ingress.limits import PromptMeter
from segue_ingress.templates.images import REFERENCE, reference
from segue_ingress.tokenizing.token_cache import CacheScope, ScopeTable, TokenCache
from segue_ingress.tokenizing.tokenizer import ModelTokenizer, Piece, Span

_MAX_SEGMENTS = 1 << 14  # Lookups run on the event loop. The rest of a text becomes one long segment.


@dataclass(frozen=True)
class Segments:
    """A text and its segments.

    Attributes:
        text: The rendered prompt. Control tokens that a client wrote are escaped in it (`templates.control_tokens`).
        bounds: The position at which each segment starts, and then the text's length.
        digests: The digest of each segment.
        prefixes: For each of `bounds`, a digest of the tokenizer and of all text before it.
        images: The images, by the digests of their segments.
    """

    text: str
    bounds: list[int]
    digests: list[bytes]
    prefixes: list[bytes]
    images: dict[bytes, Image]

    @classmethod
    def split(
        cls, text: str, pattern: re.Pattern[str] | None, tokenizer_digest: bytes, images: Sequence[Image] = ()
    ) -> Segments:
        """Cut `text` before each match of a tokenizer's `split_pattern`, and around the references to `images`."""
        matches = islice(pattern.finditer(text), _MAX_SEGMENTS) if pattern else ()
        starts = filter(None, map(re.Match.start, matches))  # A match at 0 would give an empty segment.
        bounds = [0, *starts, len(text)]
        if images:
            image_edges = (edge for match in REFERENCE.finditer(text) for edge in match.span())
            bounds = sorted({*bounds, *image_edges})

        digests = [text_digest(text[start:end]) for start, end in pairwise(bounds)]
        prefixes = list(accumulate(digests, link, initial=link(b"", tokenizer_digest)))
        images_by_digest = {text_digest(reference(image)): image for image in images}
        return cls(text, bounds, digests, prefixes, images_by_digest)

    def span(self, index: int) -> Span:
        """Return the characters of a segment."""
        start = self.bounds[index]
        return Span(start, start, self.bounds[index + 1])

    def prefix_digest(self, length: int) -> bytes:
        """Return the digest that the first `length` characters had when they were a whole prompt."""
        index = max(bisect_left(self.bounds, length) - 1, 0)
        return link(self.prefixes[index], text_digest(self.text[self.bounds[index] : length]))


@dataclass(frozen=True)
class JoinedIds:
    """The ids of a text.

    Attributes:
        ids: All ids.
        answer_end: The number of ids up to the end of the last answer that has the model's own ids, or 0.
        last_start: The index of the last segment's first id.
    """

    ids: TokenIds
    answer_end: int
    last_start: int


class _Gap(NamedTuple):
    """A segment that is not cached, by its indexes in `_Lookup.parts` and in `Segments.digests`."""

    part: int
    segment: int


class _Lookup(NamedTuple):
    """The cached ids of a text. The lists run backwards, from the end of the text.

    Attributes:
        parts: The packed ids of each segment or answer. A gap is empty until it is filled.
        text_gaps: The text that must be tokenized.
        image_gaps: The images whose ids must be computed.
        parts_after_answer: The number of parts that follow the last answer, which is all of them if there is none.
    """

    parts: list[bytes]
    text_gaps: list[_Gap]
    image_gaps: list[_Gap]
    parts_after_answer: int


def text_digest(text: str) -> bytes:
    """Hash a text, including the lone surrogates that escape control tokens."""
    return blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).digest()


def link(prefix: bytes, digest: bytes) -> bytes:
    """Extend a chain of digests. The result is longer than the key of a segment or piece, so it never equals one."""
    return blake2b(prefix + digest, digest_size=24).digest()


async def encode_segments(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    segments: Segments,
    answers: Mapping[int, Piece],
    meter: PromptMeter | None,
) -> JoinedIds:
    """Return the ids of a text. Only the parts that are neither in the cache nor in `answers` are tokenized.

    Args:
        tokenizer: The model's tokenizer.
        cache: The cache, which receives the new ids.
        scope: The tenant's partition of the cache.
        segments: The text.
        answers: The model's own ids, by the index of the bound at which they end.
        meter: Counts the ids before they are joined.

    Raises:
        ApiError: As `ModelTokenizer.encode`.
    """
    table = cache.table(scope)
    lookup = _look_up(table, segments, answers)
    parts = lookup.parts
    if meter is not None:
        meter.add(_count_ids(parts))

    for gap in lookup.image_gaps:
        if tokenizer.image_rule is None:
            raise unavailable("The model's workers were replaced by ones that take only text: retry the request.")
        digest = segments.digests[gap.segment]
        image_ids = _image_ids(tokenizer.image_rule, segments.images[digest], meter)
        span = segments.span(gap.segment)
        cache.put(scope, digest, Piece(image_ids, length=span.end - span.start))
        parts[gap.part] = image_ids.data

    # A long segment may begin with cached pieces. The rest of all gaps is tokenized together.
    gaps = lookup.text_gaps[::-1]
    known = [_known_pieces(table, segments.text, segments.span(gap.segment), meter) for gap in gaps]
    encoded = await tokenizer.encode_spans(segments.text, [rest for _, rest in known], meter)
    for gap, (cached_pieces, rest), new_pieces in zip(gaps, known, encoded, strict=True):
        pieces = cached_pieces + new_pieces
        parts[gap.part] = b"".join(piece.ids.data for piece in pieces)
        is_cached_in_pieces = len(pieces) > 1 and _put_pieces(cache, scope, segments.text, rest, new_pieces)
        if not is_cached_in_pieces:
            whole = Piece(TokenIds.from_bytes(parts[gap.part]), length=rest.end - rest.origin)
            cache.put(scope, segments.digests[gap.segment], whole)

    ids = TokenIds.from_bytes(b"".join(reversed(parts)))
    return JoinedIds(
        ids,
        answer_end=len(ids) - _count_ids(parts[: lookup.parts_after_answer]),
        last_start=len(ids) - _count_ids(parts[:1]),
    )


def _look_up(table: ScopeTable, segments: Segments, answers: Mapping[int, Piece]) -> _Lookup:
    """Collect the ids that are in the cache or in `answers`.

    The text is walked backwards, because an answer is keyed by its end and may cover several segments. This also makes
    the start of the text the most recently used, so it is evicted last.
    """
    bounds = segments.bounds
    parts: list[bytes] = []
    text_gaps: list[_Gap] = []
    image_gaps: list[_Gap] = []
    parts_after_answer = 0
    index = len(segments.digests)  # The bound at which the next part ends.
    while index:
        # The last segment is never taken from an answer, because the next answer is cached together with it.
        if parts:
            answer = answers.get(index) or table.get(segments.prefixes[index], Piece)
            if answer:
                parts_after_answer = parts_after_answer or len(parts)
                parts.append(answer.ids.data)
                index = bisect_left(bounds, bounds[index] - answer.length)
                continue

        index -= 1
        digest = segments.digests[index]
        piece = table.get(digest, Piece)
        if piece is not None:
            parts.append(piece.ids.data)
            continue
        gaps = image_gaps if digest in segments.images else text_gaps
        gaps.append(_Gap(len(parts), index))
        parts.append(b"")
    return _Lookup(parts, text_gaps, image_gaps, parts_after_answer or len(parts))


def _image_ids(rule: ImageRule, image: Image, meter: PromptMeter | None) -> TokenIds:
    length = rule.tokens(image.width, image.height)
    if meter is not None:
        meter.add(length)
    try:
        return TokenIds(image.placeholder_ids(length))
    except ValueError as error:
        raise bad_request(f"The model cannot show an image of this size: {error}.", code="invalid_value") from None


def _known_pieces(table: ScopeTable, text: str, span: Span, meter: PromptMeter | None) -> tuple[list[Piece], Span]:
    """Return the cached pieces with which a segment begins, and the rest of it."""
    pieces = []
    while span.start < span.end and (piece := table.get(_piece_key(text, span), Piece)):
        if meter is not None:
            meter.add(len(piece.ids))
        pieces.append(piece)
        span = span.after(piece)
    return pieces, span


def _put_pieces(cache: TokenCache, scope: CacheScope, text: str, span: Span, pieces: Iterable[Piece]) -> bool:
    """Cache the pieces of a span. Stop and return False at a piece that is too long for its key to cover it."""
    for piece in pieces:
        if not piece.is_cacheable:
            return False
        cache.put(scope, _piece_key(text, span), piece)
        span = span.after(piece)
    return True


def _piece_key(text: str, span: Span) -> bytes:
    """Return the key of the piece that begins a span: the digest of the text around it, and its offset in that text."""
    first, last = span.surroundings()
    return text_digest(text[first:last]) + (span.start - first).to_bytes(2)


def _count_ids(parts: Iterable[bytes]) -> int:
    return sum(map(len, parts)) // TOKEN_BYTES
