"""Split a rendered prompt into segments at special tokens, and tokenize only the segments that are not cached.

A tokenizer never merges across a special token, so a segment has the same ids wherever it stands. A conversation's
second request repeats most segments of the first:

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

    >>> second.digest_as_prompt(len(first.text)) == first.prefix_digests[-1]
    True

An image is a segment too: the text has a short reference to it, and its ids are `Image.placeholder_ids`.

The token cache holds three kinds of `Piece`:

1. A whole segment. The key is the digest of its text, because a segment may recur anywhere.
2. About 16,000 characters of a longer segment (`pieces`). The key is the digest of the text in and around the piece.
   This serves templates without special tokens, whose only segment grows with every request.
3. An answer, which is a run of whole segments that ends with ids that the model generated, such as `<model>Hello`. The
   key is the chained digest of all text up to its end. The workers hold the KV cache of these ids, so an answer takes
   precedence over the other two kinds. Using its ids in place of the tokenizer's is called splicing.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import accumulate, islice, pairwise
from types import MappingProxyType
from typing import NamedTuple

from segue.image_rules import ImageRule
from segue.images import Image
from segue.token_ids import TOKEN_BYTES, TokenIds
from segue_ingress.errors import bad_request, unavailable
from segue_ingress.limits import PromptMeter
from segue_ingress.templates.images import REFERENCE, reference
from segue_ingress.tokenizing.pieces import Piece, Span
from segue_ingress.tokenizing.token_cache import CacheScope, ScopeTable, TokenCache
from segue_ingress.tokenizing.tokenizer import ModelTokenizer

_MAX_SEGMENTS = 1 << 14  # Lookups run on the event loop. The rest of a text becomes one long segment.


@dataclass(frozen=True)
class Segments:
    """A text and its segments.

    Attributes:
        text: The rendered prompt. Control tokens that a client wrote are escaped in it (`templates.control_tokens`).
        bounds: The position at which each segment starts, and then the text's length. Segment `i` is therefore
            `text[bounds[i] : bounds[i + 1]]`.
        digests: The digest of each segment.
        prefix_digests: For each of `bounds`, a digest of the tokenizer and of all text before it.
        images: The images, by the digests of their segments.
    """

    text: str
    bounds: list[int]
    digests: list[bytes]
    prefix_digests: list[bytes]
    images: dict[bytes, Image]

    @classmethod
    def split(
        cls, text: str, pattern: re.Pattern[str] | None, tokenizer_digest: bytes, images: Sequence[Image] = ()
    ) -> Segments:
        """Cut `text` before each match of a tokenizer's `split_pattern`, and around the references to `images`."""
        matches = islice(pattern.finditer(text), _MAX_SEGMENTS) if pattern else ()
        starts = map(re.Match.start, matches)
        later_starts = filter(None, starts)  # This drops a match at 0, which would give an empty segment.
        bounds = [0, *later_starts, len(text)]
        if images:
            image_edges = (edge for match in REFERENCE.finditer(text) for edge in match.span())
            bounds = sorted({*bounds, *image_edges})

        digests = [text_digest(text[start:end]) for start, end in pairwise(bounds)]
        prefix_digests = list(accumulate(digests, chain_digest, initial=chain_digest(b"", tokenizer_digest)))
        images_by_digest = {text_digest(reference(image)): image for image in images}
        return cls(text, bounds, digests, prefix_digests, images_by_digest)

    def span(self, index: int) -> Span:
        """Return the span of a whole segment. The tokenizer treats `origin` as the beginning of the text."""
        start = self.bounds[index]
        return Span(origin=start, start=start, end=self.bounds[index + 1])

    def digest_as_prompt(self, length: int) -> bytes:
        """Return the digest that the first `length` characters had when they were a whole prompt."""
        # That prompt had the same segments, except that its last one, at `index`, ended at `length`.
        index = max(bisect_left(self.bounds, length) - 1, 0)
        return chain_digest(self.prefix_digests[index], text_digest(self.text[self.bounds[index] : length]))


@dataclass(frozen=True)
class JoinedIds:
    """The ids of a text.

    Attributes:
        ids: All ids.
        spliced_tokens: The number of ids up to the end of the last answer that has the model's own ids, or 0.
        last_segment_start: The index of the last segment's first id.
    """

    ids: TokenIds
    spliced_tokens: int
    last_segment_start: int


class _Lookup(NamedTuple):
    """The ids of a text that are known without tokenizing.

    Attributes:
        packed_ids: For each segment, its ids as bytes. An answer has all of its ids in the entry of its last segment.
            The entries of its other segments stay empty. Those of missing segments are empty until they are filled in.
        missing_texts: The indexes of the segments that must be tokenized, in the order of the text.
        missing_images: The indexes of the images whose ids must be computed, from the last to the first.
        spliced_segments: The number of segments up to the end of the last answer, which is 0 if there is no answer.
    """

    packed_ids: list[bytes]
    missing_texts: list[int]
    missing_images: list[int]
    spliced_segments: int


class _CachedStart(NamedTuple):
    """The cached pieces with which a missing segment begins, often none, and the span that is left to tokenize."""

    segment_index: int
    pieces: list[Piece]
    rest: Span


def text_digest(text: str) -> bytes:
    """Hash a text, including the lone surrogates that escape control tokens."""
    return blake2b(text.encode("utf-8", "surrogatepass"), digest_size=16).digest()


def chain_digest(prefix: bytes, digest: bytes) -> bytes:
    """Extend a chain of digests. The result is longer than the key of a segment or piece, so it never equals one."""
    return blake2b(prefix + digest, digest_size=24).digest()


async def encode_segments(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    segments: Segments,
    answers: Mapping[int, Piece],
    meter: PromptMeter | None,
    encoded: Mapping[int, Piece] = MappingProxyType({}),
) -> JoinedIds:
    """Return the ids of a text. Only the text that is neither in the cache nor in `answers` is tokenized.

    Args:
        cache: The cache, which receives the new ids.
        scope: The tenant's partition of the cache.
        segments: The text.
        answers: Answers that the caller has found, by the index in `segments.bounds` at which each ends.
        meter: Counts the ids as they are found, and raises an error as soon as they exceed the model's context.
        encoded: Segments that the caller has just tokenized, by their index.

    Raises:
        ApiError: As `ModelTokenizer.encode_spans`.
    """
    # 1. Take the answers and the whole segments that are cached or in `encoded`.
    table = cache.table(scope)
    lookup = _look_up(table, segments, answers)
    packed_ids = lookup.packed_ids
    missing_texts = []
    for index in lookup.missing_texts:
        if index in encoded:
            cache.put(scope, segments.digests[index], encoded[index])
            packed_ids[index] = encoded[index].ids.data
        else:
            missing_texts.append(index)
    if meter is not None:
        meter.add(_count_ids(packed_ids))

    # 2. Compute the ids of the missing images.
    for index in lookup.missing_images:
        if tokenizer.image_rule is None:
            raise unavailable("The model's workers were replaced by ones that take only text: retry the request.")
        digest = segments.digests[index]
        image_ids = _image_ids(tokenizer.image_rule, segments.images[digest], meter)
        span = segments.span(index)
        cache.put(scope, digest, Piece(image_ids, length=span.end - span.start))
        packed_ids[index] = image_ids.data

    # 3. A missing segment that is long may still begin with cached pieces. Tokenize the rest of each missing segment.
    starts = [_cached_start(table, segments, index, meter) for index in missing_texts]
    pieces_per_span = await tokenizer.encode_spans(segments.text, [start.rest for start in starts], meter)

    # 4. Cache a segment piece by piece if it has several and all are cacheable, and otherwise as a whole.
    for start, new_pieces in zip(starts, pieces_per_span, strict=True):
        index = start.segment_index
        pieces = start.pieces + new_pieces
        packed_ids[index] = b"".join(piece.ids.data for piece in pieces)
        is_cached_in_pieces = False
        if len(pieces) > 1:
            is_cached_in_pieces = _put_pieces(cache, scope, segments.text, start.rest, new_pieces)
        if not is_cached_in_pieces:
            length = segments.bounds[index + 1] - segments.bounds[index]
            cache.put(scope, segments.digests[index], Piece(TokenIds.from_bytes(packed_ids[index]), length))

    ids = TokenIds.from_bytes(b"".join(packed_ids))
    ids_after_answer = _count_ids(packed_ids[lookup.spliced_segments :])
    ids_of_last_segment = _count_ids(packed_ids[-1:])
    return JoinedIds(ids, spliced_tokens=len(ids) - ids_after_answer, last_segment_start=len(ids) - ids_of_last_segment)


def _look_up(table: ScopeTable, segments: Segments, answers: Mapping[int, Piece]) -> _Lookup:
    """Collect the ids that are in the cache or in `answers`.

    The text is walked backwards, because an answer is keyed by its end and may cover several segments. Each hit marks
    its entry as recently used, so this order also makes the cache evict the start of the text last.
    """
    bounds = segments.bounds
    segment_count = len(segments.digests)
    packed_ids = [b""] * segment_count
    missing_texts: list[int] = []
    missing_images: list[int] = []
    spliced_segments = 0

    index = segment_count  # The segments before this index have not been looked up yet.
    while index > 0:
        # Look for an answer that ends at `bounds[index]`. No answer may cover the last segment, because the caller
        # needs to know where that segment's ids begin in order to cache the coming answer.
        if index < segment_count:
            answer = answers.get(index) or table.get(segments.prefix_digests[index], Piece)
            if answer is not None:
                spliced_segments = max(spliced_segments, index)
                packed_ids[index - 1] = answer.ids.data
                index = bisect_left(bounds, bounds[index] - answer.length)  # The first segment that it covers.
                continue

        # Otherwise look for the single segment that ends there.
        index -= 1
        digest = segments.digests[index]
        piece = table.get(digest, Piece)
        if piece is not None:
            packed_ids[index] = piece.ids.data
        elif digest in segments.images:
            missing_images.append(index)
        else:
            missing_texts.append(index)
    return _Lookup(packed_ids, missing_texts[::-1], missing_images, spliced_segments)


def _image_ids(rule: ImageRule, image: Image, meter: PromptMeter | None) -> TokenIds:
    length = rule.tokens(image.width, image.height)
    if meter is not None:
        meter.add(length)
    try:
        return TokenIds(image.placeholder_ids(length))
    except ValueError as error:
        raise bad_request(f"The model cannot show an image of this size: {error}.", code="invalid_value") from None


def _cached_start(table: ScopeTable, segments: Segments, index: int, meter: PromptMeter | None) -> _CachedStart:
    """Look up the pieces of a segment from its start until one is missing, and add their ids to `meter`."""
    pieces = []
    span = segments.span(index)
    while span.start < span.end:
        piece = table.get(_piece_key(segments.text, span), Piece)
        if piece is None:
            break
        if meter is not None:
            meter.add(len(piece.ids))
        pieces.append(piece)
        span = span.after(piece)
    return _CachedStart(index, pieces, rest=span)


def _put_pieces(cache: TokenCache, scope: CacheScope, text: str, span: Span, pieces: Iterable[Piece]) -> bool:
    """Cache the consecutive pieces of a span, and return whether all were cached.

    This stops at a piece that is longer than the text that `_piece_key` hashes, since its key would not determine it.
    """
    for piece in pieces:
        if not piece.is_cacheable:
            return False
        cache.put(scope, _piece_key(text, span), piece)
        span = span.after(piece)
    return True


def _piece_key(text: str, span: Span) -> bytes:
    """Return the key of the piece that begins a span. It can be computed without knowing where that piece ends.

    A piece ends at a word break after about 16,000 characters, and is cacheable if it ends within about 18,000.
    `surroundings` is all text that can affect such a piece: those 18,000 characters, and a small margin on both sides.
    The key is the digest of that text, and the piece's offset in it.
    """
    first, last = span.surroundings()
    return text_digest(text[first:last]) + (span.start - first).to_bytes(2)


def _count_ids(packed_ids: Iterable[bytes]) -> int:
    return sum(map(len, packed_ids)) // TOKEN_BYTES
