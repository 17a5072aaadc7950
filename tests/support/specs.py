"""Builds and changes job descriptions from flat keywords, each of which goes to its part."""

import contextlib

from msgspec.structs import asdict

from greedw_p2p.description.kinds import is_benchmark, is_pagerank
from greedw_p2p.description.mode import ExecutionMode
from greedw_p2p.description.optimizer_settings import OptimizerSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import (
    OwnUpdates,
    PageRankTask,
    ProgramTask,
    TextTask,
    TrainingTask,
    UpdateRule,
)
from greedw_p2p.errors import JobError
from greedw_p2p.loading.registry import with_sizes

_POSITIONS = (
    "id kind data_dir data_digest samples held_out epochs batch learning_rate momentum seed"
)


def make_spec(*positional, **fields) -> JobSpec:
    """Return a spec with its sizes, or without them if no worker could open it."""
    fields |= zip(_POSITIONS.split()[: len(positional)], positional, strict=True)

    def take(part, **defaults):
        given = {name: fields.pop(name) for name in part.__struct_fields__ if name in fields}
        return part(**defaults | given)

    mode, graph = take(ExecutionMode, stealing=True), take(PageRankTask, damping=0.0)
    updates, seed = take(UpdateRule, learning_rate=1.0), fields.pop("seed", 0)
    text, program = fields.pop("text", None), fields.pop("program", None)
    if program and program.findings and program.findings.has_optimizer:
        updates = OwnUpdates(updates.optimizer.clip_norm)
    if is_benchmark(fields["kind"]) or is_pagerank(fields["kind"]):
        task = graph if is_pagerank(fields["kind"]) else None
    elif program:
        task = ProgramTask(seed, updates, program)
    else:
        task = TextTask(seed, updates, text) if text else TrainingTask(seed, updates)
    spec = JobSpec(**fields, task=task, mode=mode)
    with contextlib.suppress(JobError, ValueError):
        spec = with_sizes(spec)
    return spec


def changed_spec(spec: JobSpec, **changes) -> JobSpec:
    """Return a spec with some fields of any of its parts replaced."""
    fields = asdict(spec)
    for part in ("mode", "task", "updates"):
        if (value := fields.pop(part, None)) is not None:
            fields |= asdict(value)
    if spec.has_optimizer:
        fields["optimizer"] = OptimizerSettings(clip_norm=fields.pop("clip_norm"))
    return make_spec(**fields | changes)
