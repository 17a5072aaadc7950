"""The subprocess in which ``greedw check`` performs a dry run of a program.

It runs the job as a member's worker does, with the same calls. Usage:
``check_round DESCRIPTOR DRY_RUN DEVICE``.
"""

import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.files.check_program import DryRunRequest, DryRunResult
from greedw_cli.isolation import configured_device, serve
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.worker.process.micro_batches.program_memory import (
    check_micro_batch,
    memory_headroom,
)
from greedw_daemon.worker.process.script_isolation import make_writes_private
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.shipping.launch import original_projects
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.errors import ConfigError, DaemonError, GreedwError
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.limits import KIB
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.loading.registry import open_replica

_MEASURE_S_MAX: Final = 2.0
"""Longest batch time that is measured. The time of a slower batch is extrapolated."""


def main(request: bytes) -> DryRunResult:
    """Perform the dry run, and return its result or error."""
    try:
        return _run_round(msgspec.json.decode(request, type=DryRunRequest))
    except GreedwError as error:
        hint = error.hint if isinstance(error, ConfigError | DaemonError) else ""
        return DryRunResult(error=str(error), hint=hint)


def _run_round(dry_run: DryRunRequest) -> DryRunResult:
    directory = Path(dry_run.path).parent
    make_writes_private(original_projects(directory), [str(directory.parents[1])])
    host = ProgramHost(configured_device(), measure_headroom=memory_headroom)
    programs, options = ProgramLoader(host), dry_run.use
    data_info = programs.inspect(dry_run.path, options)
    request = JobRequest(
        PROGRAM,
        data_dir=dry_run.path,
        batch=min(options.batch, data_info.samples),
        seed=options.seed,
        optimizer=dry_run.optimizer,
        program="0" * 32,
        program_name=Path(dry_run.path).name,
        micro_batch=options.micro_batch,
        precision=options.precision,
    )
    spec = request.spec(JobId("check-1"), data_info)
    replica = open_replica(spec, programs)
    gradient = aligned_floats(replica.layout.gradient.elements)
    replica.warm()
    replica.initialize()
    if spec.has_flexible_micro_batch:
        check_micro_batch(replica, spec, gradient, host)
    start, stop = spec.batch_range(0)

    def compute(positions: range) -> float:
        start_s = time.perf_counter()
        replica.begin_share(len(positions), lambda: None, extends=False)
        result = replica.compute(
            0, positions.start, len(positions), gradient=gradient, ready=lambda _: None
        )
        if result.fault:
            raise GreedwError(result.diagnosis.locate(result.fault))
        return time.perf_counter() - start_s

    first = range(start, min(start + spec.unit_samples, stop))
    compute(first)
    batch_s = _batch_seconds(compute, range(start, stop), compute(first), len(first))
    gradient /= len(first)
    replica.apply(0, gradient)
    replica.evaluate(0, min(spec.held_out, spec.unit_samples))
    return DryRunResult(
        digest=data_info.digest.hex(),
        parameters=data_info.parameters,
        samples=spec.samples,
        held_out=spec.held_out,
        round_bytes=replica.layout.gradient.nbytes,
        memory_bytes=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * KIB,
        batch_ms=round(1000 * batch_s, 3),
        device=host.device_description,
        notes=tuple(line.removeprefix("note: ") for line in data_info.lines),
    )


def _batch_seconds(
    compute: Callable[[range], float], positions: range, seconds: float, samples: int
) -> float:
    """Return the time of a whole batch, extrapolated from a part if the batch is slow."""
    projected = seconds / samples * len(positions)
    return compute(positions) if projected < _MEASURE_S_MAX else projected


if __name__ == "__main__":
    serve(main)
