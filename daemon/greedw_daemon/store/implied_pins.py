"""Pins that follow from other files in the state directory, so they hold across restarts.

- A job's checkpoints pin its program and its model file, for export and resume.
- A script's own weights pin its program, for export.
- A script's results pin themselves and the same files, until all their states are released.
- A run that was started on this machine also pins its data, until its script has ended.

All functions block.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_daemon.checkpoints.own_weights import list_own_weights
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.store.entries import (
    ALL_STEPS,
    RELEASED,
    Entry,
    Kind,
    list_entries,
    model_entry,
    program_entries,
    program_entry,
    script_entry,
)

_RUN_FIELDS: Final = 10, 14, 18
"""Positions of ``job``, ``exit_code`` and ``name`` in ``RunRecord``, which is in a higher layer."""


def implied_pins(state_dir: Path) -> dict[str, set[Entry]]:
    """Return the pinned entries by job."""
    runs, unreleased = _incomplete_runs(state_dir), unreleased_jobs(state_dir)
    pins = {job: {script_entry(job)} for job in runs | unreleased}
    checkpointed = set[str](CheckpointStore(state_dir).jobs())
    for job, program in programs_by_job(state_dir).items():
        if job in runs:
            pins[job] |= program_entries(program, job)
        elif job in unreleased or job in checkpointed:
            pins.setdefault(job, set()).update((program_entry(program), model_entry(program, job)))
    for run, weights in list_own_weights(state_dir).items():
        if weights.program and not weights.error:
            pins.setdefault(run, set()).add(program_entry(weights.program))
    return pins


def programs_by_job(state_dir: Path) -> dict[str, bytes]:
    """Return the program of each job that has a model file, a checkpoint or own weights."""
    programs: dict[str, bytes] = {}
    for entry in list_entries(state_dir, Kind.MODEL):
        _, program, _, job = entry.split("/")
        with suppress(ValueError):
            programs[job] = bytes.fromhex(program)
    checkpoints = CheckpointStore(state_dir)
    for job in (job for job in checkpoints.jobs() if job not in programs):
        for stored in checkpoints.list_checkpoints(job, on_damaged=lambda _path, _error: None):
            if (state := stored.checkpoint.entry.job) and state.spec.program:
                programs[job] = state.spec.program.digest
    own = {run: one.program for run, one in list_own_weights(state_dir).items() if one.program}
    return own | programs


def unreleased_jobs(state_dir: Path) -> set[str]:
    """Return the jobs whose stored results a script may still read."""
    jobs = (path.name for path in state_dir.glob(Kind.SCRIPT.value))
    return {job for job in jobs if not _is_released(state_dir, job)}


def _incomplete_runs(state_dir: Path) -> set[str]:
    """Return this machine's runs whose scripts have not ended, unless they were given up."""
    runs: set[str] = set()
    for path in state_dir.glob("runs/*/record"):
        with suppress(OSError, msgspec.DecodeError):
            fields = dict(enumerate(msgspec.msgpack.decode(path.read_bytes(), type=list[Any])))
            job, exit_code, name = map(fields.get, _RUN_FIELDS)
            if job and exit_code is None and not _is_released(state_dir, name or job):
                runs.add(name or job)
    return runs


def _is_released(state_dir: Path, job: str) -> bool:
    try:
        return int((state_dir / script_entry(job) / RELEASED).read_text()) >= ALL_STEPS
    except (OSError, ValueError):
        return False
