"""Checkpoints of small, briefly trained models."""

from pathlib import Path

import msgspec

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_p2p.compute.jobs.model_labels import ModelLabels, encode_labels
from greedw_p2p.description.kinds import DEFAULTS, TEXT_CNN
from greedw_p2p.description.optimizer_settings import OptimizerSettings
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextUse
from greedw_p2p.ids import JobId
from greedw_p2p.loading.registry import open_data, open_replica
from tests.compute.programs.rounds import snapshot_of
from tests.daemon.checkpoint_victim import checkpoint_at
from tests.support.specs import make_spec


def write_trained_model(
    state_dir: Path, kind: str, rounds: int, data: str = "", labels: ModelLabels | None = None
) -> JobSpec:
    """Train a model for ``rounds`` rounds and write its checkpoint to a state directory.

    Without labels, the checkpoint is like one written by an older version of greedw.
    """
    defaults = DEFAULTS[kind]
    use = TextUse(1, defaults.batch, defaults.seed) if kind == TEXT_CNN else None
    facts = open_data(kind, data, use)
    spec = make_spec(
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
    replica = open_replica(spec)
    replica.initialize()
    for number in range(rounds):
        replica.train(number)
    digest = replica.digest()
    template = checkpoint_at(rounds)
    entry = msgspec.structs.replace(
        template.entry,
        job=msgspec.structs.replace(JobState.started(spec, digest), next_round=rounds),
    )
    checkpoint = msgspec.structs.replace(template, entry=entry, state=digest)
    metadata = {} if labels is None else {"legend": encode_labels(labels)}
    CheckpointStore(state_dir).write(checkpoint, snapshot_of(replica, metadata))
    return spec
