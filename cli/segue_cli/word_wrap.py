"""Wrap streamed text at word boundaries, for `segue chat`."""

from __future__ import annotations

from rich.cells import cell_len

_CODE_FENCE = "```"
_TAB_COLUMNS = 8


class WordWrapper:
    r"""Insert line breaks into text that arrives in pieces. Only the unfinished word is held back.

    A line may also break beside a wide character, because Chinese and Japanese have no spaces. Fenced code and words
    that are longer than a line are left for the terminal to wrap, so that they can be copied intact.

    >>> wrapper = WordWrapper(width=12)
    >>> [wrapper.feed("The old light"), wrapper.feed("house stood"), wrapper.finish()]
    ['The old', '\nlighthouse', '\nstood']
    """

    def __init__(self, width: int) -> None:
        self._width = width
        self._column = 0  # The columns that are used on the terminal's current row.
        self._spaces = ""  # Held back with the word that follows, because a line break replaces them.
        self._word = ""
        self._line = ""  # The input since its last newline.
        self._in_code = False
        self._in_long_word = False

    def feed(self, text: str) -> str:
        """Return what can be printed now."""
        return "".join(self._feed_character(character) for character in text)

    def finish(self) -> str:
        """Return the word that was held back."""
        return self._place_word()

    def break_line(self) -> str:
        """End the current row, so that something else can be printed. The unfinished word begins the next row."""
        if self._column == 0:
            return ""
        self._column = 0
        self._spaces = ""
        return "\n"

    def _feed_character(self, character: str) -> str:
        if character == "\n":
            return self._end_line()
        self._line += character

        if self._in_code:
            return self._advance(character)
        if character in " \t":
            output = self._place_word()
            self._spaces += character
            self._in_long_word = False
            return output
        if self._in_long_word:
            return self._advance(character)
        if cell_len(character) > 1:
            output = self._place_word()
            self._word = character
            return output + self._place_word()

        self._word += character
        self._in_long_word = cell_len(self._word) > self._width
        return self._place_word() if self._in_long_word else ""

    def _end_line(self) -> str:
        output = self._place_word()
        if self._line.lstrip().startswith(_CODE_FENCE):
            self._in_code = not self._in_code
        self._column = 0
        self._spaces = ""
        self._line = ""
        self._in_long_word = False
        return output + "\n"

    def _place_word(self) -> str:
        """Return the held word, after its spaces if it fits on this row, and otherwise after a line break."""
        if not self._word:
            return ""
        start = len((" " * self._column + self._spaces).expandtabs(_TAB_COLUMNS))
        fits = start + cell_len(self._word) <= self._width
        line_break = "" if fits else self.break_line()
        output = line_break + self._advance(self._spaces + self._word)
        self._spaces = ""
        self._word = ""
        return output

    def _advance(self, text: str) -> str:
        """Move the column as the terminal will when it prints `text`, and return `text`."""
        for character in text:
            columns = _TAB_COLUMNS - self._column % _TAB_COLUMNS if character == "\t" else cell_len(character)
            if self._column + columns > self._width:
                self._column = 0
            self._column += columns
        return text
