"""Translates absolute paths between the origin's spelling and that of the copy on the host.

The copy repeats the origin's absolute paths below one root, so paths such as ``../data`` work.
Source, configuration, lists and databases that spell out a sent path get that root, and results
lose it again. Text may be training data, so a path in a sentence stays unless it names a sent file.
"""

import errno
import json
import os
import re
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from greedw_daemon.system.file_systems import has_identity
from greedw_daemon.whole_runs.file_rewriting import Rewrite, may_rewrite, rewrite
from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_daemon.whole_runs.remembered_paths import PathSearch, is_searched
from greedw_p2p.compute.shipping.file_layout import decoded, is_below, is_translated, path_pattern

_PLAIN_ROOT: Final = re.compile(r"[\w/.@+-]+")
_LIST_START: Final = r"(?:(?<![\w./~})\\-])|(?<=//)|(?<=\\/\\/)|(?<=\\[nt]))"
_LIST_END: Final = r"(?![\w.@+{*-]| [\w(][^\s/]*\\?/)"
"""A label may follow a path, but ``project copy/a`` is another directory."""

_WORD: Final = r"[^\W\d_]+"
_WORDS_BEFORE: Final = re.compile(rf"""[\s"'(]({_WORD},? )?{_WORD}[,:]? {_WORD} \Z""")
_WORDS_AFTER: Final = re.compile(rf",? {_WORD} {_WORD}")
_SENTENCE_CHARS: Final = 64
_REST: Final = re.compile(r"(?:\\?/[\w.@+-]*)*")


class TranslatedInput(NamedTuple):
    """Whether a file has changed, and the result of ``PathSearch`` for the rest."""

    is_changed: bool
    remembered: bytes


class PathTranslator:
    """The places of one command, and the root of their copy.

    Attributes:
        sent: the sent paths, by each spelling.
        places: all spellings that lead to the copy.
    """

    def __init__(self, root: str, command: WholeCommand) -> None:
        self.root: Final = root
        self.sent: Final = decoded(command.places)
        new = [one for one in map(os.fsdecode, command.new_paths) if not is_below(one, self.sent)]
        temporary = {os.fsdecode(path): one for path, one in command.temporary_paths.items()}
        # On the user's own machine, another run may have delivered such a file meanwhile.
        own = {path for path, identity in temporary.items() if has_identity(path, identity)}
        outputs = (path for path in new if path in own or not os.path.exists(path))
        self.places: Final = self.sent | {path: path for path in outputs}
        self.places[root] = ""  # the state directory may be inside the project
        self._pattern = path_pattern(self.places)
        # ``cp /tmp/best out`` names no file with a space, as ``/project copy`` may.
        choices = "|".join(map(re.escape, temporary.keys() & self.places.keys())) or "(?!)"
        self._before_space = re.compile(f"{_LIST_START}(?:{choices})(?= )")
        self._roots = _spellings(root)
        self._listed: dict[str, str] = {}
        for place, path in self.places.items():
            for spelling, copy in zip(_spellings(place), _spellings(root + path), strict=True):
                self._listed.setdefault(spelling, copy)
        choices = "|".join(map(re.escape, sorted(self._listed, key=len, reverse=True)))
        self._list_pattern = re.compile(f"{_LIST_START}(?:{choices}){_LIST_END}")

    def to_copy(self, text: str, *, is_quoted: bool = False) -> str:
        """Return a text whose sent paths lead to the copy; raises OSError."""
        if not any(place in text for place in self.places):
            return text
        result = self._pattern.sub(lambda path: self.root + self.places[path[1]] + path[2], text)
        result = self._before_space.sub(lambda path: self.root + path[0], result)
        if result != text and not (is_quoted or _PLAIN_ROOT.fullmatch(self.root)):
            problem = "the project's absolute paths need a state directory without spaces or quotes"
            raise OSError(errno.EINVAL, problem, self.root)
        return result

    def translate_input(
        self, path: bytes, search: PathSearch, scratch: Path, *, is_result: bool = False
    ) -> TranslatedInput:
        """Make a file's paths lead to the copy, as far as its format allows; raises OSError.

        A file that ``is_result`` has no other copy, so it must survive a power failure.
        """
        if not is_searched(path):
            return TranslatedInput(is_changed=False, remembered=b"")
        code = listed = Rewrite.IMPOSSIBLE
        if is_source(path, os.path.getsize(path)):
            code = rewrite(path, self.to_copy, self.places, scratch, is_durable=is_result)
        if _PLAIN_ROOT.fullmatch(self.root):
            listed = rewrite(path, self._list_to_copy, self._listed, scratch, is_durable=is_result)
        remembered = search.find(path, is_translated=listed is not Rewrite.IMPOSSIBLE)
        return TranslatedInput(Rewrite.CHANGED in {code, listed}, remembered)

    def is_without_paths(self, path: bytes, content: bytes, search: PathSearch) -> bool:
        """Return whether ``translate_input`` has nothing to do for a file with this content."""
        if not is_searched(path):
            return True
        # Each of the places is among the listed spellings.
        return not (may_rewrite(path, content, self._listed) or search.may_find(path, content))

    def translate_result(self, path: bytes, scratch: Path) -> None:
        """Give a file the user's paths, as far as its format allows; raises OSError."""
        if is_searched(path) or path.endswith(b".ipynb"):
            rewrite(path, self._to_origin, {*self._roots}, scratch, is_durable=True)

    def _list_to_copy(self, text: str) -> str:
        def translated(place: re.Match[str]) -> str:
            copy, start = self._listed[place[0]], place.start()
            is_text = text[start - 1 : start] == " " and _is_prose(text, place, copy)
            return place[0] if is_text else copy

        return self._list_pattern.sub(translated, text)

    def _to_origin(self, text: str) -> str:
        for root in dict.fromkeys(self._roots):
            separator = "\\/" if root.startswith("\\/") else os.sep
            text = text.replace(root + separator, separator)
        return text


class OutputTranslator:
    """Removes the root from a stream, so that an editor can open the files of a traceback."""

    def __init__(self, root: str) -> None:
        self._prefix = os.fsencode(root + os.sep)
        self._held = b""

    def output(self, data: bytes) -> bytes:
        """Translate the next part. The possible start of the root waits for the one after it."""
        data = self._held + data
        *translated, rest = data.split(self._prefix)
        sizes = range(min(len(rest), len(self._prefix) - 1), 0, -1)
        end = len(rest) - next((n for n in sizes if rest.endswith(self._prefix[:n])), 0)
        self._held = rest[end:]
        return b"/".join((*translated, rest[:end]))

    def rest(self) -> bytes:
        """Return the end of a stream."""
        return self._held


def is_source(name: bytes, nbytes: int) -> bool:
    """Return whether a file is code or configuration, in which every sent path is translated."""
    return name.endswith(b".sh") or is_translated(os.fsdecode(name), nbytes)


def _spellings(path: str) -> tuple[str, ...]:
    """Return a path as it is, as JSON may escape it, and as in a URL."""
    escaped = json.dumps(path)[1:-1]
    slashes = (one.replace("/", "\\/") for one in (path, escaped))
    return path, escaped, *slashes, quote(os.fsencode(path))


def _is_prose(text: str, place: re.Match[str], copy: str) -> bool:
    """Return whether a path is in a sentence, and names no file. A list may have two labels."""
    before = _WORDS_BEFORE.search(
        " " + text[max(place.start() - _SENTENCE_CHARS, 0) : place.start()]
    )
    rest = _REST.match(text, place.end())
    if not (before and rest and (before[1] or _WORDS_AFTER.match(text, rest.end()))):
        return False
    return not os.path.isfile((copy + rest[0]).replace("\\/", "/").rstrip("."))
