"""Reads stored records, including the job descriptions of versions 0.1.0 to 0.3.0.

Those versions stored a job as one flat record, and local SGD changed the meaning of several fields.
No other module knows that format. Every node converts a record to the same value, so their entry
ids still agree.
"""

from typing import Any, Final

import msgspec
from msgspec import inspect

from greedw_p2p.description.kinds import is_benchmark, is_pagerank
from greedw_p2p.description.mode import (
    ExecutionMode,
    LocalSgd,
    MicroBatchSize,
    PlanStyle,
    Reduction,
    Shares,
)
from greedw_p2p.description.optimizer_settings import OptimizerSettings, ScheduleSettings
from greedw_p2p.description.program_settings import ProgramSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import (
    OwnUpdates,
    PageRankTask,
    ProgramTask,
    Task,
    TextTask,
    TrainingTask,
    UpdateRule,
)
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.errors import JobError, MalformedMessageError
from greedw_p2p.record import Record, RecordT, pack, unpack

_UNCHANGED_FIELDS: Final = (
    "id", "kind", "data_dir", "data_digest", "samples", "held_out", "epochs", "payload_bytes",
    "first_round", "resumed_from", "evaluate_every", "evaluate_rounds", "target_accuracy",
    "target_loss", "excluded_nodes", "steps", "continued_run",
)  # fmt: skip


class _FlatLocalSgd(Record, frozen=True):
    """The user's optimizer, momentum and micro-batch size, and the settings of local SGD."""

    optimizer: OptimizerSettings
    momentum: float = 0.0
    micro_batch_size: int = 1
    members: int = 1
    overlap_steps: int = 0
    scales_own_optimizer: bool = False
    fallback_noise: int = 0


class _FlatSpec(Record, frozen=True):
    """With ``local``, ``batch`` is the size of a round and ``micro_batch_size`` that of a step."""

    id: str
    kind: str
    data_dir: str
    data_digest: bytes
    samples: int
    held_out: int
    epochs: int
    batch: int
    learning_rate: float
    momentum: float
    seed: int
    first_round: int = 0
    resumed_from: str | None = None
    plan: PlanStyle = PlanStyle.AUTO
    payload_bytes: int = 0
    optimizer: OptimizerSettings = OptimizerSettings()
    schedule: ScheduleSettings = ScheduleSettings()
    evaluate_every: int = 1
    target_accuracy: float = 0.0
    reduction: Reduction = Reduction.FLOAT32
    micro_batch_size: MicroBatchSize = 1
    target_loss: float = 0.0
    damping: float = 0.0
    text: TextSettings | None = None
    evaluate_rounds: int = 0
    stealing: bool = True
    max_share_percent: int = 100
    shares: Shares = Shares.ADAPTIVE
    streams_buckets: bool = True
    program: ProgramSettings | None = None
    excluded_nodes: tuple[str, ...] = ()
    solo_enabled: bool = False
    local: _FlatLocalSgd | None = None
    undirected: bool = False
    unused_flag: bool = False
    steps: int = 0
    continued_run: str | None = None


def unpack_stored(data: bytes, kind: type[RecordT]) -> RecordT:
    """Decode a record that any version has written.

    Raises:
        MalformedMessageError: the record is damaged.
    """
    try:
        return unpack(data, kind)
    except MalformedMessageError as error:
        try:
            converted = _converted(msgspec.Raw(data), inspect.type_info(kind))
        except (msgspec.DecodeError, MalformedMessageError, JobError, ArithmeticError, ValueError):
            raise error from None
    return unpack(bytes(converted), kind)


def _converted(value: msgspec.Raw, declared: inspect.Type) -> msgspec.Raw:
    """Return an encoded value with each job description in it converted."""
    if isinstance(declared, inspect.UnionType) and declared.includes_none:
        is_none = bytes(value) == msgspec.msgpack.encode(None)
        return value if is_none else _converted(value, declared.types[0])
    if not isinstance(declared, inspect.StructType | inspect.VarTupleType):
        return value
    items = msgspec.msgpack.decode(value, type=list[msgspec.Raw])
    if isinstance(declared, inspect.VarTupleType):
        items = [_converted(item, declared.item_type) for item in items]
    elif declared.cls is JobSpec:
        return msgspec.Raw(pack(_spec_of(unpack(bytes(value), _FlatSpec))))
    else:
        for position, field in enumerate(declared.fields[: len(items)]):
            items[position] = _converted(items[position], field.type)
    return msgspec.Raw(msgspec.msgpack.encode(items))


def _spec_of(flat: _FlatSpec) -> JobSpec:
    # Imported lazily: commands that read only the state directory must not wait for numpy.
    from greedw_p2p.loading.registry import with_sizes  # noqa: PLC0415

    unchanged: dict[str, Any] = {name: getattr(flat, name) for name in _UNCHANGED_FIELDS}
    batch = flat.batch if flat.local is None else flat.micro_batch_size
    return with_sizes(JobSpec(**unchanged, batch=batch, task=_task_of(flat), mode=_mode_of(flat)))


def _mode_of(flat: _FlatSpec) -> ExecutionMode:
    old, local = flat.local, None
    if old is not None:
        local = LocalSgd(
            round_steps=flat.batch // flat.micro_batch_size,
            members=old.members,
            overlap_steps=old.overlap_steps,
            fallback_noise=old.fallback_noise,
            scales_own_optimizer=old.scales_own_optimizer,
        )
    return ExecutionMode(
        reduction=flat.reduction,
        local=local,
        micro_batch_size=(old or flat).micro_batch_size,
        plan=flat.plan,
        shares=flat.shares,
        max_share_percent=flat.max_share_percent,
        solo_enabled=flat.solo_enabled,
        streams_buckets=flat.streams_buckets,
        stealing=flat.stealing,
    )


def _task_of(flat: _FlatSpec) -> Task:
    if is_benchmark(flat.kind):
        return None
    if is_pagerank(flat.kind):
        return PageRankTask(flat.damping, flat.undirected)
    given, program = flat.local or flat, flat.program
    rule = UpdateRule(flat.learning_rate, given.momentum, given.optimizer, flat.schedule)
    if program is not None:
        is_own = program.findings is not None and program.findings.has_optimizer
        updates = OwnUpdates(given.optimizer.clip_norm) if is_own else rule
        return ProgramTask(flat.seed, updates, program)
    return (
        TrainingTask(flat.seed, rule) if flat.text is None else TextTask(flat.seed, rule, flat.text)
    )
