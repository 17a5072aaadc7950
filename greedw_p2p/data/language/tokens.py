"""Tokenization and vocabulary construction, with identical results on every host.

Unicode tables are not used, because they differ between Python versions. Only the letters A to Z
are lowercased, and every non-ASCII character other than punctuation and a few symbols counts as a
word character.
"""

import re
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.limits import KIB

UNKNOWN: Final = 1
"""The token for out-of-vocabulary words; token 0 is padding."""

FIRST_WORD: Final = 2

_WORD: Final = "[a-z0-9\u00c0-\u1fff\u2070-\U0010ffff]"
_TOKENS: Final = (
    # Split contractions, whose parts have their own meaning: "isn't" -> "is n't", "it's" -> "it
    # 's".
    rf"{_WORD}+?(?=n't(?!{_WORD}))|n't(?!{_WORD})|'(?:s|m|d|re|ve|ll)(?!{_WORD})"
    rf"|{_WORD}+|[!-/:-@\[-`{{-~\u00a1-\u00bf\u2010-\u205e]"
)
"""Source: Y. Kim's string cleaning (EMNLP 2014), extended with more punctuation."""

_TOKEN: Final = re.compile(_TOKENS)
_END: Final = "\n"
_TOKEN_OR_END: Final = re.compile(f"{_TOKENS}|{_END}")
_CHARS_AT_ONCE: Final = 512 * KIB


def words_of(text: str) -> list[str]:
    """Return the lowercase tokens of a text; each punctuation mark is a token."""
    return _TOKEN.findall(_lowered(text))


class _Numbers(dict[str, int]):
    """Mapping from word to index that assigns the next index to each new word."""

    def __missing__(self, word: str) -> int:
        number = self[word] = len(self)
        return number


class WordedTexts:
    """Buffer of texts as word indices, which take far less memory than the strings."""

    def __init__(self) -> None:
        self._numbers = _Numbers({_END: 0})
        self._waiting: list[str] = []
        self._chars = 0
        self._parts: list[NDArray[np.int32]] = []

    @property
    def words(self) -> list[str]:
        """The words by index; index 0 is the text terminator."""
        return list(self._numbers)

    def add(self, text: str) -> None:
        """Append a text."""
        self._waiting.append(text)
        self._chars += len(text)
        if self._chars >= _CHARS_AT_ONCE:
            self._split()

    def taken(self) -> tuple[NDArray[np.int32], NDArray[np.int64]]:
        """Remove and return the texts added since the last call, as word indices and starts.

        Text i is ``indices[starts[i] : starts[i + 1] - 1]``, followed by a 0 terminator.
        """
        self._split()
        numbers = np.concatenate(self._parts) if self._parts else np.empty(0, np.int32)
        self._parts = []
        return numbers, np.append(0, np.flatnonzero(numbers == 0) + 1)

    def _split(self) -> None:
        if not self._waiting:
            return
        # Tokenize in bulk, because most texts are short. No text may contain the terminator.
        joined = _END.join([text.replace(_END, " ") for text in self._waiting]) + _END
        found = _TOKEN_OR_END.findall(_lowered(joined))
        numbers = map(self._numbers.__getitem__, found)
        self._parts.append(np.fromiter(numbers, np.int32, len(found)))
        self._waiting, self._chars = [], 0


def vocabulary_of(
    words: Sequence[str], times: NDArray[np.int64], times_min: int
) -> tuple[str, ...]:
    """Return the words with at least ``times_min`` occurrences, most frequent first.

    Ties are ordered by code point.
    """
    often = np.flatnonzero(times >= times_min).tolist()
    counts = {words[number]: int(times[number]) for number in often}
    return tuple(sorted(counts, key=lambda word: (-counts[word], word)))


def _lowered(text: str) -> str:
    # bytes.lower() changes only ASCII letters.
    return text.encode(errors="replace").lower().decode()
