"""Pins that follow from other files in the state directory, so they hold across restarts.

- A job's checkpoints pin its program and its model file, for export and resume.
- A script's results pin themselves and the same files, until all their states are released.
- A run that was started on this machine also pins its data, until its script has ended.

All functions block.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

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


def implied_pins(state_dir: Path) -> dict[str, set[Entry]]:
    """Return the pinned entries by job."""
    runs, unreleased = incomplete_runs(state_dir), unreleased_jobs(state_dir)
    pins = {job: {script_entry(job)} for job in runs | unreleased}
    checkpointed = set[str](CheckpointStore(state_dir).jobs())
    for job, program in programs_by_job(state_dir).items():
        if job in runs:
            pins[job] |= program_entries(program, job)
        elif job in unreleased or job in checkpointed:
            pins.setdefault(job, set()).update((program_entry(program), model_entry(program, job)))
    return pins


def programs_by_job(state_dir: Path) -> dict[str, bytes]:
    """Return the program of each job that has a model file or a checkpoint."""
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
    return programs


def unreleased_jobs(state_dir: Path) -> set[str]:
    """Return the jobs whose stored results a script may still read."""
    jobs: set[str] = set()
    for path in state_dir.glob(Kind.SCRIPT.value):
        with suppress(OSError, ValueError):
            if int((path / RELEASED).read_text()) >= ALL_STEPS:
                continue
        jobs.add(path.name)
    return jobs


def incomplete_runs(state_dir: Path) -> set[str]:
    """Return the jobs of this machine's runs whose scripts have not ended."""
    jobs: set[str] = set()
    for path in state_dir.glob("runs/*/record"):
        with suppress(OSError, msgspec.DecodeError, ValueError):
            # Fields of ``RunRecord``, which is in a higher layer. Their positions never change.
            job, _, _, _, exit_code = msgspec.msgpack.decode(path.read_bytes(), type=list)[10:15]
            if job and exit_code is None:
                jobs.add(job)
    return jobs
