"""A model's tokenizer and chat template, used with bounded memory and without blocking the event loop.

The model's files are untrusted, so there are two classes. Requests use a `ModelTokenizer`, which has only plain data
such as the stop ids. For any real work it sends a step to a `LocalTokenizer` in a child process (`isolated_tokenizer`).
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, cast

from segue.image_rules import ImageRule, TextOnly
from segue.token_ids import TokenIds
from segue_ingress.conversation.formats import CALL_FORMATS, REASONING_FORMATS, ReasoningFormat
from segue_ingress.conversation.messages import Conversation, Message, Role, Tool
from segue_ingress.errors import ApiError
from segue_ingress.limits import PromptMeter
from segue_ingress.templates.chat_template import ChatTemplate, FormatReason
from segue_ingress.templates.control_tokens import ControlTokens
from segue_ingress.templates.jinja import InvalidTemplateError, TemplateRenderError
from segue_ingress.templates.model_files import BundleError, ModelFiles
from segue_ingress.templates.validity import PROBE_QUESTION, check_shows_question
from segue_ingress.tokenizing.detokenizer import TokenBytes, UnsupportedDecoderError
from segue_ingress.tokenizing.pieces import Excerpt, Piece, Span, encode_batch, next_excerpts
from segue_ingress.tokenizing.reasoning_probe import ends_reasoning_with_line_break
from segue_ingress.tokenizing.split_tokens import compile_split_pattern
from segue_ingress.tokenizing.stop_probes import StopProbe

# Some models list only EOS in their configuration, although their chat format ends a turn with one of these.
_TURN_END_TOKENS = ("<end_of_turn>", "<|im_end|>", "<|eot_id|>", "<|eom_id|>")
_MAX_BOS_IDS = 16
# The first and the last character of a tag. The full-width bars (U+FF5C) are those of DeepSeek's `｜DSML｜`.
_TAG_BRACKETS = ("<>", "[]", "｜｜")

SMALL_ENCODING_CHARACTERS = 8_192  # Encoding this many takes about 2 ms, and still counts as a small step.
_SPAN_COST_CHARACTERS = 64  # The fixed cost of a span equals that of encoding this many characters.


@dataclass(kw_only=True, eq=False)
class ModelTokenizer:
    """The tokenizer, chat template and stop tokens of one bundle, as requests use them.

    It holds plain data. `run` sends any work that needs the tokenizer or the template itself to a child process.

    Attributes:
        digest: A hash of `tokenizer.json`.
        vocab_size: The number of tokens.
        sampling_defaults: The sampling parameters that `generation_config.json` sets.
        force_include_usage: Whether the operator wants the usage so far in every chunk of a stream.
        token_bytes: The bytes of each token id, for detokenizing.
        tag_ids: The ids of the tokens in angle brackets, square brackets or full-width bars, such as `<tool_call>`.
        template_source: The Jinja source that is used when there are tools, or None without a chat template.
        call_format: The key of `CALL_FORMATS` by which answers are parsed.
        format_reason: How `call_format` was chosen, for example "detected" in the template.
        line_break_ends_reasoning: Whether the model writes a line break before the marker that ends its reasoning.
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
    force_include_usage: bool
    token_bytes: TokenBytes
    tag_ids: Mapping[str, int]
    template_source: str | None
    call_format: str
    format_reason: FormatReason
    line_break_ends_reasoning: bool = False
    bos_ids: list[int]
    stop_ids: tuple[int, ...]
    chat_stop_ids: tuple[int, ...]
    split_pattern: re.Pattern[str] | None
    image_rule: ImageRule | None
    text_only_reason: str
    run_step: Callable[[Callable[..., Any], tuple[object, ...], bool], Awaitable[Any]]

    @cached_property
    def reasoning_format(self) -> ReasoningFormat | None:
        """The markers around the model's reasoning, or None if neither its call format nor its template has any."""
        source = self.template_source or ""
        mentioned = (markers for markers in REASONING_FORMATS if markers.start in source or markers.end in source)
        return CALL_FORMATS[self.call_format].reasoning or next(mentioned, None)

    async def run[T](self, step: Callable[..., T], *arguments: object, small: bool) -> T:
        """Return `step(local_tokenizer, *arguments)`, or raise its error. All of these must be picklable.

        A `small` step takes a few milliseconds, and never queues behind a large one.

        Raises:
            ApiError: 400 if the step exceeds its time or memory, 503 if the tokenizer is unavailable.
        """
        return cast(T, await self.run_step(step, arguments, small))

    async def encode(self, text: str) -> TokenIds:
        """Return the token ids of `text` without adding special tokens.

        Raises:
            ApiError: 400 if the text cannot be cut into pieces.
        """
        # A span is tokenized as if the text began at `origin`, which stays fixed while `start` advances.
        (pieces,) = await self.encode_spans(text, [Span(origin=0, start=0, end=len(text))], meter=None)
        return TokenIds.from_bytes(b"".join(piece.ids.data for piece in pieces))

    async def encode_spans(self, text: str, spans: Sequence[Span], meter: PromptMeter | None) -> list[list[Piece]]:
        """Return the pieces of each span. Several spans share a step, and a very long span takes several steps.

        Args:
            meter: Receives the number of tokens after each step, and so stops a prompt that exceeds the context early.

        Raises:
            ApiError: If `meter` rejects more tokens, or the text cannot be cut into pieces (400).
        """
        pieces_per_span: list[list[Piece]] = [[] for _ in spans]
        # The text that is left of each span, with the span's index.
        unfinished = deque((index, span) for index, span in enumerate(spans) if span.start < span.end)
        small = sum(span.end - span.start + _SPAN_COST_CHARACTERS for span in spans) <= SMALL_ENCODING_CHARACTERS
        while unfinished:
            # An `Excerpt` is the part of a span's text that one step needs, and the offset at which to start in it.
            excerpts = next_excerpts(text, (span for _, span in unfinished))
            max_tokens = None if meter is None else meter.max_context - meter.tokens
            new_pieces = await self.run(LocalTokenizer.encode_pieces, excerpts, max_tokens, small=small)
            if meter is not None:
                meter.add(sum(len(piece.ids) for piece in new_pieces))

            # The pieces come in order, so each continues the first span that is not finished.
            for piece in new_pieces:
                index, span = unfinished.popleft()
                pieces_per_span[index].append(piece)
                if span.start + piece.length < span.end:
                    unfinished.appendleft((index, span.after(piece)))
        return pieces_per_span

    def with_bos(self, ids: TokenIds) -> TokenIds:
        """Prepend the model's BOS token to a completion's prompt, unless the prompt already starts with it."""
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
        control_tokens: The added tokens that only the chat template may write, such as `<|im_end|>`.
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
            force_include_usage=files.force_include_usage,
            token_bytes=token_bytes,
            tag_ids={text: i for text, i in vocabulary.items() if text[:1] + text[-1:] in _TAG_BRACKETS},
            template_source=self.template.source if self.template else None,
            call_format=call_format,
            format_reason=self.template.format_reason if self.template else "generic",
            bos_ids=self._find_bos_ids(files),
            stop_ids=tuple(sorted(files.eos_ids)),
            chat_stop_ids=tuple(sorted(files.eos_ids | turn_end_ids)),
            split_pattern=compile_split_pattern([added[i] for i in sorted(added)]),
            image_rule=None if isinstance(images, TextOnly) else images,
            text_only_reason=images.reason if isinstance(images, TextOnly) else "",
            run_step=self._run_here,
        )

        if self.template is not None and self.reasoning_format is not None:
            self.line_break_ends_reasoning = ends_reasoning_with_line_break(self.template, self.reasoning_format)

        self.roles_after_stop: set[Role] = set()
        self.stops_before_calls = False
        if self.template is not None and self.split_pattern is not None:
            probe = StopProbe(self.template, special_tokens=self.split_pattern, is_stop=self._is_chat_stop)
            self.roles_after_stop = probe.roles_after_stop()
            self.stops_before_calls = probe.stops_before_calls()

    def metadata(self) -> dict[str, Any]:
        """Return the plain data from which another process builds a `ModelTokenizer`."""
        return {field.name: getattr(self, field.name) for field in fields(self) if field.name != "run_step"}

    async def _run_here[T](self, step: Callable[..., T], arguments: tuple[object, ...], _small: bool) -> T:
        return step(self, *arguments)

    def encode_pieces(self, excerpts: Sequence[Excerpt], max_tokens: int | None) -> list[Piece]:
        """Run one step of `encode_spans`. It stops early once it has more than `max_tokens`, unless that is None."""
        return encode_batch(self.control_tokens.encode, excerpts, max_tokens)

    def _is_chat_stop(self, token: str) -> bool:
        return self.control_tokens.ids.get(token) in self.chat_stop_ids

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
    """Raise `BundleError` unless the template shows one user message. Some render it only if there is a tool."""
    errors = []
    for tools in ([], [Tool("probe")]):
        try:
            prompt = template.render(Conversation([Message("user", PROBE_QUESTION)], tools))
            check_shows_question(prompt)
        except (TemplateRenderError, ApiError) as error:
            errors.append(error)
        except InvalidTemplateError as error:
            raise BundleError(f"the chat template is invalid: {error}") from error
        else:
            return
    raise BundleError(
        f"the chat template cannot render one user message ({errors[0]}); correct the workers' `chat_template` or "
        "`default_chat_template_kwargs`"
    )


def _decode(tokenizer: LocalTokenizer, ids: list[int]) -> str:
    return str(tokenizer.backend.decode(ids, skip_special_tokens=False))


def _token_strings(tokenizer: LocalTokenizer, ids: Sequence[int]) -> list[str | None]:
    return [tokenizer.backend.id_to_token(token) for token in ids]
