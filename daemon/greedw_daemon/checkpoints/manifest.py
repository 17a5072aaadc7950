"""The checkpoint manifest: readable metadata and checksums.

The ``record`` field (a packed ``Checkpoint`` in hexadecimal) is authoritative. The other fields
repeat its content in readable form and are validated against it.
"""

import hashlib
from pathlib import Path
from typing import Annotated, Final

import msgspec

from greedw_daemon.old_records import unpack_stored
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.compute.optim.schedule import peak_rate
from greedw_p2p.data.input_files import read_regular
from greedw_p2p.description.kinds import PROGRAM, is_pagerank
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import CheckpointError, MalformedMessageError
from greedw_p2p.limits import MANIFEST_BYTES_MAX
from greedw_p2p.record import pack

SCHEMA: Final = 1

GLOBAL_NUMBER_MIN: Final = 1 << 32
"""Lowest sequence number that orders checkpoints across all jobs of a node.

Lower numbers were written by greedw 0.1.0. They order checkpoints only within one job, and the
write time orders the jobs.
"""


class FileHashes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Size and SHA-256 of the state file, size of the flat state, and the state's digest."""

    name: str
    bytes: int
    sha256: str
    state_bytes: int
    state_xxh3_128: str


class JobDescription(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The job at the time of the checkpoint, after ``round`` rounds and ``epoch`` full epochs.

    ``options`` contains the groups of settings that differ from their defaults. It is omitted if
    there are none, so that manifests written before the groups existed still validate.
    Likewise, only a job with ``--steps`` has ``steps``, and only a program with ``metrics()`` has
    ``metrics``. ``learning_rate`` and ``momentum`` are None for a program with ``optimizer()``.
    """

    id: str
    kind: str
    phase: str
    round: int
    rounds: int
    epoch: int
    epochs: int
    batch: int
    learning_rate: float | None
    momentum: float | None
    seed: int
    samples: int
    held_out: int
    data_dir: str
    data_digest: str
    first_round: int
    resumed_from: str | None
    loss: float | None
    accuracy: float | None
    options: dict[str, dict[str, str | int | float]] | None = None
    steps: int | None = None
    metrics: dict[str, float | None] | None = None


class MemberDescription(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A member of the config that is in effect after the entry."""

    node: str
    incarnation: int
    name: str
    address: str


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Content of ``manifest.json``. ``number`` orders this node's checkpoints.

    ``sha256`` is the hash of the manifest as compact JSON, with ``sha256`` set to the empty string.
    """

    schema: int
    number: int
    written_s: int
    lineage: str
    entry: int
    entry_id: str
    config: tuple[MemberDescription, ...]
    job: JobDescription | None
    state: FileHashes
    record: str
    sha256: str = ""


def describe(checkpoint: Checkpoint, state: FileHashes, *, number: int, written_s: int) -> Manifest:
    """Return the manifest of a checkpoint."""
    entry = checkpoint.entry
    manifest = Manifest(
        schema=SCHEMA,
        number=number,
        written_s=written_s,
        lineage=entry.lineage,
        entry=entry.index,
        entry_id=entry.id().hex(),
        config=tuple(
            MemberDescription(m.node, m.incarnation, m.name, str(m.address))
            for m in entry.config.members
        ),
        job=_job(checkpoint),
        state=state,
        record=pack(checkpoint).hex(),
    )
    return _with_checksum(manifest)


def parse(data: bytes) -> tuple[Manifest, Checkpoint]:
    """Parse a manifest and check its internal consistency.

    Raises:
        CheckpointError: the manifest is damaged or has an unsupported schema.
    """
    try:
        schema = msgspec.json.decode(data, type=_Versioned).schema
        if schema != SCHEMA:
            raise CheckpointError(f"its schema is {schema}, this version of greedw reads {SCHEMA}")
        manifest = msgspec.json.decode(data, type=Manifest)
        record = bytes.fromhex(manifest.record)
        checkpoint = unpack_stored(record, Checkpoint)
    except (msgspec.DecodeError, MalformedMessageError, ValueError, RecursionError) as error:
        raise CheckpointError(f"the manifest cannot be read: {error}") from error
    expected = describe(
        checkpoint, manifest.state, number=manifest.number, written_s=manifest.written_s
    )
    if pack(checkpoint) != record:
        # Written by an older version: its records have a different encoding, from which the entry
        # id is derived.
        expected = _with_checksum(
            msgspec.structs.replace(expected, entry_id=manifest.entry_id, record=manifest.record)
        )
    if expected != manifest or manifest.state.state_xxh3_128 != checkpoint.state.hex():
        raise CheckpointError("the manifest is inconsistent")
    return manifest, checkpoint


def read_sequence_number(file: Path) -> int:
    """Return a manifest's sequence number without validating the rest; 0 if unreadable."""
    try:
        return msgspec.json.decode(read_regular(file, MANIFEST_BYTES_MAX), type=_Numbered).number
    except (OSError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return 0


def as_json(manifest: Manifest) -> bytes:
    """Serialize a manifest as indented JSON."""
    return msgspec.json.format(msgspec.json.encode(manifest), indent=2) + b"\n"


class _Versioned(msgspec.Struct, frozen=True):
    schema: int


class _Numbered(msgspec.Struct, frozen=True):
    number: Annotated[int, msgspec.Meta(ge=0, lt=2**53)]


def _with_checksum(manifest: Manifest) -> Manifest:
    """Return the manifest with its ``sha256`` field filled in."""
    without_checksum = msgspec.structs.replace(manifest, sha256="")
    checksum = hashlib.sha256(msgspec.json.encode(without_checksum)).hexdigest()
    return msgspec.structs.replace(manifest, sha256=checksum)


def _job(checkpoint: Checkpoint) -> JobDescription | None:
    job = checkpoint.entry.job
    if job is None:
        return None
    spec = job.spec
    momentum = spec.rule.momentum if spec.has_rule and spec.mode.local is None else 0.0
    return JobDescription(
        id=spec.id,
        kind=spec.kind,
        phase=job.phase.value,
        round=job.next_round,
        rounds=spec.rounds,
        epoch=spec.epoch_of(job.next_round),
        epochs=spec.epochs,
        batch=spec.round_size,
        learning_rate=None if spec.has_optimizer else peak_rate(spec),
        momentum=None if spec.has_optimizer else momentum,
        seed=spec.seed,
        samples=spec.samples,
        held_out=spec.held_out,
        data_dir=spec.data_dir,
        data_digest=spec.data_digest.hex(),
        first_round=spec.first_round,
        resumed_from=spec.resumed_from,
        loss=job.loss,
        accuracy=job.accuracy,
        options=_options(spec),
        steps=spec.optimizer_steps if spec.steps else None,
        metrics=job.metrics or None,
    )


def _options(spec: JobSpec) -> dict[str, dict[str, str | int | float]] | None:
    optimizer = spec.rule.optimizer if spec.has_rule else OptimizerSettings()
    # With local SGD, a round applies the mean parameter delta. The group of a program's optimizer
    # is replaced below, and must stay first because the checksum depends on the order.
    if spec.mode.local is not None or spec.has_optimizer:
        optimizer = OptimizerSettings(OptimizerKind.SGD)
    groups = {"optimizer": optimizer, "schedule": spec.schedule}
    options = {
        name: msgspec.structs.asdict(group)
        for name, group in groups.items()
        if group != type(group)()
    }
    if spec.text is not None:
        options["text"] = msgspec.structs.asdict(spec.text)
    if (spec.evaluate_every, spec.evaluate_rounds, spec.target_accuracy) != (1, 0, 0):
        options["evaluation"] = {
            "every_rounds": spec.rounds_between_evaluations,
            "target_accuracy": spec.target_accuracy,
        }
    if spec.mode.reduction is not Reduction.FLOAT32:
        options["reduction"] = {"kind": spec.mode.reduction, "micro_batch": spec.unit_samples}
    if spec.mode.local is not None and spec.has_rule:
        options["local_steps"] = {
            "batch": spec.batch,
            "optimizer": spec.rule.optimizer.kind,
            "momentum": spec.rule.momentum,
        }
    if spec.has_optimizer:
        options["optimizer"] = {"kind": PROGRAM, "clip_norm": spec.clip_norm}
        if spec.mode.local is not None:
            options["local_steps"] = {"batch": spec.batch, "optimizer": PROGRAM}
    if is_pagerank(spec.kind):
        options["pagerank"] = {"damping": spec.graph.damping, "tolerance": spec.target_loss}
    return options or None
