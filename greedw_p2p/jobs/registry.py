"""Which kinds of jobs there are, and how each is opened.

Importing this costs little: models, kernels and numba are imported when a job needs them.
"""

from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from greedw_p2p.errors import JobError
from greedw_p2p.jobs.job import DataSetFacts, DataUse, Family, Job, JobLayout, StateArray
from greedw_p2p.jobs.kinds import (
    ALLREDUCE,
    PROGRAM,
    TEXT_CNN,
    job_kinds,
    only_measures,
    ranks_nodes,
)
from greedw_p2p.jobs.spec import JobSpec, PlanStyle, Reduction, Shares
from greedw_p2p.models.text_settings import TextSettings
from greedw_p2p.optim.settings import OptimizerKind, OptimizerSettings

if TYPE_CHECKING:
    from greedw_p2p.models.model import Model


def may_rest(spec: JobSpec) -> bool:
    """Tell whether members may rest while a job runs that is sooner done without them.

    With local steps the result depends on who takes part: the user wants them all.
    """
    return _chooses_freely(spec) and not spec.without and spec.local is None


def may_train_alone(spec: JobSpec) -> bool:
    """Tell whether one node may train stretches of a job by itself, where that is sooner.

    Raises:
        JobError: if this version of greedw has no such kind of job, or not with this spec.
    """
    return _chooses_freely(spec) and spec.local is None and layout_of(spec).holds_states


def _chooses_freely(spec: JobSpec) -> bool:
    """Tell whether greedw chooses who trains, and the user has not said how."""
    is_free = spec.plan is PlanStyle.AUTO and spec.shares is Shares.ADAPTIVE
    is_bounded = spec.max_share_percent < 100
    return spec.trains_alone and is_free and not is_bounded and not only_measures(spec.kind)


@lru_cache(16)  # every round asks for it several times, and every node of a simulation
def layout_of(spec: JobSpec) -> JobLayout:
    """Return the memory that a job needs, without reading its data.

    Raises:
        JobError: if this version of greedw has no such kind of job, or not with this spec.
    """
    return replace(_sizes_of(spec), has_room=spec.has_room)


def _sizes_of(spec: JobSpec) -> JobLayout:
    layout = _family_of(spec.kind).layout_of(_computed(spec))
    if spec.reduction == Reduction.FLOAT32:
        return layout
    if spec.reduction == Reduction.INT8:
        from greedw_p2p.jobs.around.packed import packed_layout  # noqa: PLC0415

        return packed_layout(layout)
    from greedw_p2p.jobs.around.exact import exact_layout  # noqa: PLC0415

    return exact_layout(layout)


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the arrays that a job's state consists of.

    Raises:
        JobError: if this version of greedw has no such kind of job.
    """
    return _family_of(spec.kind).state_arrays(spec)


def parameter_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the arrays of a training job's state that are its model: they come first."""
    nothing_kept = OptimizerSettings(OptimizerKind.SGD)
    return state_arrays(msgspec.structs.replace(spec, optimizer=nothing_kept))


def open_data(kind: str, data_dir: str, use: DataUse | None = None) -> DataSetFacts:
    """Read the data set that a job of this kind would use; empty ``data_dir``: the embedded one.

    ``use`` is what else decides the size of a model of texts; None stands for its defaults.

    Raises:
        JobError: if this version of greedw has no such kind of job, or one without data.
        DataSetError: if the data is missing, truncated or malformed, naming folder or file.
    """
    return _family_of(kind).open_data(kind, data_dir, use)


def open_job(spec: JobSpec) -> Job:
    """Load a job's data and allocate its scratch memory.

    Raises:
        JobError: if this version of greedw has no such kind of job, or not with this spec.
        DataSetError: if the data cannot be read, or is not the set that the spec names.
    """
    if spec.local is None:
        job = _family_of(spec.kind).open_job(_computed(spec))
    else:
        from greedw_p2p.jobs.around.local import open_local  # noqa: PLC0415

        job = open_local(spec, _family_of(spec.kind))
    if spec.reduction == Reduction.FLOAT32:
        return job
    if spec.reduction == Reduction.INT8:
        from greedw_p2p.jobs.around.packed import packed  # noqa: PLC0415

        return packed(job)
    from greedw_p2p.jobs.around.exact import ExactJob  # noqa: PLC0415

    return ExactJob(spec, job)


def open_model(kind: str, text: TextSettings | None = None) -> "Model[Any]":
    """Return the model of a kind of job that trains, with scratch memory of its own.

    Raises:
        JobError: if it is one of texts, and its sizes are not given.
    """
    if kind == TEXT_CNN:
        from greedw_p2p.jobs.built_in.text_training import sizes_of  # noqa: PLC0415
        from greedw_p2p.models.text_cnn import TextCnn  # noqa: PLC0415

        return TextCnn(sizes_of(text))
    from greedw_p2p.jobs.built_in import image_training  # noqa: PLC0415

    return image_training.open_model(kind)


def _computed(spec: JobSpec) -> JobSpec:
    """Return the spec that a job computes by: floats that travel in 8 bits are floats before."""
    is_packed = spec.reduction == Reduction.INT8
    return msgspec.structs.replace(spec, reduction=Reduction.FLOAT32) if is_packed else spec


def _family_of(kind: str) -> Family:
    # Here, not above: the command line imports this module and must not wait for numba.
    if kind == PROGRAM:
        from greedw_p2p.jobs.programs import program  # noqa: PLC0415

        return program
    if kind not in job_kinds():
        raise JobError(f"no job is called {kind!r}; there are: {', '.join(job_kinds())}")
    if kind == ALLREDUCE:
        from greedw_p2p.jobs import allreduce  # noqa: PLC0415

        return allreduce
    if ranks_nodes(kind):
        from greedw_p2p.jobs import pagerank  # noqa: PLC0415

        return pagerank
    if kind == TEXT_CNN:
        from greedw_p2p.jobs.built_in import text_training  # noqa: PLC0415

        return text_training
    from greedw_p2p.jobs.built_in import image_training  # noqa: PLC0415

    return image_training
