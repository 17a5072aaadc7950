"""Finds the runs of other projects, which a pattern omits: most projects have a ``train.py``."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.status import RunStatus
from greedw_daemon.whole_runs.directories import read_command, read_sent_run
from greedw_p2p.compute.shipping.project_files import marked_project
from greedw_p2p.errors import GreedwError


def other_projects(state_dir: Path, runs: Iterable[RunStatus]) -> dict[str, Path]:
    """Return the project of each local run that belongs to another one than the working directory.

    The result is empty outside the projects of all runs.
    """
    found = ((run.id, _project_of(state_dir, run)) for run in runs if run.is_local)
    projects = {name: project for name, project in found if project is not None}
    enclosing = [one for one in projects.values() if Path.cwd().is_relative_to(one)]
    if not enclosing:
        return {}
    current = max(enclosing, key=lambda project: len(project.parts))
    return {name: project for name, project in projects.items() if project != current}


def _project_of(state_dir: Path, run: RunStatus) -> Path | None:
    with suppress(OSError, GreedwError):  # its files may have been removed
        if run.whole is None:
            directory = Path(os.fsdecode(RunDirectory.named(state_dir, run.id).read().directory))
            return marked_project(directory) or directory
        if (sent := read_sent_run(state_dir, run.id)) is not None:
            return Path(os.fsdecode(read_command(state_dir, sent.order.submission).project))
    return None
