"""A program that exceeds free memory is rejected, with sizes, before the first round."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import uvloop

from greedw_daemon.worker.footprint import footprint_bytes
from greedw_daemon.worker.process.micro_batches.program_memory import (
    check_micro_batch,
    check_vectors,
)
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.limits import MIB
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.loading.registry import open_replica
from tests.daemon.worker.conftest import start_worker  # noqa: F401 - a fixture
from tests.support.specs import changed_spec

from .conftest import MakeProgram
from .rounds import examine_program, spec_of

if TYPE_CHECKING:
    from tests.daemon.worker.conftest import StartWorker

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
TORCH_MEMORY_INTENSIVE = f"""
import torch

torch.set_num_threads(1)

def model():
    return torch.nn.Linear(3, 1)

def data():
    return list(torch.randn(64, 3)), []

def loss(model, batch):
    held = torch.ones(({SAMPLE_MIB} << 18) * len(batch))
    return model(batch).square().mean() * held[-1]
"""


def free(mib: float) -> Callable[[], int]:
    return lambda: int(mib * MIB)


def needed_mib(message: str) -> int:
    found = re.search(r"needs about ([\d,]+) MiB of memory, and [\d,]+ MiB are free", message)
    assert found
    return int(found[1].replace(",", ""))


@pytest.mark.slow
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
    return changed_spec(spec, **fields)


@pytest.mark.slow
def test_large_model_needs_less_memory_if_solo_mode_is_allowed(make_program: MakeProgram) -> None:
    solo, parallel = large_spec(make_program), large_spec(make_program, solo_enabled=False)
    needed = footprint_bytes(solo) / MIB
    assert 300 < needed < footprint_bytes(parallel) / MIB
    check_vectors(solo, free(needed))
    with pytest.raises(ProgramError) as caught:
        check_vectors(parallel, free(needed))
    assert needed_mib(str(caught.value)) == footprint_bytes(parallel) // MIB


def check(spec: JobSpec, mib: float) -> ProgramHost:
    """Check a job's micro-batches against that much free memory."""
    replica = open_replica(spec, ProgramLoader(host := ProgramHost()))
    replica.initialize()
    check_micro_batch(
        replica, spec, aligned_floats(replica.layout.gradient.elements), host, free(mib)
    )
    return host


def refused(path: Path) -> tuple[str, str]:
    """Return the error and hint for oversized micro-batches. Run this in a fresh process.

    The kernel may reclaim cold pages from a long-running process, which hides new allocations.
    """
    spec = spec_of(path, micro_batch_size=32, batch=64)
    check(spec, 32 * SAMPLE_MIB * 1.5)
    with pytest.raises(ProgramError) as caught:
        check(spec, 32 * SAMPLE_MIB / 2)
    return str(caught.value), caught.value.hint


def fitted(path: Path) -> tuple[int]:
    """Return the micro-batch size that is chosen for 32 samples' memory, in a fresh process."""
    spec, _ = examine_program(path, batch=64)
    assert spec.has_flexible_micro_batch
    return (check(spec, 32 * SAMPLE_MIB).micro_batch_max,)


def in_fresh_process(function: Callable[[Path], object], path: Path) -> list[str]:
    call = f"print(*{function.__name__}(Path(sys.argv[1])), sep='\\n')"
    command = [sys.executable, "-c", f"import sys; from {__name__} import *; {call}", str(path)]
    return subprocess.check_output(command, text=True, cwd=Path(__file__).parents[3]).splitlines()


@pytest.mark.slow
def test_micro_batch_of_free_size_shrinks_to_fit_the_memory(make_program: MakeProgram) -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    (size,) = in_fresh_process(fitted, make_program(TORCH_MEMORY_INTENSIVE))
    assert 8 <= int(size) < 32


@pytest.mark.slow
def test_oversized_micro_batch_is_rejected_by_extrapolating_from_a_few_samples(
    make_program: MakeProgram,
) -> None:
    message, hint = in_fresh_process(refused, make_program(MEMORY_INTENSIVE))
    assert needed_mib(message) == pytest.approx(32 * SAMPLE_MIB, rel=0.2)
    assert "--micro-batch" in hint


@pytest.mark.slow
def test_worker_rejects_job_that_exceeds_memory_and_accepts_the_next(
    start_worker: "StartWorker",  # noqa: F811
    make_program: MakeProgram,
) -> None:
    spec = spec_of(make_program(MEMORY_INTENSIVE), micro_batch_size=2)
    huge = changed_spec(spec, payload_bytes=2**42)

    async def main() -> None:
        async with start_worker() as (worker, _):
            with pytest.raises(DataSetError, match=r"needs about .* are free"):
                await worker.prepare(huge, initialise=False)
            await worker.prepare(spec, initialise=True)

    uvloop.run(main())
