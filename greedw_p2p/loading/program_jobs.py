"""Jobs that train a user program. A :class:`greedw_p2p.compute.jobs.job.JobFamily`.

For these jobs, the spec's ``data_dir`` is the path of the program file on this machine.

A daemon imports this module for its first checkpoint, which may follow the installation of a newer
release. The modules that run programs are therefore imported only where they are needed.
"""

# ruff: noqa: PLC0415

from typing import TYPE_CHECKING

from greedw_p2p.compute.jobs.job import (
    DataOptions,
    DataSetInfo,
    JobLayout,
    StateArray,
)
from greedw_p2p.compute.programs.flat_layout import PARAMETERS
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.reduction.layout import ELEMENT_BYTES

if TYPE_CHECKING:
    from greedw_p2p.compute.programs.rounds.numpy_job import NumpyProgramJob


def layout_of(spec: JobSpec) -> JobLayout:
    """Return the layout of a job's vectors."""
    from greedw_p2p.compute.programs.rounds import numpy_job

    return numpy_job.layout_of(spec)


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the flat vectors. The job's ``ModelFile`` names the arrays within them."""
    elements = spec.payload_bytes // ELEMENT_BYTES
    names = (PARAMETERS, *spec.state_slots)
    return tuple(
        StateArray(name, (elements,), row * spec.payload_bytes) for row, name in enumerate(names)
    )


def open_data(kind: str, data_dir: str, options: DataOptions | None) -> DataSetInfo:
    """Import the program and create its data and model.

    Raises:
        ProgramError: the program has an error, or something it needs is missing on this machine.
    """
    from greedw_p2p.loading.program_loader import ProgramLoader

    del kind
    return ProgramLoader().inspect(
        data_dir, options if isinstance(options, ProgramOptions) else None
    )


def open_job(spec: JobSpec) -> "NumpyProgramJob":
    """Open a program whose model is a dict of numpy arrays; raises DataSetError."""
    from greedw_p2p.compute.programs.numpy_backend import NumpyBackend
    from greedw_p2p.compute.programs.rounds.numpy_job import NumpyProgramJob
    from greedw_p2p.loading.program_loader import ProgramLoader

    program, backend = ProgramLoader().open(spec)
    assert isinstance(backend, NumpyBackend), "a PyTorch model needs registry.open_replica"
    return NumpyProgramJob(spec, program, backend)
