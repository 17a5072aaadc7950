"""Finds the edits that a resumed run lacks, because it keeps its submitted source."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.whole_runs.directories import (
    read_project,
    read_sent_run,
)
from greedw_daemon.whole_runs.path_lists import PathState
from greedw_p2p.errors import GreedwError

_SOURCE_SUFFIXES: Final = b".py", b".sh", b".ipynb", b".yaml", b".yml", b".toml"


def edited_sources(state_dir: Path, names: Iterable[str]) -> list[str]:
    """Return the source and configuration files that differ from those of some runs."""
    edited = set[str]()
    compared = set[object]()
    for name in names:
        with suppress(OSError, GreedwError):
            run = read_sent_run(state_dir, name)
            if run is not None and run.order.submission.project not in compared:
                compared.add(run.order.submission.project)
                states = read_project(state_dir, run.order.submission).states
                edited.update(os.path.relpath(one.name) for one in states if _is_edited(one))
    return sorted(edited)


def _is_edited(state: PathState) -> bool:
    if state.content is None or not state.path.endswith(_SOURCE_SUFFIXES):
        return False
    return not state.has_content_of(PathState.read(state.name))
