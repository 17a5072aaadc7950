"""The subprocess in which ``greedw check`` runs a trial round of a program.

It runs the job as a member's worker does, with the same memory layout and the same calls. Usage:
``check_round DESCRIPTOR TRIAL DEVICE``.
"""

import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.files.check_program import RoundTrial, TrialResult
from greedw_cli.isolation import serve
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.worker.programs.program_memory import memory_headroom
from greedw_p2p.errors import ConfigError, DaemonError, GreedwError
from greedw_p2p.ids import JobId
from greedw_p2p.jobs.kinds import PROGRAM
from greedw_p2p.jobs.registry import open_data
from greedw_p2p.limits import KIB
from greedw_p2p.programs.machine import PROGRAM_HOST

_MEASURE_S_MAX: Final = 2.0
"""The time of a batch that would take longer is extrapolated instead of measured."""


def main(request: bytes) -> TrialResult:
    """Run the trial round, and return its result or error."""
    try:
        return _run_trial(msgspec.json.decode(request, type=RoundTrial))
    except GreedwError as error:
        hint = error.hint if isinstance(error, ConfigError | DaemonError) else ""
        return TrialResult(error=str(error), hint=hint)


def _run_trial(trial: RoundTrial) -> TrialResult:
    PROGRAM_HOST.measure_headroom, options = memory_headroom, trial.use
    data_info = open_data(PROGRAM, trial.path, options)
    request = JobRequest(
        PROGRAM,
        data_dir=trial.path,
        batch=min(options.batch, data_info.samples),
        seed=options.seed,
        optimizer=trial.optimizer,
        program="0" * 32,
        program_name=Path(trial.path).name,
        micro_batch=options.micro_batch,
        precision=options.precision,
    )
    spec = request.spec(JobId("check-1"), data_info)
    # Imported lazily: they load numba, which would delay reporting a program's import error.
    from greedw_daemon.worker.shared_memory import SharedMemory, create_memory  # noqa: PLC0415
    from greedw_p2p.jobs.programs.program import open_job  # noqa: PLC0415

    job = open_job(spec)
    memory = SharedMemory.allocate(create_memory(), job.layout)
    memory.prefault()
    job.warm()
    state, new_state = memory.states
    job.initial_state(state)
    start, stop = spec.batch_range(0)

    def compute(positions: range, buffer_index: int) -> float:
        start_s = time.perf_counter()
        result = job.compute(
            state,
            0,
            positions.start,
            len(positions),
            gradient=memory.sums[buffer_index],
            ready=lambda _: None,
        )
        if result.fault:
            raise GreedwError(result.fault)
        return time.perf_counter() - start_s

    first = range(start, min(start + spec.micro_batch_size, stop))
    compute(first, 0)
    seconds = compute(first, 1)
    batch_s = _batch_seconds(compute, range(start, stop), seconds, len(first))
    job.apply(state, 0, memory.sums[0], new_state)
    job.evaluate(new_state, 0, min(spec.held_out, spec.micro_batch_size))
    return TrialResult(
        digest=data_info.digest.hex(),
        parameters=job.parameter_count,
        samples=spec.samples,
        held_out=spec.held_out,
        round_bytes=job.layout.gradient.nbytes,
        memory_bytes=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * KIB,
        batch_ms=round(1000 * batch_s, 3),
        notes=tuple(line.removeprefix("note: ") for line in data_info.description),
    )


def _batch_seconds(
    compute: Callable[[range, int], float], positions: range, seconds: float, samples: int
) -> float:
    """Return the time of a whole batch, extrapolated from a part if the batch is slow."""
    projected = seconds / samples * len(positions)
    return compute(positions, 0) if projected < _MEASURE_S_MAX else projected


if __name__ == "__main__":
    serve(main)
