"""Job requests: validation of the user's options, and the spec that results from them."""

from typing import Annotated, Any, Final, Self, TypeVar

import msgspec

from greedw_daemon.jobs.job_options import JobOptions
from greedw_daemon.jobs.local_sgd_request import (
    LOCAL_BATCH,
    LOCAL_OPTIMIZER,
    check_local_sgd_supported,
    check_round_size,
)
from greedw_p2p.compute.jobs.job import DataSetInfo, GraphOptions
from greedw_p2p.description.exclusion import Exclusion
from greedw_p2p.description.kinds import (
    ADAM_LEARNING_RATE,
    ADAMW_WEIGHT_DECAY,
    ALLREDUCE,
    DEFAULTS,
    MICRO_BATCH,
    PAGERANK,
    PROGRAM,
    TEXT_CNN,
    WEIGHTED_PAGERANK,
    defaults_of,
    training_kinds,
)
from greedw_p2p.description.mode import (
    MICRO_BATCH_MAX,
    ExecutionMode,
    LocalSgd,
    OpenChoice,
    PlanStyle,
    Reduction,
    Shares,
)
from greedw_p2p.description.mode_change import with_chosen_mode
from greedw_p2p.description.optimizer_settings import (
    ADAPTIVE,
    DEFAULT_SCHEDULE_STEPS,
    WITH_MOMENTUM,
    OptimizerKind,
    OptimizerSettings,
    ScheduleKind,
    ScheduleSettings,
)
from greedw_p2p.description.program_settings import (
    ProgramFindings,
    ProgramOptions,
    ProgramSettings,
    Reference,
)
from greedw_p2p.description.spec import EPOCHS_MAX, JobSpec
from greedw_p2p.description.tasks import (
    OwnUpdates,
    PageRankTask,
    ProgramTask,
    TextTask,
    TrainingTask,
    UpdateRule,
)
from greedw_p2p.description.text_settings import TextSettings, TextUse
from greedw_p2p.errors import DaemonError, Exit, JobError
from greedw_p2p.ids import NO_CONTENT, ContentDigest, JobId, JobIdField, NodeId, NodeIdField
from greedw_p2p.limits import MEMBERS_MAX, TEXT_CHARS_MAX

Fields = tuple[str, ...]

_UNUSED_OPTIONS: Final[dict[OptimizerKind, Fields]] = {
    kind: (() if kind in WITH_MOMENTUM else ("momentum",))
    + (() if kind in ADAPTIVE else ("beta1", "beta2", "epsilon"))
    for kind in OptimizerKind
}
"""Options that each optimizer does not use. Silently ignoring them would hide mistakes."""

_OPTIMIZER_OPTIONS: Final = (
    "optimizer", "learning_rate", "momentum", "weight_decay", "beta1", "beta2", "epsilon",
    "schedule", "warmup_rounds", "step_epochs", "step_factor",
)  # fmt: skip
"""Options that a program's ``optimizer()`` replaces."""

RequestT = TypeVar("RequestT", bound=msgspec.Struct)
NumberT = TypeVar("NumberT", int, float)


def given_fields(request: msgspec.Struct) -> dict[str, Any]:
    """Return a request as JSON values. An older daemon rejects options that it lacks."""
    return {
        field.encode_name: msgspec.to_builtins(value)
        for field in msgspec.structs.fields(request)
        if (value := getattr(request, field.name)) != field.default
    }


class JobRequest(JobOptions, frozen=True):
    """A request for a training job: the user's options, and the values that commands add.

    With ``fastest``, all other options describe the training on one machine.
    """

    shares: Shares = Shares.ADAPTIVE
    divides: bool = True
    program: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{32})?\Z")] = ""
    """Digest of a previously uploaded program. ``program_name`` is its file name."""

    program_name: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)] = ""
    run: JobIdField | None = None
    """The run of a script. The job gets its id, unless the submission ``is_repeated``."""

    is_repeated: bool = False
    reference: Reference = b""
    """Empty until a script has been examined, which follows its first step."""

    program_bytes: int = 0
    """Size of the packed program. Set by the daemon."""

    members: Annotated[int, msgspec.Meta(ge=1, le=MEMBERS_MAX)] = 1
    """Number of participants. Set by the daemon for local SGD."""

    named: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    """The value of ``JobSpec.named_nodes``."""

    @property
    def exclusion(self) -> Exclusion:
        """The excluded nodes, once the daemon has resolved the names in ``without``."""
        return Exclusion(tuple(map(NodeId, self.without)), self.named)

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> Self:
        """Validate a command's arguments.

        Raises:
            DaemonError: a value is out of range or does not apply to the optimizer or schedule, or
                the job kind is unknown (exit 2).
        """
        request = _convert_arguments("train", arguments, cls)
        if request.kind not in DEFAULTS and not (request.kind == PROGRAM and request.program):
            raise DaemonError(
                f"unknown job kind {request.kind!r}",
                hint=f"choose one of: {', '.join(training_kinds())}",
                exit_code=Exit.WRONG_USAGE,
            )
        check_one_length(request.epochs, request.steps)
        if request.kind != PROGRAM:  # a program is checked after analysis: it may have optimizer()
            request.check_optimizer(None)
        if request.kind != TEXT_CNN and (request.embeddings or request.static):
            raise DaemonError(
                f"{request.kind} has no embedding layer",
                hint=f"omit embeddings and static, or train {TEXT_CNN}",
                exit_code=Exit.WRONG_USAGE,
            )
        request.check_program()
        if request.fastest and request.reduction is Reduction.EXACT:
            raise DaemonError(
                "--fastest allows a different result, and --reduction exact forbids it",
                hint="omit one of them",
                exit_code=Exit.WRONG_USAGE,
            )
        if request.local_steps is not None:
            check_local_sgd_supported(request.kind, request.reduction)
        return request

    def check_optimizer(self, findings: ProgramFindings | None) -> None:
        """Reject options that the optimizer or schedule ignores, or ``optimizer()`` replaces.

        Raises:
            DaemonError: an option does not apply (exit 2).
        """
        if findings is None or not findings.has_optimizer:
            optimizer, schedule = self.effective_optimizer, self.schedule or ScheduleKind.CONSTANT
            _reject_unused(self, optimizer, _UNUSED_OPTIONS[optimizer])
            if schedule is not ScheduleKind.STEP:
                _reject_unused(self, schedule, ("step_epochs", "step_factor"))
        elif given := [field for field in _OPTIMIZER_OPTIONS if getattr(self, field) is not None]:
            names = ("lr" if field == "learning_rate" else field for field in given)
            options = ", ".join(f"--{name.replace('_', '-')}" for name in names)
            raise DaemonError(
                f"{self.program_name or 'the program'} defines optimizer(), which replaces "
                f"{options}",
                hint=f"omit {options}, and set the optimizer and its schedule in optimizer()",
                exit_code=Exit.WRONG_USAGE,
            )

    def check_program(self) -> None:
        """Reject program-only options for built-in models, and a data path for a program.

        Raises:
            DaemonError: an option does not apply (exit 2).
        """
        if self.kind == PROGRAM and self.data_dir:
            raise DaemonError(
                "a program reads its own data, in data()",
                hint="omit the data option",
                exit_code=Exit.WRONG_USAGE,
            )
        if self.kind != PROGRAM and (self.micro_batch is not None or self.precision is not None):
            raise DaemonError(
                f"{self.kind} is a built-in model, not a program",
                hint="omit micro-batch and precision",
                exit_code=Exit.WRONG_USAGE,
            )

    @property
    def name(self) -> str:
        """Prefix of the job's id."""
        return self.program_name.removesuffix(".py") or self.kind

    @property
    def max_share_percent(self) -> int:
        """Largest share of a round that one node may compute, in percent."""
        return round(100 * self.max_share)

    def check_members(self, count: int) -> None:
        """Check that ``count`` members can cover a round without exceeding ``max_share``.

        Raises:
            DaemonError: there are too few members (exit 2).
        """
        if count * self.max_share_percent >= 100:
            return
        needed = -(-100 // self.max_share_percent)
        raise DaemonError(
            f"with max-share {self.max_share:g} a round needs {needed} machines, and {count} can "
            "take part",
            hint=(
                f"use --max-share {-(-100 // max(count, 1)) / 100:g} or more, or add machines: "
                "greedw invite"
            ),
            exit_code=Exit.WRONG_USAGE,
        )

    @property
    def _has_local_defaults(self) -> bool:
        return self.local_steps is not None and not self.fastest

    @property
    def effective_optimizer(self) -> OptimizerKind:
        """The requested optimizer, or the default for the model or for local SGD."""
        default = defaults_of(self.kind).optimizer
        return self.optimizer or (LOCAL_OPTIMIZER if self._has_local_defaults else default)

    def data_use(self) -> TextUse | ProgramOptions | None:
        """Return the options needed to examine a text data set or a program."""
        if self.kind == PROGRAM:
            is_option_given = {
                "lr": self.learning_rate is not None,
                "weight-decay": self.weight_decay is not None,
                "target-accuracy": self.target_accuracy is not None,
                "evaluate-every": self.evaluate_every != 1,
                "evaluate-rounds": self.evaluate_rounds != 0,
                "local-steps": self.local_steps is not None,
                "fastest": self.fastest and not self._is_size_fixed,
            }
            return self.settings(
                ProgramOptions,
                seed=_or_default(self.seed, defaults_of(PROGRAM).seed),
                batch=_or_default(self.batch, self._default_batch),
                option_names=tuple(name for name, is_given in is_option_given.items() if is_given),
                epochs=self._epochs,
                reference=self.reference,
            )
        if self.kind != TEXT_CNN:
            return None
        defaults = DEFAULTS[self.kind]
        return TextUse(
            self._epochs,
            _or_default(self.batch, defaults.batch),
            _or_default(self.seed, defaults.seed),
            self.embeddings,
            self.static,
        )

    def spec(self, job: JobId, data_info: DataSetInfo) -> JobSpec:
        """Return the job's complete spec for a data set; its mode may still be open.

        Raises:
            DaemonError: a round needs more samples than the data set has, the job is too long, the
                warm-up is at least as long as the job, or an option does not apply (exit 2).
        """
        if self.kind == PROGRAM:
            self.check_optimizer(data_info.findings)
        if self.batch is not None and self.batch > data_info.samples:
            raise DaemonError(
                f"a round of {self.batch:,} samples is too large: the data set has "
                f"{data_info.samples:,}",
                hint=f"--batch {data_info.samples} uses all samples in every round",
                exit_code=Exit.WRONG_USAGE,
            )
        batch = _or_default(self.batch, min(self._default_batch, data_info.samples))
        spec = JobSpec(
            id=job,
            kind=self.kind,
            data_dir=self.data_dir,
            data_digest=data_info.digest,
            samples=data_info.samples,
            held_out=data_info.held_out,
            epochs=self._epochs,
            batch=batch,
            task=self._task(data_info),
            mode=self._mode(batch, data_info.findings),
            evaluate_every=self.evaluate_every,
            evaluate_rounds=self.evaluate_rounds,
            target_accuracy=_or_default(self.target_accuracy, 0.0),
            payload_bytes=data_info.payload_bytes if self.program else 0,
        ).with_exclusion(self.exclusion)
        if self.steps is not None:
            spec = with_total_steps(spec, self.steps)
        if spec.text is not None:
            spec = spec.with_task(text=self._text_settings(spec))
        if spec.script is not None:
            spec = msgspec.structs.replace(spec, first_round=spec.script.first_step)
        if spec.has_rule:
            rule = msgspec.structs.replace(spec.rule, schedule=self._schedule_settings(spec))
            spec = spec.with_task(updates=rule)
        if self.local_steps:
            check_round_size(spec, self.local_steps, self.members)
            steps = self.local_steps * self.members
            local = LocalSgd(steps, self.members)
            spec = with_chosen_mode(spec, spec.mode.reduction, local, is_local=True)
        length = spec.optimizer_steps if self.fastest else spec.rounds
        if self.warmup_rounds is not None and self.warmup_rounds >= length:
            raise DaemonError(
                f"a warm-up of {self.warmup_rounds:,} rounds is too long: the job has only "
                f"{length:,}",
                exit_code=Exit.WRONG_USAGE,
            )
        return _sized(spec)

    def _task(self, data_info: DataSetInfo) -> TrainingTask:
        defaults, optimizer = defaults_of(self.kind), self.effective_optimizer
        seed, findings = _or_default(self.seed, defaults.seed), data_info.findings
        rate = ADAM_LEARNING_RATE if optimizer in ADAPTIVE else defaults.learning_rate
        rule = UpdateRule(
            _or_default(self.learning_rate, rate),
            _or_default(self.momentum, defaults.momentum if optimizer in WITH_MOMENTUM else 0.0),
            self._optimizer_settings(),
        )
        if self.kind == PROGRAM:
            updates = OwnUpdates(self.clip_norm) if findings and findings.has_optimizer else rule
            return ProgramTask(seed, updates, self._program_settings(findings))
        return TextTask(seed, rule, data_info.text) if data_info.text else TrainingTask(seed, rule)

    def _mode(self, batch: int, findings: ProgramFindings | None) -> ExecutionMode:
        """Return the mode with one step per round."""
        has_fixed_passes = self.kind == PROGRAM and not (
            findings and (findings.script or findings.has_flexible_micro_batch)
        )
        may_join = self.fastest and has_fixed_passes and self.micro_batch is None
        warmup_rounds = 0 if self.fastest else self.warmup_rounds or 0
        choice = OpenChoice(
            may_quantize=self.fastest and self.reduction is None,
            has_whole_local_steps=may_join and self.batch is not None and bool(self.local_steps),
            rounds_min=0 if self.local_steps is None else warmup_rounds + 1,
        )
        return ExecutionMode(
            reduction=self.reduction or Reduction.FLOAT32,
            micro_batch_size=self._micro_batch_size(batch, findings),
            plan=self.plan,
            shares=self.shares,
            is_fastest=self.fastest,
            max_share_percent=self.max_share_percent,
            solo_enabled=not self.together,
            streams_buckets=self.divides,
            stealing=self.stealing,
            choice=choice if self.fastest or self.local_steps is not None else None,
        )

    @property
    def _epochs(self) -> int:
        return _or_default(self.epochs, defaults_of(self.kind).epochs)

    def _text_settings(self, spec: JobSpec) -> TextSettings | None:
        """Return the text settings, adjusted for a job whose length is given in ``steps``.

        ``touched`` is the maximum number of embedding rows that one round uses. It was counted over
        the default number of epochs, before the job's length was known, so a longer job uses an
        upper bound instead.
        """
        text = spec.text
        if text is None or not text.touched or spec.epochs <= self._epochs:
            return text
        touched = min(spec.batch * text.longest, text.vocabulary - 1)
        return msgspec.structs.replace(text, touched=touched)

    @property
    def _default_batch(self) -> int:
        return LOCAL_BATCH if self._has_local_defaults else defaults_of(self.kind).batch

    @property
    def _is_size_fixed(self) -> bool:
        return self.micro_batch is not None or self.reduction is Reduction.EXACT

    def _micro_batch_size(self, batch: int, findings: ProgramFindings | None) -> int:
        """Return the micro-batch size: the whole batch if the program's samples interact."""
        if findings is not None and findings.script is not None:
            return self._script_micro_batch_size(batch, findings.script.batch_size, findings)
        if findings is not None and not findings.is_splittable and self.micro_batch is None:
            if batch > MICRO_BATCH_MAX or (self.max_share < 1 and self.local_steps is None):
                raise DaemonError(
                    f"{self.program_name} needs each whole batch on one machine: --max-share "
                    f"cannot split it, and it can have at most {MICRO_BATCH_MAX:,} samples",
                    hint="--micro-batch N splits it anyway, which changes the result",
                    exit_code=Exit.WRONG_USAGE,
                )
            return batch
        if findings is not None and findings.has_flexible_micro_batch and not self._is_size_fixed:
            return min(findings.part_samples, batch)
        uses_micro_batches = self.kind == PROGRAM or self.reduction is Reduction.EXACT
        return _or_default(self.micro_batch, MICRO_BATCH) if uses_micro_batches else 1

    def _script_micro_batch_size(self, step: int, batch: int, findings: ProgramFindings) -> int:
        """Return the unit of a script's shares, for steps and batches of these sizes."""
        if self.micro_batch is None:
            unit = min(findings.part_samples, step, batch)
            return unit if findings.has_flexible_micro_batch else batch
        if batch % self.micro_batch:
            raise DaemonError(
                f"--micro-batch {self.micro_batch} does not divide the script's batches of {batch}",
                hint="choose a divisor, or omit the option",
                exit_code=Exit.WRONG_USAGE,
            )
        return self.micro_batch

    def _program_settings(self, findings: ProgramFindings | None) -> ProgramSettings:
        digest = ContentDigest(bytes.fromhex(self.program))
        if findings is not None and self._is_size_fixed:
            findings = msgspec.structs.replace(findings, has_flexible_micro_batch=False)
        return self.settings(
            ProgramSettings, digest=digest, nbytes=self.program_bytes, findings=findings
        )

    def _optimizer_settings(self) -> OptimizerSettings:
        kind = self.effective_optimizer
        decay = _or_default(
            self.weight_decay, ADAMW_WEIGHT_DECAY if kind is OptimizerKind.ADAMW else 0.0
        )
        return self.settings(OptimizerSettings, kind=kind, weight_decay=decay)

    def _schedule_settings(self, spec: JobSpec) -> ScheduleSettings:
        kind, warmup_rounds = self.schedule or ScheduleKind.CONSTANT, self.warmup_rounds or 0
        if kind is not ScheduleKind.STEP:
            return ScheduleSettings(kind, warmup_rounds)
        epochs = _or_default(self.step_epochs, -(-spec.epochs // DEFAULT_SCHEDULE_STEPS))
        factor = _or_default(self.step_factor, ScheduleSettings().step_factor)
        length = epochs * spec.rounds_per_epoch
        if spec.steps and self.step_epochs is None:
            length = -(-spec.rounds // DEFAULT_SCHEDULE_STEPS)
        return ScheduleSettings(kind, warmup_rounds, length, factor)


class AllReduceRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A user's request for an all-reduce benchmark: payload size, rounds and plan style."""

    payload_bytes: Annotated[int, msgspec.Meta(ge=4, lt=2**40)]
    rounds: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)]
    plan: PlanStyle = PlanStyle.AUTO

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> Self:
        """Validate a command's arguments.

        Raises:
            DaemonError: a value is out of range, or the plan style is unknown (exit 2).
        """
        return _convert_arguments("allreduce", arguments, cls)

    def spec(self, job: JobId, units: int) -> JobSpec:
        """Return the job's complete spec, with one work unit per node.

        Each round is a separate epoch and is therefore followed by an evaluation, in which every
        node reports whether the result was correct.
        """
        spec = JobSpec(
            id=job,
            kind=ALLREDUCE,
            data_dir="",
            data_digest=NO_CONTENT,
            samples=units,
            held_out=units,
            epochs=self.rounds,
            batch=units,
            task=None,
            mode=ExecutionMode(plan=self.plan),
            payload_bytes=self.payload_bytes,
        )
        return _sized(spec)


class PageRankRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A user's request for a PageRank job.

    ``data_dir`` is the edge file, or empty for the bundled graph. The job ends after a round whose
    rank change is at most ``tolerance``, or after ``rounds`` rounds.
    """

    data_dir: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)] = ""
    damping: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.85
    tolerance: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1e-9
    rounds: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 200
    weighted: bool = False
    undirected: bool = False
    stealing: bool = False
    together: bool = False
    plan: PlanStyle = PlanStyle.AUTO
    shares: Shares = Shares.ADAPTIVE
    divides: bool = True

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> Self:
        """Validate a command's arguments.

        Raises:
            DaemonError: a value is out of range (exit 2).
        """
        return _convert_arguments("pagerank", arguments, cls)

    @property
    def kind(self) -> str:
        """The kind of job."""
        return WEIGHTED_PAGERANK if self.weighted else PAGERANK

    @property
    def name(self) -> str:
        """Prefix of the job's id."""
        return self.kind

    def data_use(self) -> GraphOptions:
        """Return the options for reading the edges."""
        return GraphOptions(self.undirected)

    def spec(self, job: JobId, data_info: DataSetInfo) -> JobSpec:
        """Return the job's complete spec for a graph. Every round processes all edges."""
        spec = JobSpec(
            id=job,
            kind=self.kind,
            data_dir=self.data_dir,
            data_digest=data_info.digest,
            samples=data_info.samples,
            held_out=data_info.held_out,
            epochs=self.rounds,
            batch=data_info.samples,
            task=PageRankTask(self.damping, self.undirected),
            mode=ExecutionMode(
                plan=self.plan,
                shares=self.shares,
                solo_enabled=not self.together,
                streams_buckets=self.divides,
                stealing=self.stealing,
            ),
            payload_bytes=data_info.payload_bytes,
            target_loss=self.tolerance,
        )
        return _sized(spec)


def _sized(spec: JobSpec) -> JobSpec:
    # Imported lazily: commands use the request types, and must not wait for numpy.
    from greedw_p2p.loading.registry import with_sizes  # noqa: PLC0415

    try:
        return with_sizes(spec)
    except JobError as error:
        raise DaemonError(str(error)) from error


def check_one_length(epochs: int | None, steps: int | None) -> None:
    """Check that a job's length is not given twice.

    Raises:
        DaemonError: both ``epochs`` and ``steps`` are given (exit 2).
    """
    if epochs is not None and steps is not None:
        raise DaemonError(
            "--epochs and --steps both set the length of the job",
            hint="omit one of them",
            exit_code=Exit.WRONG_USAGE,
        )


def with_total_steps(spec: JobSpec, steps: int) -> JobSpec:
    """Return the spec of a job that ends after ``steps`` optimizer steps.

    Raises:
        DaemonError: the job would have more than ``EPOCHS_MAX`` epochs (exit 2).
    """
    steps_max = spec.steps_before(EPOCHS_MAX * spec.rounds_per_epoch)
    if steps > steps_max:
        raise DaemonError(
            f"{steps:,} steps are more than {EPOCHS_MAX:,} epochs of {spec.samples:,} samples",
            hint=f"use --steps {steps_max} or fewer",
            exit_code=Exit.WRONG_USAGE,
        )
    return spec.with_steps(steps)


def _reject_unused(
    request: JobRequest, choice: OptimizerKind | ScheduleKind, fields: Fields
) -> None:
    """Raise DaemonError (exit 2) if any of ``fields``, which ``choice`` ignores, is set."""
    for field in fields:
        if getattr(request, field) is not None:
            name = field.replace("_", "-")
            raise DaemonError(
                f"{choice.value} does not use {name}",
                hint=f"omit {name}, or choose another of: {', '.join(type(choice))}",
                exit_code=Exit.WRONG_USAGE,
            )


def _or_default(value: NumberT | None, default: NumberT) -> NumberT:
    return default if value is None else value


def _convert_arguments(
    call: str, arguments: dict[str, Any], request_type: type[RequestT]
) -> RequestT:
    try:
        msgspec.json.encode(arguments)
    except UnicodeEncodeError as error:
        raise DaemonError(
            f"{call}: text sent to other machines must be valid UTF-8, but this is not: "
            f"{error.object!r}",
            hint="give a non-UTF-8 path as a URL: file:///srv/caf%E9",
            exit_code=Exit.WRONG_USAGE,
        ) from error
    try:
        return msgspec.convert(arguments, request_type)
    except msgspec.ValidationError as error:
        raise DaemonError(f"{call}: {error}", exit_code=Exit.WRONG_USAGE) from error
