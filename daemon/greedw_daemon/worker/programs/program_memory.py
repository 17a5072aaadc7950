"""Whether a program fits into this machine's memory, before it is tried in full.

The kernel does not refuse memory, it kills who takes too much. The vectors that a job needs follow
from the model's size. What a micro-batch takes in the model only shows when one is computed: so a
few of its samples are, and from them follows what all will take.
"""

import ctypes
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.worker.footprint import footprint_bytes
from greedw_daemon.worker.shared_memory import SharedMemory, available_bytes
from greedw_p2p.jobs.job import Job
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.programs.faults import ProgramError

_TRIED: Final = 2
"""Samples: as few as normalisation takes."""


def check_vectors(spec: JobSpec, free: Callable[[], int] = available_bytes) -> None:
    """Refuse a job whose model is too large, before that is made.

    Raises:
        ProgramError: it is; it says how much is needed, and free.
    """
    needed = footprint_bytes(spec)
    if needed > (available := free()):
        raise _too_large(spec, needed, available, "train with --optimizer sgd, which keeps nothing")


def check_micro_batch(
    job: Job, memory: SharedMemory, spec: JobSpec, free: Callable[[], int] = available_bytes
) -> None:
    """Refuse a job whose micro-batches are too large, on the evidence of a few samples.

    Raises:
        ProgramError: they are; it says how much is needed, and free.
    """
    together = spec.grain if spec.local is None else spec.local.together
    whole = min(together, spec.batch, spec.samples)
    few = min(_TRIED, whole)

    def taken_by(samples: int) -> int:
        return _taken_by(
            lambda: job.compute(
                memory.states[0], 0, 0, samples, gradient=memory.sums[0], ready=lambda _: None
            )
        )

    taken = taken_by(few)
    # That much at most, as a part of it is the same for any number of samples.
    if taken * whole <= (available := free()) * few:
        return
    needed = 2 * taken
    if needed <= available and 2 * few <= whole:
        more = taken_by(2 * few)
        needed = more + (more - taken) * (whole - 2 * few) // few
    if needed > available:
        hint = f"a micro-batch may be smaller: --micro-batch {few}"
        if spec.program and spec.program.findings and not spec.program.findings.is_splittable:
            hint = "its loss needs whole batches, so choose a smaller --batch"
        raise _too_large(spec, needed, available, hint)


def room_for(work: Callable[[], object]) -> float:
    """Do some work, and return how many times the memory that it took is free."""
    return available_bytes() / max(_taken_by(work), 1)


def _too_large(spec: JobSpec, needed: int, available: int, hint: str) -> ProgramError:
    free = f"{available / MIB:,.0f} MiB are free"
    hint += (
        "; it needs less with train --together, or if it is resumed on this machine" * spec.has_room
    )
    return ProgramError(f"it needs about {needed / MIB:,.0f} MiB of memory, and {free}", hint=hint)


def _taken_by(work: Callable[[], object]) -> int:
    """Return by how many bytes some work makes this process grow; 0 where the kernel is silent."""
    with suppress(AttributeError):  # of glibc: what was freed before would hide what is taken now
        ctypes.CDLL(None).malloc_trim(0)
    with suppress(OSError):
        Path("/proc/self/clear_refs").write_text("5", encoding="ascii")  # forget the highest size
    before = _highest_bytes()
    work()
    return _highest_bytes() - before


def _highest_bytes() -> int:
    with suppress(OSError):
        for line in Path("/proc/self/status").read_text(encoding="utf-8").splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * KIB
    return 0
