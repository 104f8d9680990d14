"""Tell a generated key from a name, a comment or a placeholder, because any name in a keys file may be a key.

A text counts as generated for either of two reasons:

1. It often changes between digits, small letters and capitals, or is one long run of letters. Names such as
   "llama-70b-eval-team" do neither, but nor do 2% of random keys of 22 characters.
2. It has a generator's shape, and reads neither as words ("managedByOperationsTeam") nor as a pattern
   ("sk-1234567890abcdef1234567890abcdef").

A few keys in 100,000 of the shortest shapes happen to read as words, and must be written as digests.
"""

from __future__ import annotations

import re
from itertools import pairwise

_MIN_CHARACTERS = 20
_MIN_DISTINCT_CHARACTERS = 10
_CHANGE_OF_KIND = re.compile(r"\d(?=[A-Za-z])|[A-Za-z](?=\d)|[a-z](?=[A-Z])")
_MIN_CHANGES_OF_KIND = 5
_LONGER_THAN_A_NAME = re.compile("[A-Za-z]{32}")

_GENERATED_SHAPE = re.compile(
    r"""
    ([a-z]+[-_])?                                           # A prefix such as sk-.
    (
        [0-9a-fA-F]{32,}                                    # Hex.
      | [0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}  # A UUID.
      | ([A-Z2-7]{32,}|[a-z2-7]{32,})=*                     # Base32.
      | (?=.*[a-z])(?=.*[A-Z])[A-Za-z0-9+/_-]{22,}=*        # Base64, in either alphabet.
    )
    """,
    re.VERBOSE,
)
# The 150 most common pairs of letters in technical English. A name has more than half of its pairs here, and random
# text about a sixth.
_COMMON_PAIRS = frozenset(
    re.findall(
        r"\w\w",
        """
        ab ac ad ag ai al am an ap ar as at ba be bl bu ca ce ch ck cl co cr ct da de di do ds ea ec ed ee ef eg el em
        en ep er es et ev ex fa fe ff fi ge gi gr gu ha he hi ho ic id ie ig il im in io ir is it iv ke la le li ll lo
        ls ly ma me mi mo mp na nc nd ne ng ni no ns nt od ol om on oo op or os ot ou ov ow pa pe pi pl po pr pt pu qu
        ra re ri ro rs rt ru ry sa sc se sh si so sp ss st su ta tc te th ti to tr ts tu ue ul un up ur us ut va ve vi
        wa we
        """,
    )
)
_MIN_COMMON_PAIRS = 7
_PATTERN_STEPS = 5


def looks_generated(key: str) -> bool:
    """Return whether a text may stand in a keys file as a key in plaintext."""
    if len(key) < _MIN_CHARACTERS or " " in key:
        return False
    if _is_irregular(key):
        return True
    return bool(_GENERATED_SHAPE.fullmatch(key)) and not _reads_as_words(key) and not _has_pattern(key)


def _is_irregular(key: str) -> bool:
    if len(set(key)) < _MIN_DISTINCT_CHARACTERS:
        return False
    return len(_CHANGE_OF_KIND.findall(key)) >= _MIN_CHANGES_OF_KIND or bool(_LONGER_THAN_A_NAME.search(key))


def _reads_as_words(key: str) -> bool:
    """Return whether half of the pairs of adjacent characters are common in words. Separators and numbers do not count.

    >>> _reads_as_words("Research-Cluster-20270701"), _reads_as_words("HY-pTROrvkihrmuWaBw0-Q")
    (True, False)
    """
    if not re.search("[g-zG-Z]", key.removeprefix("sk-")):  # Many pairs of hex digits are common in words too.
        return False
    pairs = [pair for pair in map("".join, pairwise(key)) if pair.isalnum() and not pair.isdigit()]
    # A capital after a small letter begins another word.
    common = [pair for pair in pairs if pair.lower() in _COMMON_PAIRS and not re.match("[a-z][A-Z]", pair)]
    return len(common) >= max(len(pairs) / 2, _MIN_COMMON_PAIRS)


def _has_pattern(key: str) -> bool:
    """Return whether the text repeats itself or counts, so that the same steps between characters occur twice.

    >>> [_has_pattern(text) for text in ("xxxxxxx", "1234567", "deadbeefdeadbeef", "0011223344", "9f86d081884c")]
    [True, True, True, True, False]
    """
    steps = [ord(second) - ord(first) for first, second in pairwise(key)]
    stretches = [tuple(steps[start : start + _PATTERN_STEPS]) for start in range(len(steps) - _PATTERN_STEPS + 1)]
    return len(set(stretches)) < len(stretches)
