"""Split a pasted command into the words that a shell would pass to its program, but expand and run nothing.

    vllm serve a/b > log 2>&1 --port "$PORT" | tee copy  # The API.

has the words `vllm`, `serve`, `a/b`, `--port` and `$PORT`. Unlike in a shell, a line break only separates words.
`shlex` cannot do this, because it does not say whether a `|` or a `$` stood in quotes.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from segue.service.errors import StartError

_PARENTHESES = r"\((?:[^()]|\([^()]*\))*\)"
# $NAME, ${NAME:-default}, $(command) or `command`. Nested quotes can hide the closing bracket.
_EXPANSION = rf"\$(?:[A-Za-z_]\w*|[\d@*]|\{{[^{{}}]*\}}|{_PARENTHESES}|[({{])|`[^`]*`"
_PIECE = "|".join(
    (
        r"'[^']*'",
        r'"(?:\\.|[^"\\])*"',
        r"\\\S",
        # As in `my\ folder`. Any other backslash before a space is a continuation in lines that YAML has folded.
        r"(?<=\S)\\ (?=[^\s|&;<>-])",
        _EXPANSION,
        r"\$'(?:\\.|[^'\\])*'",  # Only a shell knows the escapes of $'text'.
        r"<[A-Za-z][\w.-]*>",  # A placeholder, which counts as a variable.
        r"""[^\s'"\\|&;<>]""",
    )
)
_WORD = rf"(?:{_PIECE})++"
# A flag is no file, and neither is the placeholder <NAME>.
_REDIRECTION = rf"(?:\d?>[>&|]?|&>>?|0?<)(?: |\t|\\\s)*(?:>{_PARENTHESES}|(?!-[-a-zA-Z]){_WORD}(?!>))"
_TOKEN = re.compile(
    rf"\s+|\\\s|\\\Z|#[^\n]*|{_REDIRECTION}|(?P<operator>[|&;]+)|(?P<word>{_WORD})",
    re.DOTALL,
)
_IN_DOUBLE_QUOTES = re.compile(rf"""\\([$`"\\])|\\\n|({_EXPANSION})""")
# The chart quotes each item of a list, and a YAML file has no quotes to go by. Such a value is still a mistake.
_WHOLE_VARIABLE = re.compile(r"(?:--[\w.-]+=)?(\$[A-Z_][A-Z_\d]*|\$\{\w+(?::?[-=?][^{}]*)?\}|\$\(\w+\))")
# After an operator, these belong to vLLM rather than to a program such as `tee -a`.
_VLLM_ARGUMENT = re.compile(r"serve$|-[-a-zA-Z][a-zA-Z]")
_SHELL = re.compile(r"(\S*/)?(ba)?sh -\w*c ")


class Word(NamedTuple):
    """One word of a command.

    Attributes:
        text: The word without its quotes and escapes.
        source: The word as it was written.
        variable: Its first variable, command substitution or placeholder such as `<PORT>`. Most words have none.
    """

    text: str
    source: str
    variable: str


def split_words(command: str) -> list[Word]:
    """Return the words up to the first operator, and unwrap a command such as `bash -c 'vllm serve a/b'`.

    >>> [word.text for word in split_words("serve 'a b' > log 2>&1 --seed 1 | tee -a copy")]
    ['serve', 'a b', '--seed', '1']

    Raises:
        StartError: If arguments follow an operator and would be lost, or a `<` or `>` is no redirection.
        ValueError: If a quotation is not closed.
    """
    words: list[Word] = []
    operator = ""
    position = 0
    while position < len(command):
        token = _TOKEN.match(command, position)
        if token is None and command[position] in "<>":
            raise StartError(
                f"--vllm-args has a `{command[position]}` that is no redirection",
                remedy="replace any placeholder such as <MODEL>, or put the value in single quotes",
            )
        if token is None:
            raise ValueError("No closing quotation")
        position = token.end()

        if token["operator"]:
            operator = operator or token["operator"]
        elif token["word"] and not operator:
            words.append(_read_word(token["word"]))
        elif token["word"] and _VLLM_ARGUMENT.match(token["word"]):
            # Quote only a flag's name, because its value may be a secret.
            raise StartError(
                f"--vllm-args has {token['word'].partition('=')[0]} after the shell's operator `{operator}`",
                remedy="give only the `vllm serve` command, and put a value with that character in single quotes",
            )

    is_wrapped = len(words) == 3 and _SHELL.match(" ".join(word.text for word in words))
    return split_words(words[2].text) if is_wrapped else words


def whole_variable(text: str) -> str:
    """Return the variable of which a value consists, such as `${NAME}`, or an empty string."""
    found = _WHOLE_VARIABLE.fullmatch(text)
    return found[1] if found else ""


def _read_word(source: str) -> Word:
    text = ""
    variables: list[str] = []
    for piece in re.findall(_PIECE, source, re.DOTALL):
        if piece.startswith("'"):
            text += piece[1:-1]
        elif piece.startswith('"'):
            variables += [found[2] for found in _IN_DOUBLE_QUOTES.finditer(piece[1:-1]) if found[2]]
            text += _IN_DOUBLE_QUOTES.sub(lambda found: found[1] or found[2] or "", piece[1:-1])
        elif piece.startswith("\\"):
            text += piece[1:]
        else:
            text += piece
            if len(piece) > 1:  # Only an expansion or a placeholder is longer than a character.
                variables.append(piece)
    return Word(text, source, variables[0] if variables else whole_variable(text))
