"""The absolute paths of its project that a script spells out, and the parts that are not sent."""

import os
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

import msgspec

from greedw_p2p.compute.shipping.exclusions import is_environment, is_hidden_or_generated
from greedw_p2p.compute.shipping.file_access import FileAccesses
from greedw_p2p.compute.shipping.file_layout import (
    ANY_ENTRY,
    LISTING,
    FileLayout,
    decoded,
    entry_key,
    is_below,
    is_translated,
    path_pattern,
)
from greedw_p2p.compute.shipping.file_selection import parents_of
from greedw_p2p.limits import ABSOLUTE_BYTES_MAX, ABSOLUTE_FILES_MAX, MIB

_SEARCHED_FILES: Final = 200
_SEARCHED_BYTES: Final = 1 * MIB
_UNSENT_MAX: Final = 200_000
_CHECKED_FILES: Final = 256


class AbsolutePaths:
    """The paths in a script's arguments, its source, and the files that it has read."""

    def __init__(self, layout: FileLayout, accesses: FileAccesses, texts: Iterable[str]) -> None:
        self._layout, self._accesses = layout, accesses
        self._in_data: set[str] = set()
        in_text = {name for text in texts for name in self._find(text).values()}
        read = self._names(accesses.read - accesses.sampled)
        for name in sorted(read, key=lambda name: (name.count(os.sep), name))[:_SEARCHED_FILES]:
            # Closing a file of the state directory would release this process's lock on it.
            if any(is_environment(layout.path_of(parent)) for parent in parents_of(name)):
                continue
            with suppress(OSError), open(layout.path_of(name), "rb") as file:
                content = file.read(_SEARCHED_BYTES)
                found = in_text if is_translated(name, len(content)) else self._in_data
                found.update(self._find(os.fsdecode(content)).values())
        tops = {name.partition(os.sep)[0] for name in self._in_data}
        self.names: Final = set(map(self._existing, in_text | tops))
        """The files and directories that the paths lead to."""

        self.shared: set[str] = set()
        """Those of ``names`` that are too large to be sent."""

    def too_large(self, sizes: Mapping[str, int]) -> set[str]:
        """Return the names whose selected files exceed the limits."""
        below: dict[str, list[int]] = {name: [] for name in self.names}
        for file, size in sizes.items() if below else ():
            for name in self.names.intersection((os.curdir, *parents_of(file), file)):
                below[name].append(size)
        return {
            name
            for name, found in below.items()
            if len(found) > ABSOLUTE_FILES_MAX or sum(found) > ABSOLUTE_BYTES_MAX
        }

    def tested_directories(self) -> set[str]:
        """Return the directories that must exist, so that the script's tests have equal results."""
        found = map(self._existing, self._names(self._accesses.probed))
        written = self._names(self._accesses.written)
        return {
            name
            for name in set(found) - written
            if is_below(name, self.names)
            and not is_below(name, self.shared)
            and os.path.isdir(self._layout.path_of(name))
            and not is_hidden_or_generated(os.path.basename(name))
        }

    def added_to(
        self,
        layout: FileLayout,
        texts: Iterable[str],
        files: Collection[str],
        directories: Iterable[str],
        own: Iterable[str],
    ) -> FileLayout:
        """Return a layout that describes the limits of the copy.

        Args:
            layout: the layout so far.
            texts: the arguments and the files that members translate.
            files: the names of the files that are sent.
            directories: the names of the directories that are sent even if they are empty.
            own: the paths of the source directories, which importers list.
        """
        served = _with_parents({*files, *directories, *self._names(self._accesses.written)})
        # The script may compare such a path with those in its data, which are not translated.
        compared = _with_parents(self._in_data) if self._in_data else set[str]()
        kept: set[bytes] = set()
        for text in texts:
            for (directory, rest), name in self._find(text).items():
                exists = os.path.exists(layout.path_of(name))
                # For a project in /data, the text may be the end of a path, as in root + "/data".
                is_ambiguous = directory.rfind(os.sep) == 0 and not (exists and rest.strip(os.sep))
                is_unsent = (exists and name not in served) or is_below(name, self.shared)
                if is_ambiguous or is_unsent or name in compared:
                    kept.add(os.fsencode(directory + rest))
        return msgspec.structs.replace(
            layout,
            kept=tuple(sorted(kept)),
            spelled=tuple(map(os.fsencode, sorted(self.names))),
            unsent=b"".join(map(entry_key, self._unsent(served, files, self._names(own)))),
            checked_files=self._checked_files(files),
        )

    def _unsent(self, served: set[str], files: Iterable[str], own: set[str]) -> list[str]:
        """Return the entries that the copy's directories lack.

        Entries that the set-up has used are omitted, because they are withheld on purpose.
        """
        accesses, unsent = self._accesses, list[str]()
        listed = self._names(accesses.listed)
        used = listed | self._names(accesses.read | accesses.tested | accesses.probed)
        known = served | _with_parents({name for name in used if not is_below(name, self.shared)})
        for directory in sorted(
            known.difference(files), key=lambda name: (name.count(os.sep), name)
        ):
            with suppress(OSError), os.scandir(self._layout.path_of(directory)) as entries:
                visible = (one for one in entries if not is_hidden_or_generated(one.name))
                names = (os.path.normpath(f"{directory}/{one.name}") for one in visible)
                lacking = list(islice((name for name in names if name not in known), _UNSENT_MAX))
                is_many = lacking and len(unsent) + len(lacking) >= _UNSENT_MAX
                unsent += [directory + ANY_ENTRY] if is_many else lacking
                if lacking and directory not in listed and directory not in own:
                    unsent.append(directory + LISTING)
        return unsent

    def _checked_files(self, sent: Iterable[str]) -> dict[bytes, int | None]:
        kinds: dict[tuple[str, str], str] = {}
        for name in sorted(sent):
            parent, _, entry = name.rpartition(os.sep)
            if not is_hidden_or_generated(entry):
                kinds[parent, entry.rpartition(".")[2] if "." in entry else ""] = name
        checked: dict[bytes, int | None] = {}
        for name in list(kinds.values())[:: len(kinds) // _CHECKED_FILES + 1]:
            if os.path.isfile(path := self._layout.path_of(name)):
                size = os.path.getsize(path)
                checked[os.fsencode(name)] = None if is_translated(name, size) else size
        return checked

    def _find(self, text: str) -> dict[tuple[str, str], str]:
        """Return the name for each match of ``path_pattern`` in a text."""
        names = {
            path: name for path, name in decoded(self._layout.spellings).items() if path in text
        }
        found: list[tuple[str, str]] = path_pattern(names).findall(text) if names else []
        return {(path, rest): os.path.normpath(names[path] + rest) for path, rest in found}

    def _existing(self, name: str) -> str:
        """Return a name or its nearest parent that exists, as for the start of a pattern."""
        names = name, *reversed(parents_of(name))
        return next((n for n in names if os.path.exists(self._layout.path_of(n))), os.curdir)

    def _names(self, recorded: Iterable[str]) -> set[str]:
        return set(filter(None, (self._layout.name_of(os.path.join("/", p)) for p in recorded)))


def _with_parents(names: set[str]) -> set[str]:
    directories = {name.rpartition(os.sep)[0] for name in names} - {""}
    return {os.curdir, *names, *directories}.union(*map(parents_of, directories))
