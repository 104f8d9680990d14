"""Find the special tokens before which a text can be split without changing its token ids.

`segments` splits a rendered conversation at these tokens, such as `<|im_start|>`, and caches the ids of each part.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from tokenizers import AddedToken

from segue_ingress.templates.control_tokens import trie_pattern

# The ingress's own process compiles and matches the split pattern, so a tokenizer must not make either slow.
_MAX_SPLIT_TOKEN_CHARACTERS = 64
_MAX_SPLIT_TOKENS = 4_096


def compile_split_pattern(added: Sequence[AddedToken]) -> re.Pattern[str] | None:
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
