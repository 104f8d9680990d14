"""Cut a rendered prompt into segments, and join their cached ids.

A *segment* runs from one match of `split_pattern` to the next. The tokenizer treats each on its own, so its ids are the
same wherever it stands. An image's reference is a segment too, whose ids are the image's run. The token cache holds
three kinds of `Piece`:

- A segment, under the digest of its text.
- A piece of a long segment, under the digest of the text around it. Such a segment may grow from step to step, for
  example if the template has no special tokens.
- The model's own ids for the segments of an answer, under the digest of the whole prompt up to the answer's end. They
  take precedence, because the workers hold their KV cache (`chat_prompt`).
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import accumulate, islice, pairwise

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
        text: The rendered prompt, with its marks.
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
        bounds = [0, *filter(None, map(re.Match.start, matches)), len(text)]
        if images:
            bounds = sorted({*bounds, *(edge for match in REFERENCE.finditer(text) for edge in match.span())})
        digests = [text_digest(text[start:end]) for start, end in pairwise(bounds)]
        prefixes = list(accumulate(digests, link, initial=link(b"", tokenizer_digest)))
        return cls(text, bounds, digests, prefixes, {text_digest(reference(image)): image for image in images})

    def prefix_digest(self, length: int) -> bytes:
        """Return the last of the `prefixes` of an earlier prompt that consisted of the first `length` characters."""
        index = max(bisect_left(self.bounds, length) - 1, 0)
        return link(self.prefixes[index], text_digest(self.text[self.bounds[index] : length]))


@dataclass(frozen=True)
class JoinedIds:
    """The ids of a text, and the positions in them at which the last answer ends and the last segment starts."""

    ids: TokenIds
    answer_end: int
    last_start: int


def text_digest(text: str) -> bytes:
    """Hash a text, including its marks."""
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
    text = segments.text
    bounds = segments.bounds
    table = cache.table(scope)
    # The text is walked from its end, where the keys of answers are. Its start is thus evicted last.
    parts: list[bytes] = []
    missing: list[tuple[int, int]] = []  # The index of a part, and that of its segment.
    new_images: list[tuple[int, int]] = []
    after_answer = None
    index = len(segments.digests)
    while index:
        if parts and (answer := answers.get(index) or table.get(segments.prefixes[index], Piece)):
            after_answer = after_answer or len(parts)
            parts.append(answer.ids.data)
            index = bisect_left(bounds, bounds[index] - answer.length)
            continue
        index -= 1
        piece = table.get(digest := segments.digests[index], Piece)
        if piece is None:
            (new_images if digest in segments.images else missing).append((len(parts), index))
        parts.append(piece.ids.data if piece else b"")
    if meter is not None:
        meter.add(_count_ids(parts))

    for part, index in new_images:
        if tokenizer.image_rule is None:
            raise unavailable("The model's workers were replaced by ones that take only text: retry the request.")
        run = _image_run(tokenizer.image_rule, segments.images[segments.digests[index]], meter)
        cache.put(scope, segments.digests[index], Piece(run, bounds[index + 1] - bounds[index]))
        parts[part] = run.data

    missing.reverse()
    known = [_known_pieces(table, text, Span(bounds[i], bounds[i], bounds[i + 1]), meter) for _, i in missing]
    encoded = await tokenizer.encode_spans(text, [rest for _, rest in known], meter)
    for (part, index), (pieces, rest), more in zip(missing, known, encoded, strict=True):
        parts[part] = b"".join(piece.ids.data for piece in pieces + more)
        if len(pieces + more) < 2 or not _put_pieces(cache, scope, text, rest, more):
            cache.put(scope, segments.digests[index], Piece(TokenIds.from_bytes(parts[part]), rest.end - rest.origin))

    ids = TokenIds.from_bytes(b"".join(reversed(parts)))
    answer_end = len(ids) - _count_ids(parts[:after_answer])
    return JoinedIds(ids, answer_end, len(ids) - _count_ids(parts[:1]))


def _image_run(rule: ImageRule, image: Image, meter: PromptMeter | None) -> TokenIds:
    length = rule.tokens(image.width, image.height)
    if meter is not None:
        meter.add(length)
    try:
        return TokenIds(image.run(length))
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
    """Cache the pieces of a span. Return False at one that cannot be found again, for lack of an early word break."""
    for piece in pieces:
        if not piece.is_usual:
            return False
        cache.put(scope, _piece_key(text, span), piece)
        span = span.after(piece)
    return True


def _piece_key(text: str, span: Span) -> bytes:
    first, last = span.surroundings()
    return text_digest(text[first:last]) + (span.start - first).to_bytes(2)


def _count_ids(parts: Iterable[bytes]) -> int:
    return sum(map(len, parts)) // TOKEN_BYTES
