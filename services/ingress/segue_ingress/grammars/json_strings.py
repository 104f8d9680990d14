r"""Terminals for JSON strings, with their quotes and with every escape that JSON has.

llguidance's own strings lack `\/`, and let a `\u` escape end only as a control character. A model that begins
`Z\u00fcrich` would be made to write `Z\u0000rich`. Its option to allow every `\u` escape is missing from version 1.7,
which remote servers have. Only strings with a pattern or a format are therefore left to it (`schemas.json_grammar`).

A surrogate must be half of a pair, because it is no character otherwise, and many parsers refuse it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence

from segue_ingress.grammars.lark import LarkBuilder, quantifier, quote

UNESCAPED = r'[^"\\\x00-\x1f]'
"""The regular expression for a character that needs no escape."""

QUOTE = quote('"')
"""The literal for a quotation mark."""

_HEX = "[0-9a-fA-F]"
_BASIC_PLANE = f"[0-9a-cA-CefEF]{_HEX}{{3}}|[dD][0-7]{_HEX}{{2}}"
_SURROGATE_PAIR = rf"[dD][89abAB]{_HEX}{{2}}\\u[dD][c-fC-F]{_HEX}{{2}}"
_CHARACTER = rf'{UNESCAPED}|\\["\\\/bfnrt]|\\u({_BASIC_PLANE}|{_SURROGATE_PAIR})'
_SHORT_ESCAPES = dict(zip('"\\/\b\f\n\r\t', '"\\/bfnrt', strict=True))
# Group 1 is printable ASCII that models write in only one way. Any other character is a match of its own.
_PLAIN_RUN_OR_CHARACTER = re.compile(r"([ !#-.0-\[\]-~]+)|.", re.DOTALL)
_MAX_ESCAPABLE_CHARACTERS = 2_000  # In one `enum`. Several times as many exceed llguidance's limit on a lexer's size.


def any_string(lark: LarkBuilder, minimum: int = 0, maximum: int | None = None) -> str:
    """Return the terminal for a string of so many characters. An escape counts as one, and so does a surrogate pair."""
    if maximum == 0:  # llguidance refuses that quantifier.
        return lark.terminal(f"{QUOTE} {QUOTE}")
    character = lark.terminal(f"/{_CHARACTER}/")
    return lark.terminal(f"{QUOTE} {character}{quantifier(minimum, maximum)} {QUOTE}")


def one_of(lark: LarkBuilder, texts: Sequence[str]) -> str:
    """Return the terminal for a declared key, or for the values of an `enum`.

    Plain ASCII has no escapes here. The grammar can then dictate most keys, which spares a remote server some requests.
    In a very large `enum`, a value has escapes either for all of its non-ASCII characters or for none.
    """
    parts = [list(_PLAIN_RUN_OR_CHARACTER.finditer(text)) for text in texts]
    escapable = sum(not part[1] for text_parts in parts for part in text_parts)
    if not 0 < escapable <= _MAX_ESCAPABLE_CHARACTERS:
        literals = dict.fromkeys(spell(text) for text in texts for spell in (quote, json.dumps))
        return lark.terminal(" | ".join(map(quote, literals)))

    options = []
    for text_parts in parts:
        expressions = [quote(part[1]) if part[1] else lark.terminal(_spellings(part[0])) for part in text_parts]
        options.append(" ".join([QUOTE, *expressions, QUOTE]))
    return lark.terminal(" | ".join(options))


def other_string(lark: LarkBuilder, texts: Iterable[str]) -> str:
    r"""Return the terminal expression for a string that is none of `texts`, so that "a" also rules out "\u0061"."""
    excluded = " | ".join(_in_any_spelling(lark, text) for text in texts)
    return f"{any_string(lark)} & ~({excluded})" if excluded else any_string(lark)


def _in_any_spelling(lark: LarkBuilder, text: str) -> str:
    return " ".join([QUOTE, *(lark.terminal(_spellings(character)) for character in text), QUOTE])


def _spellings(character: str) -> str:
    r"""Return the terminal expression for all ways to write a character.

    >>> print(_spellings("é"))
    /\\u(?i:00e9)/ | "é"
    """
    code_units = character.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
    spellings = ["/" + "".join(rf"\\u(?i:{unit})" for unit in code_units) + "/"]
    if character in _SHORT_ESCAPES:
        spellings.append(quote("\\" + _SHORT_ESCAPES[character]))
    if character >= " " and character not in '"\\':
        spellings.append(quote(character))
    return " | ".join(spellings)
