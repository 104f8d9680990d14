"""Generate natural-language prompts of exact token lengths by shuffling the sentences of the demo's story."""

from __future__ import annotations

import random
import re
from importlib.resources import files
from pathlib import Path

from tokenizers import Tokenizer

_SENTENCE = re.compile(r"(?<=[.!?])\s+")


class PromptGenerator:
    """A seeded source of prompts, tokenized for the model in `folder`."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        text = files("segue_cli.demo").joinpath("text.txt").read_text(encoding="utf-8")
        self._sentences = [sentence for sentence in _SENTENCE.split(text) if len(sentence) > 20]
        self._rng = random.Random(seed)

    def prompt(self, length: int) -> list[int]:
        """Return `length` token ids that are unlikely to share a full page with any other prompt."""
        ids = self.ids(self._passage(length), special=True)
        while len(ids) < length:
            ids += self.continuation(length - len(ids))
        return ids[:length]

    def continuation(self, length: int) -> list[int]:
        """Return `length` token ids, without special tokens, to append to a prompt."""
        ids: list[int] = []
        while len(ids) < length:
            ids += self.ids(" " + self._passage(length), special=False)
        return ids[:length]

    def ids(self, text: str, *, special: bool) -> list[int]:
        """Tokenize text. `special` adds the model's beginning-of-sequence token."""
        token_ids: list[int] = self._tokenizer.encode(text, add_special_tokens=special).ids
        return token_ids

    def text(self, ids: list[int]) -> str:
        return str(self._tokenizer.decode(ids))

    def _passage(self, length: int) -> str:
        """Return a few consecutive sentences, followed by random ones, of roughly `length` tokens or more."""
        first = self._rng.randrange(len(self._sentences))
        consecutive = self._sentences[first : first + self._rng.randint(1, 8)]
        shuffled = self._rng.sample(self._sentences, min(len(self._sentences), max(1, length // 12)))
        # Without a random opening, many prompts would share their first chunk.
        opening = f"{self._rng.randrange(1, 400)} days later. "
        return opening + " ".join([*consecutive, *shuffled])
