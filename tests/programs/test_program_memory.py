"""A program that exceeds free memory is rejected, with sizes, before the first round."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import pytest
import uvloop

from greedw_daemon.worker.footprint import fit_spec_to_memory
from greedw_daemon.worker.programs.program_memory import check_micro_batch, check_vectors
from greedw_daemon.worker.shared_memory import SharedMemory, create_memory
from greedw_p2p.errors import DataSetError
from greedw_p2p.jobs.registry import allows_solo, open_job
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import MIB
from greedw_p2p.optim.settings import OptimizerKind, OptimizerSettings
from greedw_p2p.programs.errors import ProgramError
from tests.worker.conftest import start_worker  # noqa: F401 - a fixture

from .conftest import MakeProgram
from .rounds import spec_of

if TYPE_CHECKING:
    from tests.worker.conftest import StartWorker

SAMPLE_MIB = 4
MEMORY_INTENSIVE = f"""
import numpy as np

def model():
    return {{"weights": np.ones(1000)}}

def data():
    return [np.arange(3.0) for _ in range(64)], []

def loss(model, batch):
    held = np.ones(({SAMPLE_MIB} << 17) * len(batch))
    return (model["weights"] ** 2).sum() * held[-1]

def gradient(model, batch):
    return {{"weights": 2 * model["weights"] * len(batch)}}
"""


def free(mib: float) -> Callable[[], int]:
    return lambda: int(mib * MIB)


def needed_mib(message: str) -> int:
    found = re.search(r"needs about ([\d,]+) MiB of memory, and [\d,]+ MiB are free", message)
    assert found
    return int(found[1].replace(",", ""))


def test_oversized_model_is_rejected_before_it_is_created(make_program: MakeProgram) -> None:
    spec = spec_of(make_program(MEMORY_INTENSIVE))
    check_vectors(spec, free(300))
    with pytest.raises(ProgramError) as caught:
        check_vectors(spec, free(0.01))
    assert caught.value.hint


def large_spec(make_program: MakeProgram, **changes: object) -> JobSpec:
    """Return a job with a gradient of 100 MiB and a state of 200 MiB."""
    fields = {"payload_bytes": 100 * MIB, "solo_enabled": True} | changes
    spec = spec_of(
        make_program(MEMORY_INTENSIVE), optimizer=OptimizerSettings(OptimizerKind.MOMENTUM)
    )
    return msgspec.structs.replace(spec, **fields)


def test_large_model_allows_solo_mode_only_if_all_members_have_enough_memory(
    make_program: MakeProgram,
) -> None:
    roomy, warning = fit_spec_to_memory(large_spec(make_program), {"desk": 9000, "pi": 3150})
    assert (allows_solo(roomy), warning) == (True, "")
    tight, warning = fit_spec_to_memory(roomy, {"desk": 9000, "pi": 2000})  # as for a resumed job
    assert not allows_solo(tight)
    assert "needs 3,150 MiB of free memory for it, and pi has 2,000. --without" in warning
    assert fit_spec_to_memory(roomy, {"pi": 2000}) == (tight, "")
    check_vectors(tight, free(2000))
    with pytest.raises(ProgramError) as caught:
        check_vectors(roomy, free(2000))
    assert "--together" in caught.value.hint


@pytest.mark.parametrize("changes", [{"solo_enabled": False}, {"payload_bytes": MIB}])
@pytest.mark.parametrize("mib", [1, 99_000])
def test_spec_is_unchanged_if_solo_mode_is_off_or_the_model_is_small(
    make_program: MakeProgram, changes: dict[str, object], mib: int
) -> None:
    spec = large_spec(make_program, **changes)
    assert fit_spec_to_memory(spec, {"desk": mib, "pi": mib}) == (spec, "")


def refused(path: Path) -> tuple[str, str]:
    """Return the error and hint for oversized micro-batches. Run this in a fresh process.

    The kernel may reclaim cold pages from a long-running process, which hides new allocations.
    """
    spec = spec_of(path, micro_batch_size=32, batch=64)
    job = open_job(spec)
    memory = SharedMemory.allocate(create_memory(), job.layout)
    check_micro_batch(job, memory, spec, free(32 * SAMPLE_MIB * 1.5))
    with pytest.raises(ProgramError) as caught:
        check_micro_batch(job, memory, spec, free(32 * SAMPLE_MIB / 2))
    return str(caught.value), caught.value.hint


def test_oversized_micro_batch_is_rejected_by_extrapolating_from_a_few_samples(
    make_program: MakeProgram,
) -> None:
    ask = f"from {refused.__module__} import *; print(*refused(Path(sys.argv[1])), sep='\\n')"
    command = [sys.executable, "-c", f"import sys; {ask}", str(make_program(MEMORY_INTENSIVE))]
    root = Path(__file__).parents[2]
    message, hint = subprocess.check_output(command, text=True, cwd=root).splitlines()
    assert needed_mib(message) == pytest.approx(32 * SAMPLE_MIB, rel=0.2)
    assert "--micro-batch" in hint


def test_worker_rejects_job_that_exceeds_memory_and_accepts_the_next(
    start_worker: "StartWorker",  # noqa: F811
    make_program: MakeProgram,
) -> None:
    spec = spec_of(make_program(MEMORY_INTENSIVE), micro_batch_size=2)
    huge = msgspec.structs.replace(spec, payload_bytes=2**44)

    async def main() -> None:
        async with start_worker() as (worker, _):
            with pytest.raises(DataSetError, match=r"needs about .* are free"):
                await worker.prepare(huge, initialise=False)
            await worker.prepare(spec, initialise=True)

    uvloop.run(main())
