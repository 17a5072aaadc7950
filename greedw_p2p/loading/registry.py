"""The registry of job kinds: layout, data and job construction for each kind.

This module is cheap to import. Models, kernels and numba are imported when a job needs them.
"""

from typing import TYPE_CHECKING, Any

import msgspec

from greedw_p2p.compute.jobs.job import (
    DataOptions,
    DataSetInfo,
    Job,
    JobFamily,
    JobLayout,
    StateArray,
)
from greedw_p2p.compute.jobs.replica import Replica
from greedw_p2p.description.kinds import (
    ALLREDUCE,
    PROGRAM,
    TEXT_CNN,
    is_pagerank,
    job_kinds,
)
from greedw_p2p.description.mode import ExecutionMode, LocalSgd, Reduction
from greedw_p2p.description.spec import JobSizes, JobSpec
from greedw_p2p.description.tasks import TrainingTask
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.errors import JobError
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout, ElementKind

if TYPE_CHECKING:
    from greedw_p2p.compute.models.model import Model
    from greedw_p2p.loading.program_loader import ProgramLoader


def with_sizes(spec: JobSpec) -> JobSpec:
    """Return the spec with the sizes that its model and optimizer determine.

    Raises:
        JobError: this version of greedw does not support the job kind or the spec.
    """
    plain = msgspec.structs.replace(spec, first_round=0, mode=ExecutionMode())
    layout = _family_of(spec.kind).layout_of(plain)
    model_bytes = layout_of(_without_optimizer_state(plain)).state_bytes
    int8_bytes = 0
    if isinstance(spec.task, TrainingTask):
        int8_bytes = layout_of(plain.with_mode(reduction=Reduction.INT8)).gradient.nbytes
    optimizer_bytes = layout.state_bytes - model_bytes
    sizes = JobSizes(layout.gradient.nbytes, int8_bytes, model_bytes, optimizer_bytes)
    return msgspec.structs.replace(spec, sizes=sizes)


def _without_optimizer_state(spec: JobSpec) -> JobSpec:
    """Return the spec in a mode that replicates only the model."""
    return spec.with_mode(local=LocalSgd(round_steps=1))


def layout_of(spec: JobSpec) -> JobLayout:
    """Return a job's memory layout without reading its data.

    Raises:
        JobError: this version of greedw does not support the job kind or the spec.
    """
    layout = _family_of(spec.kind).layout_of(_unquantized_spec(spec))
    if (packed := spec.bfloat16_gradients) is not None:
        gradient = BucketLayout((packed.nbytes // ELEMENT_BYTES,), ElementKind.BFLOAT16_BLOCKS)
        return JobLayout(gradient, layout.state_bytes)
    if spec.mode.reduction == Reduction.FLOAT32:
        return layout
    from greedw_p2p.compute.jobs.formats.selection import number_format  # noqa: PLC0415

    return number_format(spec, layout).layout


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the arrays that a job's state consists of.

    Raises:
        JobError: this version of greedw does not support the job kind.
    """
    return _family_of(spec.kind).state_arrays(spec)


def parameter_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the model's arrays in a training job's state. They precede the optimizer's."""
    return state_arrays(_without_optimizer_state(spec))


def open_data(kind: str, data_dir: str, options: DataOptions | None = None) -> DataSetInfo:
    """Read the data set for a job kind. An empty ``data_dir`` selects the embedded one.

    ``options`` holds options that affect the result, such as a text model's size. None selects the
    defaults.

    Raises:
        JobError: this version of greedw does not support the job kind, or the kind has no data.
        DataSetError: a file is missing, truncated or malformed. The message names the path.
    """
    return _family_of(kind).open_data(kind, data_dir, options)


def open_replica(spec: JobSpec, programs: "ProgramLoader | None" = None) -> Replica:
    """Load a job's data and model, and return a replica that has no state yet.

    ``programs`` provides a program's model; by default, a new one is built.

    Raises:
        JobError: this version of greedw does not support the job kind or the spec.
        DataSetError: the data cannot be read, or is not the data set that the spec names.
    """
    from greedw_p2p.compute.jobs.flat_replica import flat_replica  # noqa: PLC0415

    if spec.kind != PROGRAM:
        return flat_replica(spec, open_job(spec), state_arrays(spec))
    from greedw_p2p.compute.programs.numpy_backend import NumpyBackend  # noqa: PLC0415
    from greedw_p2p.compute.programs.rounds.numpy_job import NumpyProgramJob  # noqa: PLC0415
    from greedw_p2p.loading.program_loader import ProgramLoader  # noqa: PLC0415

    inner = _inner_spec(spec)
    program, backend = (programs or ProgramLoader()).open(inner)
    if isinstance(backend, NumpyBackend):
        job = NumpyProgramJob(inner, program, backend)
        return flat_replica(spec, job, state_arrays(spec), job.non_gradient_indices)
    from greedw_p2p.compute.pytorch.training.opening import torch_replica  # noqa: PLC0415

    return torch_replica(spec, inner, program, backend)


def open_job(spec: JobSpec) -> Job:
    """Load the data of a job with a flat state, and allocate its scratch memory.

    The job has float32 gradients and one step per round. Its replica adds the execution mode.

    Raises:
        JobError: this version of greedw does not support the job kind or the spec.
        DataSetError: the data cannot be read, or is not the data set that the spec names.
    """
    return _family_of(spec.kind).open_job(_inner_spec(spec))


def _inner_spec(spec: JobSpec) -> JobSpec:
    """Return the spec of the job that computes float32 gradients, one step per round."""
    if spec.mode.local is None:
        return _unquantized_spec(spec)
    if spec.kind == TEXT_CNN or spec.mode.reduction is Reduction.EXACT:
        feature = spec.kind if spec.kind == TEXT_CNN else "exact sums"
        raise JobError(f"local steps are not supported with {feature}")
    from greedw_p2p.compute.jobs.local_sgd.trajectory import inner_spec  # noqa: PLC0415

    return inner_spec(spec)


def open_model(kind: str, text: TextSettings | None = None) -> "Model[Any]":
    """Create the model for a training job kind, with its own scratch memory.

    Raises:
        JobError: the kind is a text model and ``text`` is not given.
    """
    if kind == TEXT_CNN:
        from greedw_p2p.compute.jobs.built_in.text_training import sizes_of  # noqa: PLC0415
        from greedw_p2p.compute.models.text_cnn import TextCnn  # noqa: PLC0415

        return TextCnn(sizes_of(text))
    from greedw_p2p.compute.jobs.built_in import image_training  # noqa: PLC0415

    return image_training.open_model(kind)


def _unquantized_spec(spec: JobSpec) -> JobSpec:
    """Return the spec of the inner job. With int8 reduction, that job computes float32."""
    is_quantized = spec.mode.reduction == Reduction.INT8
    return spec.with_mode(reduction=Reduction.FLOAT32) if is_quantized else spec


def _family_of(kind: str) -> JobFamily:
    # Imported lazily: the command line imports this module and must not wait for numba.
    if kind == PROGRAM:
        from greedw_p2p.loading import program_jobs  # noqa: PLC0415

        return program_jobs
    if kind not in job_kinds():
        raise JobError(f"no job is called {kind!r}; there are: {', '.join(job_kinds())}")
    if kind == ALLREDUCE:
        from greedw_p2p.compute.jobs import allreduce  # noqa: PLC0415

        return allreduce
    if is_pagerank(kind):
        from greedw_p2p.compute.jobs import pagerank  # noqa: PLC0415

        return pagerank
    if kind == TEXT_CNN:
        from greedw_p2p.compute.jobs.built_in import text_training  # noqa: PLC0415

        return text_training
    from greedw_p2p.compute.jobs.built_in import image_training  # noqa: PLC0415

    return image_training
