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
    # Split contractions, whose parts have their own meaning. For example, "isn't" becomes the
    # tokens "is" and "n't".
    rf"{_WORD}+?(?=n't(?!{_WORD}))|n't(?!{_WORD})|'(?:s|m|d|re|ve|ll)(?!{_WORD})"
    rf"|{_WORD}+|[!-/:-@\[-`{{-~\u00a1-\u00bf\u2010-\u205e]"
)
"""Source: Y. Kim's string cleaning (EMNLP 2014), extended with more punctuation."""

_TOKEN: Final = re.compile(_TOKENS)
_END: Final = "\n"
_TOKEN_OR_END: Final = re.compile(f"{_TOKENS}|{_END}")
_BATCH_CHARS: Final = 512 * KIB


def words_of(text: str) -> list[str]:
    """Return the lowercase tokens of a text; each punctuation mark is a token."""
    return _TOKEN.findall(_lowered(text))


class _WordIndex(dict[str, int]):
    """Mapping from word to index that assigns the next index to each new word."""

    def __missing__(self, word: str) -> int:
        number = self[word] = len(self)
        return number


class TokenizedTexts:
    """Buffer of texts as word indices, which take far less memory than the strings."""

    def __init__(self) -> None:
        self._indices = _WordIndex({_END: 0})
        self._pending: list[str] = []
        self._chars = 0
        self._parts: list[NDArray[np.int32]] = []

    @property
    def words(self) -> list[str]:
        """The words by index; index 0 is the text terminator."""
        return list(self._indices)

    def add(self, text: str) -> None:
        """Append a text."""
        self._pending.append(text)
        self._chars += len(text)
        if self._chars >= _BATCH_CHARS:
            self._tokenize_pending()

    def drain(self) -> tuple[NDArray[np.int32], NDArray[np.int64]]:
        """Remove and return the texts added since the last call, as word indices and starts.

        Text i is ``indices[starts[i] : starts[i + 1] - 1]``, followed by a 0 terminator.
        """
        self._tokenize_pending()
        indices = np.concatenate(self._parts) if self._parts else np.empty(0, np.int32)
        self._parts = []
        return indices, np.append(0, np.flatnonzero(indices == 0) + 1)

    def _tokenize_pending(self) -> None:
        if not self._pending:
            return
        # Tokenize in bulk, because most texts are short. No text may contain the terminator.
        joined = _END.join([text.replace(_END, " ") for text in self._pending]) + _END
        found = _TOKEN_OR_END.findall(_lowered(joined))
        indices = map(self._indices.__getitem__, found)
        self._parts.append(np.fromiter(indices, np.int32, len(found)))
        self._pending, self._chars = [], 0


def vocabulary_of(
    words: Sequence[str], word_counts: NDArray[np.int64], count_min: int
) -> tuple[str, ...]:
    """Return the words with at least ``count_min`` occurrences, most frequent first.

    Ties are ordered by code point.
    """
    frequent = np.flatnonzero(word_counts >= count_min).tolist()
    counts = {words[number]: int(word_counts[number]) for number in frequent}
    return tuple(sorted(counts, key=lambda word: (-counts[word], word)))


def _lowered(text: str) -> str:
    # bytes.lower() changes only ASCII letters.
    return text.encode(errors="replace").lower().decode()
