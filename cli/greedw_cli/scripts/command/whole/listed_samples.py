"""Finds the lists whose samples exist on this machine, but outside the sent paths.

A host may have the same files. If it lacks them, a run that reads the list fails. Each submission
searches, so it reads only some parts of the likeliest lists.
"""

import heapq
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.whole_runs.path_lists import UnsentSamples
from greedw_p2p.compute.shipping.project_files import is_general_directory
from greedw_p2p.limits import KIB

_SUFFIXES: Final = (".csv", ".json", ".jsonl", ".list", ".lst", ".scp", ".tsv", ".txt", ".yaml")
_LISTS_MAX: Final = 64
_PARTS: Final = 8
_PART_BYTES: Final = 4 * KIB
_PATHS_MAX: Final = 32
_SAMPLES_MIN: Final = 3
"""A configuration names one or two files, often only to record its own history."""

_PATH: Final = re.compile(rb"""(?<![\w./~-])/[^\0-\x1f,;"'|]+""")
_NO_SAMPLE: Final = re.compile(r"/\.|\.py\Z")


def find_unsent_samples(
    sizes: Mapping[str, int | None], is_unsent: Callable[[str], bool]
) -> Iterator[UnsentSamples]:
    """Search the selected files, the least nested first."""
    lists = (
        (n.count(os.sep), -size, n) for n, size in sizes.items() if size and n.endswith(_SUFFIXES)
    )
    for _, _, name in heapq.nsmallest(_LISTS_MAX, lists):
        with suppress(OSError):
            paths = _paths_in(name)
            tested = {*paths[:: len(paths) // _PATHS_MAX + 1], *paths[-1:]}
            samples = sorted(one for one in map(_existing_file, tested) if one and is_unsent(one))
            if len(samples) >= _SAMPLES_MIN:
                places = tuple(map(os.fsencode, _places_of(samples)))
                yield UnsentSamples(os.fsencode(name), os.fsencode(samples[0]), places)


def _paths_in(name: str) -> list[str]:
    with open(name, "rb", buffering=0) as file:
        last = max(os.fstat(file.fileno()).st_size - _PART_BYTES, 0)
        starts = {last * number // (_PARTS - 1) for number in range(_PARTS)}
        parts = [os.pread(file.fileno(), _PART_BYTES, start) for start in starts]
    found = _PATH.findall(b"\n".join(parts).replace(b"\\/", b"/"))
    return sorted(set(map(os.fsdecode, found)))


def _existing_file(field: str) -> str:
    """Return the file that a field names. A label may follow it after a space."""
    paths = (one for one in (field, field.partition(" ")[0]) if not _NO_SAMPLE.search(one))
    return next(map(os.path.normpath, filter(os.path.isfile, paths)), "")


def _places_of(samples: list[str]) -> list[str]:
    """Return the paths to send, which are never a home or a system directory."""
    for places in ({os.path.commonpath(samples)}, set(map(os.path.dirname, samples))):
        if not any(
            is_general_directory(Path(one)) or Path.cwd().is_relative_to(one) for one in places
        ):
            return sorted(places)
    return samples
