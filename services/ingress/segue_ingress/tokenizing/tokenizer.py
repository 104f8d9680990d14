"""A model's tokenizer and chat template, used with bounded memory and without blocking the event loop.

The model's files are untrusted, so there are two classes. Requests use a `ModelTokenizer`, which has only plain data
such as the stop ids. For any real work it sends a step, which is one function call, to a `LocalTokenizer` in a child
process (`isolated_tokenizer`).

The `tokenizers` library needs over a hundred bytes of memory per input byte. A long text is therefore encoded in pieces
of about 16,000 characters, and only until it exceeds the context:

    text      ... the quick brown| fox jumps over ...     A piece ends at a word break that no token crosses.
    piece 1   ... the quick brown
    piece 2           quick brown  fox jumps over ...     The ids of the overlap "quick brown" are dropped.

The overlap is needed because some tokenizers prepend a space to their input. A `Span` is a range of characters that is
still to be encoded, and a `Piece` is the result for the first 16,000 or so of them.

While it loads, `LocalTokenizer` also derives the stop ids, the BOS ids and the special tokens at which a text can be
split, and tests where the chat template writes stop tokens.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, NamedTuple, TypeVar, cast

from tokenizers import AddedToken

from segue.images import ImageRule, TextOnly
from segue.token_ids import TokenIds
from segue_ingress.conversation.formats import CALL_FORMATS, REASONING_FORMATS, ReasoningFormat
from segue_ingress.conversation.messages import Conversation, Message, Role, Tool, ToolCall
from segue_ingress.errors import ApiError, bad_request
from segue_ingress.limits import PromptMeter
from segue_ingress.templates.chat_template import ChatTemplate, FormatReason
from segue_ingress.templates.control_tokens import ControlTokens, trie_pattern
from segue_ingress.templates.jinja import InvalidTemplateError, TemplateRenderError
from segue_ingress.templates.model_files import BundleError, ModelFiles
from segue_ingress.tokenizing.detokenizer import TokenBytes, UnsupportedDecoderError

T = TypeVar("T")

# Some models list only EOS in their configuration, although their chat format ends a turn with one of these.
_TURN_END_TOKENS = ("<end_of_turn>", "<|im_end|>", "<|eot_id|>", "<|eom_id|>")
_MAX_BOS_IDS = 16
_TAG_BRACKETS = ("<>", "[]", "｜｜")  # The first and the last character of a tag.

_PIECE_CHARACTERS = 16_384  # A piece ends at the first safe word break after this length.
_MAX_CACHED_PIECE_CHARACTERS = _PIECE_CHARACTERS + 2_048
_MAX_PIECE_BYTES = 256 << 10  # A text that has no word break for this long is refused.
_OVERLAP_CHARACTERS = 256

_SMALL_CHARACTERS = 8_192  # The size of a small step, which is about 2 ms of encoding.
_SPAN_CHARACTERS = 64  # The fixed cost of a span equals that of encoding this many characters.
# The work of a large step. Sending one takes about ten iterations of the event loop, so it encodes several pieces.
_STEP_CHARACTERS = 131_072

# The ingress's own process compiles and matches the split pattern, so a tokenizer must not make either slow.
_MAX_SPLIT_TOKEN_CHARACTERS = 64
_MAX_SPLIT_TOKENS = 4_096
# A space after anything visible, or ASCII or CJK punctuation after a letter or digit.
_WORD_END = re.compile(r'(?<=\S) |(?<=[^\W_])[\t\r\n,.;:"<+\u3001\u3002\uff0c]')


class Piece(NamedTuple):
    """The ids that stand for `length` characters of a text."""

    ids: TokenIds
    length: int

    @property
    def is_cacheable(self) -> bool:
        """Whether the piece lies within the text that its cache key hashes, which is the default `surroundings`."""
        return self.length < _MAX_CACHED_PIECE_CHARACTERS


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

    def surroundings(self, length: int = _MAX_CACHED_PIECE_CHARACTERS) -> tuple[int, int]:
        """Return the start and end of the text on which the pieces within the next `length` characters depend.

        That is those characters and 256 more on each side, but nothing before `origin` or after `end`:

        >>> Span(origin=0, start=1_000, end=2_100).surroundings(length=1_000)
        (744, 2100)
        """
        first = self.start - _OVERLAP_CHARACTERS
        last = self.start + length + _OVERLAP_CHARACTERS
        return max(self.origin, first), min(self.end, last)


@dataclass(kw_only=True, eq=False)
class ModelTokenizer:
    """The tokenizer, chat template and stop tokens of one bundle, as requests use them.

    It holds plain data. `run` sends any work that needs the tokenizer or the template itself to a child process.

    Attributes:
        digest: A hash of `tokenizer.json`.
        vocab_size: The number of tokens.
        sampling_defaults: The sampling parameters that `generation_config.json` sets.
        token_bytes: The bytes of each token id, for detokenizing.
        tag_ids: The ids of the tokens in angle or square brackets, such as `<tool_call>`.
        template_source: The Jinja source that is used when there are tools, or None without a chat template.
        call_format: The key of `CALL_FORMATS` by which answers are parsed.
        format_reason: How `call_format` was chosen, for example "detected" in the template.
        bos_ids: The ids that begin a completion prompt.
        stop_ids: The ids that end a completion.
        chat_stop_ids: The ids that end a chat turn.
        split_pattern: Matches the special tokens before which a text can be split without changing its token ids. It is
            None if there are no such tokens.
        image_rule: The template's marker for an image and its number of tokens, or None if the model is text-only.
        text_only_reason: Why there is no `image_rule`, as a clause. It is empty if there is one.
        run_step: Implements `run`. It receives the function, its arguments and whether the step is small.
    """

    digest: bytes
    vocab_size: int
    sampling_defaults: Mapping[str, float]
    token_bytes: TokenBytes
    tag_ids: Mapping[str, int]
    template_source: str | None
    call_format: str
    format_reason: FormatReason
    bos_ids: list[int]
    stop_ids: tuple[int, ...]
    chat_stop_ids: tuple[int, ...]
    split_pattern: re.Pattern[str] | None
    image_rule: ImageRule | None
    text_only_reason: str
    run_step: Callable[[Callable[..., Any], tuple[object, ...], bool], Awaitable[Any]]

    @property
    def reasoning_format(self) -> ReasoningFormat | None:
        """The markers around the model's reasoning, or None if neither its call format nor its template has any."""
        source = self.template_source or ""
        mentioned = (markers for markers in REASONING_FORMATS if markers.start in source or markers.end in source)
        return CALL_FORMATS[self.call_format].reasoning or next(mentioned, None)

    async def run(self, step: Callable[..., T], *arguments: object, small: bool) -> T:
        """Return `step(local_tokenizer, *arguments)`, or raise its error. All of these must be picklable.

        A `small` step takes a few milliseconds, and never queues behind a large one.

        Raises:
            ApiError: 400 if the step exceeds its time or memory, 503 if the tokenizer is unavailable.
        """
        return cast(T, await self.run_step(step, arguments, small))

    async def encode(self, text: str, meter: PromptMeter | None = None) -> TokenIds:
        """Return the token ids of `text` without adding special tokens.

        Raises:
            ApiError: If `meter` rejects more tokens, or the text cannot be cut into pieces (400).
        """
        (pieces,) = await self.encode_spans(text, [Span(origin=0, start=0, end=len(text))], meter)
        return TokenIds.from_bytes(b"".join(piece.ids.data for piece in pieces))

    async def encode_spans(self, text: str, spans: Sequence[Span], meter: PromptMeter | None) -> list[list[Piece]]:
        """Return the pieces of each span. Several spans share a step, and a very long span takes several steps.

        Raises:
            ApiError: As `encode`.
        """
        pieces: list[list[Piece]] = [[] for _ in spans]
        # The text that is left of each span, with the list that receives its pieces.
        waiting = deque((span, found) for span, found in zip(spans, pieces, strict=True) if span.start < span.end)
        small = sum(span.end - span.start + _SPAN_CHARACTERS for span in spans) <= _SMALL_CHARACTERS
        while waiting:
            # Send only the text that this step can reach. Its last piece may run on past `_STEP_CHARACTERS`. Each
            # window is an excerpt of the text, and the offset in that excerpt at which the span starts.
            windows = []
            characters_left = _STEP_CHARACTERS
            for span, _ in waiting:
                first, last = span.surroundings(characters_left + _MAX_PIECE_BYTES)
                windows.append((text[first:last], span.start - first))
                characters_left -= span.end - span.start
                if characters_left <= 0:
                    break

            max_tokens = None if meter is None else meter.max_context - meter.tokens
            new_pieces = await self.run(LocalTokenizer.encode_pieces, windows, max_tokens, small=small)
            if meter is not None:
                meter.add(sum(len(piece.ids) for piece in new_pieces))

            # The pieces come in order, so each continues the first span that is not finished.
            for piece in new_pieces:
                span, found = waiting.popleft()
                found.append(piece)
                if span.start + piece.length < span.end:
                    waiting.appendleft((span.after(piece), found))
        return pieces

    async def encode_prompt(self, text: str, meter: PromptMeter | None = None) -> TokenIds:
        """Encode a completion prompt, prepending the model's BOS token unless the text already starts with it."""
        ids = await self.encode(text, meter)
        has_bos = ids[: len(self.bos_ids)] == self.bos_ids
        return ids if has_bos else TokenIds(self.bos_ids) + ids

    async def decode(self, ids: Sequence[int], *, small: bool) -> str:
        """Decode ids as the start of a text, including special tokens."""
        return await self.run(_decode, list(ids), small=small)

    async def token_strings(self, ids: Sequence[int]) -> list[str | None]:
        """Return each token as the vocabulary spells it."""
        return await self.run(_token_strings, ids, small=False)


class LocalTokenizer(ModelTokenizer):
    """A tokenizer that is loaded in this process, and runs steps directly and without limits.

    Loading takes a few seconds with a vocabulary of 262,144 tokens.

    Attributes:
        backend: The tokenizer of the `tokenizers` library.
        control_tokens: The added tokens that only the chat template may write.
        template: The chat template, if the model has one.
        roles_after_stop: Has "user" if the template writes a stop token between an answer and a user message after it,
            and "tool" if it writes one between a call and its result.
        stops_before_calls: Whether the template writes a stop token between an answer's text and its calls.

    Raises:
        BundleError: If the decoder, the vocabulary or the chat template is unusable.
    """

    def __init__(self, files: ModelFiles) -> None:
        self.backend = files.tokenizer
        self.control_tokens = ControlTokens(self.backend, (files.chat_template or "") + (files.tool_template or ""))
        added = self.backend.get_added_tokens_decoder()
        try:
            token_bytes = TokenBytes(self.backend)
            self.template = None if files.chat_template is None else ChatTemplate(files, self.control_tokens)
        except UnsupportedDecoderError as error:
            raise BundleError(str(error)) from error
        except InvalidTemplateError as error:
            raise BundleError(f"the chat template is invalid: {error}") from error
        if self.template:
            _check_renders(self.template)

        call_format = self.template.call_format if self.template else "hermes"
        turn_end_ids = {i for i, token in added.items() if token.content in _TURN_END_TOKENS and token.special}
        turn_end_ids |= {i for i, token in added.items() if token.content in CALL_FORMATS[call_format].turn_ends}
        vocabulary = self.backend.get_vocab()
        images = files.images if self.template else TextOnly("it has no chat template")
        super().__init__(
            digest=files.tokenizer_digest,
            vocab_size=len(vocabulary),
            sampling_defaults=files.sampling_defaults,
            token_bytes=token_bytes,
            tag_ids={text: i for text, i in vocabulary.items() if text[:1] + text[-1:] in _TAG_BRACKETS},
            template_source=self.template.source if self.template else None,
            call_format=call_format,
            format_reason=self.template.format_reason if self.template else "generic",
            bos_ids=self._find_bos_ids(files),
            stop_ids=tuple(sorted(files.eos_ids)),
            chat_stop_ids=tuple(sorted(files.eos_ids | turn_end_ids)),
            split_pattern=_split_pattern([added[i] for i in sorted(added)]),
            image_rule=None if isinstance(images, TextOnly) else images,
            text_only_reason=images.reason if isinstance(images, TextOnly) else "",
            run_step=self._run_here,
        )

        # `answers.match_reply` takes a stop token for the end of a rendered answer. Render some short conversations to
        # learn where this template writes one.
        call = ToolCall(id="123456789", name="probe", arguments='{"x": "probe-call"}')
        text_reply = Message("assistant", "probe-text")
        call_reply = Message("assistant", tool_calls=(call,))
        mixed_reply = Message("assistant", "probe-text", tool_calls=(call,))
        question = Message("user", "probe-next")
        result = Message("tool", "probe-next", tool_call_id=call.id)
        self.roles_after_stop: set[Role] = set()
        if all(self._probe_stop(text_reply, question, after="probe-text", before="probe-next")):
            self.roles_after_stop.add("user")
        if all(self._probe_stop(call_reply, result, after="probe-call", before="probe-next")):
            self.roles_after_stop.add("tool")
        self.stops_before_calls = any(self._probe_stop(mixed_reply, result, after="probe-text", before="probe-call"))

    def metadata(self) -> dict[str, Any]:
        """Return the plain data from which another process builds a `ModelTokenizer`."""
        return {field.name: getattr(self, field.name) for field in fields(self) if field.name != "run_step"}

    async def _run_here(self, step: Callable[..., T], arguments: tuple[object, ...], _small: bool) -> T:
        return step(self, *arguments)

    def encode_pieces(self, windows: Sequence[tuple[str, int]], max_tokens: int | None) -> list[Piece]:
        """Encode pieces in order, until one step's work is done or they exceed `max_tokens`.

        Args:
            windows: Texts, each with the position at which to begin. The text before it is only overlap.
            max_tokens: The number of tokens that still fit into the context, if that is limited.
        """
        pieces = []
        characters = 0
        tokens = 0
        for text, start in windows:
            while start < len(text):
                piece = self._encode_piece(text, start)
                pieces.append(piece)
                start += piece.length
                characters += piece.length
                tokens += len(piece.ids)
                exceeds_context = max_tokens is not None and tokens > max_tokens
                if exceeds_context or characters >= _STEP_CHARACTERS:
                    return pieces
        return pieces

    def _encode_piece(self, text: str, start: int) -> Piece:
        end = self._piece_end(text, start)
        if end - start > _MAX_PIECE_BYTES or len(text[start:end].encode(errors="surrogatepass")) > _MAX_PIECE_BYTES:
            raise bad_request(
                f"The prompt runs for about {_MAX_PIECE_BYTES} bytes or more without a word break, which is too long "
                "to tokenize. Shorten it, or send token ids.",
                code="context_length_exceeded",
            )

        overlap = text[max(0, start - _OVERLAP_CHARACTERS) : start]
        overlap_tokens = len(self.control_tokens.encode(overlap)) if overlap else 0
        ids = self.control_tokens.encode(overlap + text[start:end])
        return Piece(TokenIds(ids[overlap_tokens:]), end - start)

    def _piece_end(self, text: str, start: int) -> int:
        """Return the first safe cut after a piece's usual length, or the text's end if none is in reach."""
        position = start + _PIECE_CHARACTERS
        while match := _WORD_END.search(text, position, start + _MAX_PIECE_BYTES):
            # A cut is safe if the text after it does not change the ids before it.
            cut = match.start()
            before = text[max(0, cut - _OVERLAP_CHARACTERS) : cut]
            after = text[cut : cut + _OVERLAP_CHARACTERS]
            ids = self.control_tokens.encode(before)
            if self.control_tokens.encode(before + after)[: len(ids)] == ids:
                return cut
            position = cut + 4 * _OVERLAP_CHARACTERS  # This keeps the checks cheaper than encoding the piece.
        return len(text)

    def _probe_stop(self, reply: Message, following: Message, *, after: str, before: str) -> list[bool]:
        """Return whether the template writes a stop token between the words `after` and `before` of these messages.

        The conversation is rendered without tools and then with a tool. The list has one result for each rendering that
        the template does not refuse, so it may be empty.
        """
        if self.template is None or self.split_pattern is None:
            return [False]
        found = []
        for tools in ([], [Tool("probe")]):
            try:
                text = self.template.render(Conversation([Message("user", "?"), reply, following], tools))
            except (TemplateRenderError, ApiError):
                continue
            between = self.split_pattern.findall(text.partition(after)[2].rpartition(before)[0])
            found.append(any(self.control_tokens.ids.get(token) in self.chat_stop_ids for token in between))
        return found

    def _find_bos_ids(self, files: ModelFiles) -> list[int]:
        """Return the ids that the post-processor prepends, or the BOS token if only `add_bos_token` requests it."""
        # If "a" is [64] without special tokens and [1, 64, 2] with them, the prefix is [1].
        bare = self.backend.encode("a", add_special_tokens=False).ids
        processed = self.backend.encode("a").ids
        prefix = next((processed[:i] for i in range(len(processed)) if processed[i : i + len(bare)] == bare), [])
        bos = self.backend.token_to_id(files.special_tokens.get("bos_token", ""))
        if len(prefix) > _MAX_BOS_IDS:
            raise BundleError(f"the tokenizer prepends {len(prefix)} tokens, and the limit is {_MAX_BOS_IDS}")
        if not prefix and files.add_bos and bos is not None:
            return [bos]
        return list(prefix)


def _check_renders(template: ChatTemplate) -> None:
    """Raise `BundleError` unless the template renders one user message. Some do so only if there is a tool."""
    errors = []
    for tools in ([], [Tool("probe")]):
        try:
            template.render(Conversation([Message("user", "Hello")], tools))
            return
        except (TemplateRenderError, ApiError) as error:
            errors.append(error)
    raise BundleError(
        f"the chat template cannot render one user message ({errors[0]}); correct the workers' `chat_template` or "
        "`default_chat_template_kwargs`"
    )


def _decode(tokenizer: LocalTokenizer, ids: list[int]) -> str:
    return str(tokenizer.backend.decode(ids, skip_special_tokens=False))


def _token_strings(tokenizer: LocalTokenizer, ids: Sequence[int]) -> list[str | None]:
    return [tokenizer.backend.id_to_token(token) for token in ids]


def _split_pattern(added: Sequence[AddedToken]) -> re.Pattern[str] | None:
    """Return a pattern for the special tokens that are safe split points, or None if there are none.

    The library splits a text at special tokens before any other step. Tokenizing the two sides separately therefore
    gives the same ids, provided that matching the special token does not depend on the text before it.
    """
    safe = [token.content for token in added if _matches_in_any_context(token)][:_MAX_SPLIT_TOKENS]

    # A token is not safe after all if an excluded token can hide it from the library. For example, `<a>` is hidden by
    # `x<a>y`, which contains it, and by `x<`, which overlaps its start. A token that is excluded for this reason may in
    # turn hide others, so repeat until no more are excluded.
    #
    # Safe tokens may overlap each other, because the pattern prefers the leftmost match just as the library does.
    excluded = {token.content for token in added} - set(safe)
    while excluded:
        suffixes = {text[i:] for text in excluded for i in range(1, len(text))}
        interiors = "\0".join(text[1:] for text in excluded)
        contained = {text for text in safe if text in interiors}
        overlapped = {text for text in safe if any(text[: i + 1] in suffixes for i in range(len(text)))}
        excluded = contained | overlapped
        safe = [text for text in safe if text not in excluded]
    return re.compile(trie_pattern(safe)) if safe else None


def _matches_in_any_context(token: AddedToken) -> bool:
    """Return whether an added token is short and special, and is matched whatever text precedes it."""
    if not token.special or len(token.content) > _MAX_SPLIT_TOKEN_CHARACTERS:
        return False
    if token.normalized or token.lstrip or token.single_word:
        return False
    return not re.match(r"[\w\s]", token.content)  # The token before it may strip spaces, or need a word's end.
