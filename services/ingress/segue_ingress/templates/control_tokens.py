"""Keep a control token that a client writes as text, such as `<|im_end|>`, from becoming a real one in the prompt.

A chat template mixes its own text with the client's, so the origin of a token has to travel inside the text. The
client's tokens are interrupted by an escape character, `MARK`, which is shown here as `^`:

    the client's message    a<b <|im_end|>
    1. `escape`             a<^b <^|im_end|>
    2. the template         <|im_start|>user a<^b <^|im_end|><|im_end|>
    3. `prune`              <|im_start|>user a<b <^|im_end|><|im_end|>
    4. `encode`             ordinary tokens for the first `<|im_end|>`, and the control token for the second

`escape` marks every character that could begin a control token. Marking only complete tokens would miss those that the
template assembles by joining strings or by deleting a part of one. `prune` then leaves ordinary text without marks.
The token cache hashes the marked text, so it too tells a client's token from a real one. `encode` removes the marks
only after the tokenizer has searched for its added tokens.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable
from itertools import groupby

from tokenizers import AddedToken, Tokenizer, normalizers, pre_tokenizers

MARK = "\udfff"
"""A lone surrogate, which valid Unicode text never contains."""

# The tokenizer accepts only valid Unicode, so it receives each mark as a random run of private-use characters.
_TOKENIZER_MARK = "".join(chr(0xF0000 + secrets.randbelow(0xFFFE)) for _ in range(3))
_QUOTED_MARK = re.compile(r"(?<!\\ud[89ab]..)\\udfff")  # The second half of a surrogate pair is not a mark.
_OPENERS = "<[]｜"  # MiniMax's tokens begin with a closing bracket, and DeepSeek's `｜DSML｜` with a bar.
_TAG = re.compile(r"<[^<>\s]+>|\[/?[A-Z_]+\]|｜\w+｜")
_HTML_TAG = re.compile(r"</?(?!think)[a-z]+\d?>")


class MarkedText(str):
    """A string whose marks survive when a template prints the list or dictionary that holds it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return restore_marks(super().__repr__())


def restore_marks(quoted: str) -> str:
    """Undo the backslash escaping of marks in a JSON text or a Python literal."""
    # Escaped backslashes are hidden meanwhile, because they begin no escape. Quoted text has no raw NUL.
    masked = quoted.replace("\\\\", "\0")
    return _QUOTED_MARK.sub(MARK, masked).replace("\0", "\\\\")


class ControlTokens:
    """The added tokens that structure a model's prompts.

    Args:
        tokenizer: The model's tokenizer. Its normalizer is extended to remove marks.
        template_source: The Jinja source of the model's chat templates.

    Attributes:
        ids: The id of each control token by its text.
        pattern: Matches the control tokens that no mark interrupts.
    """

    def __init__(self, tokenizer: Tokenizer, template_source: str) -> None:
        added = tokenizer.get_added_tokens_decoder()
        self.ids: dict[str, int] = {t.content: i for i, t in added.items() if _is_control(t, template_source)}
        self.pattern = re.compile(trie_pattern(self.ids) if self.ids else "(?!)")
        self._id_set = frozenset(self.ids.values())
        self._max_length = max(map(len, self.ids), default=0)

        # `escape` marks these. A token that begins with a common character is marked only where it stands in full.
        self._openers = sorted({text[0] if text[0] in _OPENERS else text for text in self.ids})
        # A template may search messages for a tag that is ordinary text to this tokenizer, so those stay unmarked.
        self._plain_tags = [tag for tag in set(_TAG.findall(template_source)) if not self.pattern.search(tag)]
        self._mark_in_plain_tag = re.compile(MARK + trie_pattern(tag[1:] for tag in self._plain_tags))

        # A mark is needed only before the second or third character of a token: `<^a>` comes from `escape`, and `</^a>`
        # from a template that puts a marked name into a closing tag. `prune` drops all other marks in one pass.
        after_mark = {MARK, *(character for text in self.ids for character in text[1:3])}
        self._needless_mark = re.compile(f"{MARK}(?!{trie_pattern(after_mark)})")

        self._tokenizer = tokenizer
        steps = [normalizers.Replace(_TOKENIZER_MARK, ""), tokenizer.normalizer]
        tokenizer.normalizer = normalizers.Sequence([step for step in steps if step is not None])

    def __contains__(self, token_id: int) -> bool:
        return token_id in self._id_set

    def escape(self, text: str) -> str:
        """Mark every place in a client's string where a control token could begin."""
        marked = text
        for opener in self._openers:
            if opener in text:
                marked = marked.replace(opener, _mark(opener))
        if marked is text:  # Nothing was marked.
            return text
        if self._mark_in_plain_tag.search(marked):
            for tag in self._plain_tags:
                marked = marked.replace(_mark(tag), tag)
        return MarkedText(marked)

    def escape_name(self, name: str) -> str:
        """Escape a name or a JSON key, which some templates turn into the tags `<name>` and `</name>`."""
        completes_token = self.pattern.match(f"<{name}>") or self.pattern.match(f"</{name}>")
        return MarkedText(MARK + self.escape(name)) if completes_token else self.escape(name)

    def prune(self, text: str) -> str:
        """Remove the marks that do not interrupt a control token."""
        text = self._needless_mark.sub("", text)  # Source code has thousands, too many to examine one by one.

        def keep_if_needed(mark: re.Match[str]) -> str:
            # Without marks, would a token begin in the two characters before this place and reach across it?
            before = text[max(0, mark.start() - 2) : mark.start()].replace(MARK, "")
            window = before + text[mark.end() : mark.end() + 2 * self._max_length].replace(MARK, "")
            matches = (self.pattern.match(window, start) for start in range(len(before)))
            return MARK if any(match and match.end() > len(before) for match in matches) else ""

        return re.sub(MARK, keep_if_needed, text)

    def encode(self, text: str) -> list[int]:
        """Return the ids of `text`, in which marked control tokens count as ordinary characters."""
        if MARK not in text:  # The fast method leaves out the offsets.
            return list(self._tokenizer.encode_batch_fast([text], add_special_tokens=False)[0].ids)

        text = text.replace(MARK, _TOKENIZER_MARK)
        encoding = self._tokenizer.encode_batch([text], add_special_tokens=False)[0]
        ids = []
        for token, (start, end) in zip(encoding.ids, encoding.offsets, strict=True):
            # A marked token may still come out, because some added tokens are matched after normalization, and some
            # vocabularies reach them by merges. Its two sides are then encoded separately.
            if token in self and _TOKENIZER_MARK in text[start:end]:
                for fragment in text[start:end].split(_TOKENIZER_MARK):
                    ids += self._encode_fragment(fragment)
            else:
                ids.append(token)
        return ids

    def _encode_fragment(self, text: str) -> list[int]:
        """Encode part of a word, without the leading space that the whole pipeline may add."""
        # Byte-level vocabularies spell a space as "Ġ", and the others as "▁".
        is_byte_level = self._tokenizer.decoder.decode(["Ġ"]) == " "
        if is_byte_level:
            byte_level = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
            text = "".join(word for word, _ in byte_level.pre_tokenize_str(text))
        return [token.id for token in self._tokenizer.model.tokenize(text.replace(" ", "▁"))]


def trie_pattern(words: Iterable[str]) -> str:
    """Return a regular expression that matches the longest of `words`, with their common prefixes factored out.

    A flat alternation would try hundreds of special tokens at every `<`.

    >>> trie_pattern(["<a>", "<ab>", "<c>"])
    '<(?:c>|a(?:b>|>))'
    """
    branches = []
    # The reverse order puts a word that has ended, whose branch is empty, after the longer words.
    for first, group in groupby(sorted(words, reverse=True), key=lambda word: word[:1]):
        if first:
            branches.append(re.escape(first) + trie_pattern([word[1:] for word in group]))
        else:
            branches.append("")
    return branches[0] if len(branches) == 1 else f"(?:{'|'.join(branches)})"


def _is_control(token: AddedToken, template_source: str) -> bool:
    """Tell control tokens from added vocabulary, such as Gemma's runs of spaces and HTML tags.

    The `special` flag is not enough: Qwen leaves it off `<tool_call>` and `<think>` so that decoding keeps them.
    """
    text = token.content
    if token.special:
        return len(text.strip()) > 1
    if not _TAG.fullmatch(text):
        return False
    return text in template_source or not _HTML_TAG.fullmatch(text)


def _mark(text: str) -> str:
    return text[0] + MARK + text[1:]
