"""Checkpoints of small, briefly trained models."""

from pathlib import Path

import msgspec
import numpy as np
import xxhash

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.jobs.kinds import DEFAULTS, TEXT_CNN
from greedw_p2p.jobs.model_labels import ModelLabels, encode_labels
from greedw_p2p.jobs.registry import open_data, open_job
from greedw_p2p.jobs.spec import JobSpec, JobState
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.models.text_settings import TextUse
from greedw_p2p.optim.settings import OptimizerSettings
from tests.daemon.checkpoint_victim import checkpoint_at


def write_trained_model(
    state_dir: Path, kind: str, rounds: int, data: str = "", labels: ModelLabels | None = None
) -> JobSpec:
    """Train a model for ``rounds`` rounds and write its checkpoint to a state directory.

    Without labels, the checkpoint is like one written by an older version of greedw.
    """
    defaults = DEFAULTS[kind]
    use = TextUse(1, defaults.batch, defaults.seed) if kind == TEXT_CNN else None
    facts = open_data(kind, data, use)
    spec = JobSpec(
        id=JobId(f"{kind}-1"),
        kind=kind,
        data_dir=data,
        data_digest=facts.digest,
        samples=facts.samples,
        held_out=facts.held_out,
        epochs=1,
        batch=defaults.batch,
        learning_rate=0.02 if kind == TEXT_CNN else defaults.learning_rate,
        momentum=defaults.momentum,
        seed=defaults.seed,
        optimizer=OptimizerSettings(defaults.optimizer),
        text=facts.text,
    )
    job = open_job(spec)
    state, after = (aligned_floats(job.layout.state_bytes // 4).view(np.uint8) for _ in range(2))
    gradient = aligned_floats(job.layout.gradient.elements)
    job.initial_state(state)
    for number in range(rounds):
        start, stop = spec.batch_range(number)
        job.compute(state, number, start, stop - start, gradient=gradient, ready=lambda _: None)
        gradient /= stop - start
        job.apply(state, number, gradient, after)
        state, after = after, state
    digest = StateDigest(xxhash.xxh3_128(state.data).digest())
    template = checkpoint_at(rounds)
    entry = msgspec.structs.replace(
        template.entry,
        job=msgspec.structs.replace(JobState.started(spec, digest), next_round=rounds),
    )
    checkpoint = msgspec.structs.replace(template, entry=entry, state=digest)
    kept = "" if labels is None else encode_labels(labels)
    CheckpointStore(state_dir).write(checkpoint, state.data, model_labels=kept)
    return spec
