"""The interface of a user's model, data and loss.

``FunctionProgram`` takes them from the functions of a file, and ``ScriptProgram`` from the training
call of a script. No other code distinguishes the two.
"""

import os
import random
import sys
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cached_property
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar, Final, NamedTuple, Protocol

import msgspec

from greedw_p2p.compute.program_errors import ProgramError, wrap_user_errors
from greedw_p2p.compute.programs.generators import ProgramGenerators
from greedw_p2p.compute.programs.observations import Inspection
from greedw_p2p.compute.programs.seeding import (
    seed_future_generators,
    seed_global_generators,
    seed_libraries,
    seed_of,
)
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping
from greedw_p2p.compute.shipping.launch import Argv, LaunchSettings
from greedw_p2p.compute.shipping.missing_files import MissingFiles
from greedw_p2p.compute.shipping.relocation import original_text
from greedw_p2p.description.program_settings import (
    BatchSlicing,
    LossKind,
    Precision,
    ProgramFindings,
    Regrouping,
    WeightSummary,
)
from greedw_p2p.errors import with_hint

Batch = Any
"""The output of ``collate`` and the input of ``loss``."""

_FIRST_DRAW_OF_SEED_0: Final = random.Random(0).random()  # noqa: S311
_CHECKSUM_SAMPLES: Final = 8
"""Number of evenly spaced samples per split that ``Program.checksum`` covers."""

_LISTED_SAMPLES_MAX: Final = 8
"""Maximum samples listed in an error. A micro-batch may have hundreds."""


IGNORED_LABEL: Final = -100
"""The label that PyTorch's cross-entropy ignores by default."""

DRY_RUN_SAMPLES: Final = 2
"""Samples in a model's dry run. This is the minimum for batch normalization; large models need a
lot of memory per sample."""

SAMPLES_MAX: Final = 2**40 - 1
"""Maximum samples per split, the limit of a job's spec."""


class SampleOrders(Protocol):
    """The order in which each epoch visits the training samples."""

    def at(self, epoch: int, positions: range) -> list[int]:
        """Return the samples at the given positions of an epoch."""
        ...


def samples_at(orders: SampleOrders, epoch: int, positions: Sequence[int]) -> list[int]:
    """Return the samples at some positions of an epoch, which need not be consecutive."""
    if isinstance(positions, range) and positions.step == 1:
        return orders.at(epoch, positions)
    return [orders.at(epoch, range(position, position + 1))[0] for position in positions]


class AccumulatedBatch(NamedTuple):
    """A batch's position among those of its step, and its fraction of the step's samples."""

    position: int = 0
    batches: int = 1
    fraction: float = 1.0


class Functions(NamedTuple):
    """The functions through which greedw calls a program. ``function_program.py`` explains them."""

    model: Callable[[], Any]
    data: Callable[[], Any]
    collate: Callable[..., Any] | None
    loss: Callable[[Any, Batch], Any]
    optimizer: Callable[..., Any] | None
    correct: Callable[..., Any] | None = None
    gradient: Callable[..., Any] | None = None
    param_groups: Callable[..., Any] | None = None
    metrics: Callable[..., Any] | None = None
    read: Callable[..., Any] | None = None
    predict: Callable[..., Any] | None = None


class Program(ABC):
    """A loaded program and its data. A process can run only one program at a time."""

    creates_models: ClassVar[bool]
    """Whether the program can provide a new, unused model."""

    sets_module_modes: ClassVar[bool]
    """Whether the model's submodules already have the modes in which they train."""

    declares_weight: ClassVar[bool]
    """Whether a pair that the loss returns is known to be ``(sum, weight)``."""

    zero_loss: ClassVar[float]
    """The loss per sample that is reported for a computed loss of exactly 0."""

    repeats_samples: ClassVar[bool] = True
    """Whether an epoch may draw a sample more than once."""

    ignores_checks = False
    """Whether a failed numerical check is only a warning."""

    def __init__(self, path: Path, launch: LaunchSettings | None = None, seed: int = 0) -> None:
        """Load the program.

        Args:
            path: the main file.
            launch: the arguments and variables; by default those stored next to the file.
            seed: the seed for random numbers drawn during the import.

        Raises:
            ProgramError: the import failed, or a required function is missing.
        """
        self.name = path.name
        self.batch_size = 0
        """The size of the program's own batches, which no micro-batch spans; 0 if it has none."""

        self.first_step = 0
        """The steps that the optimizer and the schedulers have taken before the job."""

        self.state_file: Path | None = None
        """A script's own state after ``first_step``, while the job takes it as its initial one."""

        self.own_device: Any = None
        self.own_precision: Precision | None = None
        """The choices of a script on this machine, which replace the machine's and the job's."""

        self.known_frozen: WeightSummary | None = None
        """The summary of the frozen weights, if they are known to be those of the job."""

        self.accumulated = AccumulatedBatch()
        """The program's own batch to which the next loss belongs."""

        self.warnings: Final[list[str]] = []
        self.obstacle = ""
        """A known reason why batches cannot be split, or empty."""

        self.is_splittable = True
        """Whether the job's analysis has found that parts of a batch give its gradient."""

        self.slicings: Sequence[BatchSlicing | None] = (None,)
        """The ways to form micro-batches, in the order in which the analysis tries them."""

        self.directory: Final = path.parent
        self.launch: Final = launch or LaunchSettings.read(self.directory)
        self.files: Final = MissingFiles(
            self.directory, os.fsdecode(self.launch.origin), self.launch.started_s
        )
        self.generators: Final = ProgramGenerators()
        self._samples_use_random = False
        self._preloaded_modules: set[str] = set()
        self.inherited_variables: Final = self.launch.inherited_variables(os.environ)
        """The variables that the program reads from its machine, before it sets any itself."""

        self.argv: Final = self._enter(path)
        seed_future_generators()
        seed_global_generators(seed)
        with self.watch_files():
            functions = self._functions = self._load(path)
        self.loss: Final = functions.loss
        self.correct: Final = functions.correct
        self.collate: Final = functions.collate
        self.gradient: Final = functions.gradient
        self.param_groups: Final = functions.param_groups
        self.optimizer: Final = functions.optimizer
        self.read: Final = functions.read
        self.predict: Final = functions.predict
        self.metrics = functions.metrics
        self.train: Sequence[Any] = ()
        self.held_out: Sequence[Any] = ()

    def _enter(self, path: Path) -> Argv:
        """Give this process the program's directory, arguments and variables."""
        return self.launch.enter(path)

    @abstractmethod
    def _load(self, path: Path) -> Functions:
        """Run the program's code until its functions exist; raises ProgramError."""

    def read_data(self) -> None:
        """Call ``data()``. Its seed is fixed, so ``--seed`` does not change what is held out.

        Raises:
            ProgramError: ``data()`` failed or returned an invalid result.
        """
        seed_global_generators(0)
        with self.watch_files():
            with self.wrap_errors("data()"):
                found = self._functions.data()
            self.train, self.held_out = self._validate_splits(found)
        self.generators.search([self.train, self.held_out, *(v for _, _, v in self.variables())])

    def model(self, seed: int) -> Any:  # noqa: ANN401
        """Call ``model()``.

        Raises:
            ProgramError: ``model()`` failed.
        """
        seed_global_generators(seed)
        with self.watch_files(), self.wrap_errors("model()"):
            model = self._functions.model()
        self.generators.search([model])
        return model

    @property
    @abstractmethod
    def epoch_samples(self) -> int:
        """The number of training samples per epoch."""

    @property
    def dry_run_size(self) -> int:
        """The samples in a dry run. With batches of one, two samples may not fit together."""
        return min(DRY_RUN_SAMPLES, self.batch_size or DRY_RUN_SAMPLES)

    @property
    def late_step(self) -> int:
        """A second step at which to analyze the loss; 0 if no call so far has read its step."""
        return 0

    @property
    def regrouping_max(self) -> Regrouping:
        """The widest regrouping that keeps the program's values besides its loss, once verified."""
        return Regrouping.NONE

    @abstractmethod
    def orders(self, seed: int) -> SampleOrders:
        """Return the sample orders of a job with this seed."""

    @abstractmethod
    def notes(self, inspection: Inspection) -> Iterator[str]:
        """Yield notes on how the job differs from what the program's author may expect."""

    @property
    def needs_step_items(self) -> bool:
        """Whether the loss of each batch needs a count over all batches of its step."""
        return False

    def count_items(self, batches: Sequence[Batch]) -> object:
        """Return that count; raises ProgramError."""
        del batches
        return None

    def locate(  # noqa: B027
        self, step: int, positions: range, part: Sequence[int], kind: LossKind, items: object = None
    ) -> None:
        """Note that the next loss is of the samples in a sorted ``part`` of ``positions``."""

    def reset(self) -> None:
        """Undo the settings of a job, such as those of ``locate``."""
        self.metrics, self.accumulated = self._functions.metrics, AccumulatedBatch()

    def verify(self) -> None:  # noqa: B027
        """Run the checks that only the submitting machine needs; raises ProgramError."""

    def check_unreplicated(self, names: Sequence[str]) -> None:  # noqa: B027
        """Raise ProgramError if each machine must not have its own copy of these variables."""

    def complete_findings(self, findings: ProgramFindings) -> ProgramFindings:
        """Return the findings of the analysis, with the settings that the program itself makes."""
        if findings.averaging_obstacle:  # such an optimizer is untested with delayed gradients too
            return msgspec.structs.replace(findings, compressed_bytes=())
        return findings

    def seed(self, seed: int) -> None:
        """Seed all random number generators, before a call of the program's code."""
        seed_global_generators(seed)
        self.generators.seed(seed)

    @contextmanager
    def watch_files(self) -> Generator[None]:
        """Record the files that the program looks for, and name the missing ones in an error."""
        try:
            with self.files.watching():
                yield
        except ProgramError as error:
            missing = self.files.describe_unsent() or self.files.describe_missing_directories()
            if missing not in error.hint:
                error.hint = with_hint(missing, error.hint)
            raise

    @abstractmethod
    def variables(self) -> Iterator[tuple[object, str, Any]]:
        """Yield the owner, name and value of each global variable.

        The order determines the names of tensors and the seeds of generators in stored jobs.
        """

    def _module_variables(self, *first: ModuleType) -> Iterator[tuple[object, str, Any]]:
        others = [module for _, module in sorted(self._own_modules().items())]
        for module in dict.fromkeys([*first, *others]):
            for name, value in tuple(vars(module).items()):
                if not name.startswith("__"):
                    yield module, name, value

    def is_own(self, kind: object) -> bool:
        """Return whether a class or function is defined in the program's files."""
        return self._is_own(kind.__module__)

    def _own_modules(self) -> dict[str, ModuleType]:
        return {name: sys.modules[name] for name in tuple(sys.modules) if self._is_own(name)}

    def _is_own(self, name: str) -> bool:
        """Return whether a module is one of the program's files and not a neighboring package."""
        module = sys.modules.get(name)
        if name in self._preloaded_modules or type(module) is not ModuleType:
            return False
        return str(vars(module).get("__file__")).startswith(self._own_prefix(name))

    @abstractmethod
    def _own_prefix(self, name: str) -> str:
        """Return the start of the path that the program's own module of this name would have."""

    def wrap_errors(self, operation: str, hint: str = "") -> AbstractContextManager[None]:
        """Return a context that converts the program's exceptions into a ProgramError."""
        return wrap_user_errors(self.directory, f"{operation} in {self.name}", hint)

    def guarding_step(self) -> AbstractContextManager[None]:
        """Return the context for the program's code that a step runs outside its loss."""
        return nullcontext()

    def samples(
        self,
        data: Sequence[Any],
        numbers: Sequence[int],
        seed: int,
        epoch: int,
        split: str,
        *,
        positions: Sequence[int] = (),
    ) -> list[Any]:
        """Read samples, seeding each from its index and the epoch so that all nodes agree.

        If an epoch may repeat a sample, the seeds also depend on the ``positions`` in its order.

        Seeding Python's ``random`` takes longer than reading a small sample, and few data sets use
        that module. Its per-sample seeding is therefore skipped at first. If a sample turns out to
        draw from ``random``, the samples are read again with seeding.

        Raises:
            ProgramError: a sample cannot be read. The message names it.
        """
        if positions and self.repeats_samples:
            seeds = [seed_of(seed, epoch, *pair) for pair in zip(numbers, positions, strict=True)]
        else:
            seeds = [seed_of(seed, epoch, number) for number in numbers]
        loaded: list[Any] = []
        if not self._samples_use_random:
            random.seed(0)
            self.generators.seed(seeds[0] if seeds else 0)
            with suppress(Exception, SystemExit):
                for number, sample_seed in zip(numbers, seeds, strict=True):
                    seed_libraries(sample_seed)
                    loaded.append(data[number])
            self._samples_use_random = random.random() != _FIRST_DRAW_OF_SEED_0  # noqa: S311
        if self._samples_use_random or len(loaded) < len(numbers):
            loaded.clear()
            self.generators.seed(seeds[0] if seeds else 0)
            for number, sample_seed in zip(numbers, seeds, strict=True):
                seed_global_generators(sample_seed)
                with wrap_user_errors(
                    self.directory, f"sample {number} of the {split} data", is_location=True
                ):
                    loaded.append(data[number])
        if seeds:
            seed_global_generators(seeds[-1])  # collate() may draw random numbers
        return loaded

    @cached_property
    def checksum(self) -> int:
        """CRC-32 of the integers and text of a few samples; part of the data digest.

        It is the only data check for jobs of version 0.2.0. ``fingerprint.py`` covers much more.
        """
        parts: list[str] = []
        for data, split in ((self.train, "training"), (self.held_out, "held-out")):
            count = len(data)
            for number in sorted(
                {count * part // _CHECKSUM_SAMPLES for part in range(_CHECKSUM_SAMPLES)}
            ):
                if number < count:
                    try:
                        parts += _exact_parts(self.samples(data, [number], 0, 0, split)[0])
                    except ProgramError:
                        parts.append("?")  # the round with this sample reports the error
        return zlib.crc32("\n".join(parts).encode(errors="surrogatepass"))

    def _validate_splits(self, splits: Any) -> tuple[Sequence[Any], Sequence[Any]]:  # noqa: ANN401
        """Validate the result of ``data()`` and return its two splits."""
        if not is_list_or_tuple(splits) or len(splits) != 2:
            raise ProgramError(
                f"data() in {self.name} returned {_describe_type(splits)}, not two sets of samples",
                hint=(
                    "return the training and the held-out samples: train, test. Either may be a "
                    "list, and the second one empty"
                ),
            )
        for samples, split in zip(splits, ("training", "held-out"), strict=True):
            kinds = {kind.__name__ for kind in type(samples).__mro__}
            if kinds & {"IterableDataset", "Iterator", "Generator"} or not hasattr(
                samples, "__len__"
            ):
                raise ProgramError(
                    f"the {split} data is {_describe_type(samples)}, which does not support "
                    "access by index",
                    hint="any machine may have to read any sample: return something with len() and"
                    " [i], such as a Dataset or a list",
                )
            if not hasattr(samples, "__getitem__"):
                raise ProgramError(
                    f"the {split} data is {_describe_type(samples)}, which cannot be indexed",
                    hint="return the data set itself, without a loader: greedw makes the batches",
                )
            if len(samples) > SAMPLES_MAX:
                raise ProgramError(
                    f"the {split} data has {len(samples):,} samples, and the limit is "
                    f"{SAMPLES_MAX:,}",
                    hint="use fewer, such as windows that do not overlap",
                )
        if not len(splits[0]):
            raise ProgramError("the training data is empty")
        return splits[0], splits[1]


def format_samples(numbers: Sequence[int]) -> str:
    """Format sample indices for an error message."""
    shown = ", ".join(map(str, numbers[:_LISTED_SAMPLES_MAX]))
    more = (
        f" and {len(numbers) - _LISTED_SAMPLES_MAX} more"
        if len(numbers) > _LISTED_SAMPLES_MAX
        else ""
    )
    return f"sample{'s' if len(numbers) > 1 else ''} {shown}{more}"


def correct_count(program: Program, result: Any, samples: int) -> int:  # noqa: ANN401
    """Convert the result of ``correct()``, a count or one flag per sample, to a count.

    Raises:
        ProgramError: the result is not an integer from 0 to ``samples``.
    """
    count = float(result.sum() if hasattr(result, "sum") else result)
    if count != int(count) or not 0 <= count <= samples:
        raise ProgramError(
            f"correct() in {program.name} returned {count:g} for {samples} samples",
            hint="return the number of correctly predicted samples",
        )
    return int(count)


def _exact_parts(sample: Any) -> list[str]:  # noqa: ANN401 - samples have any type
    if is_mapping(sample):
        return [part for key in sample for part in (repr(key), *_exact_parts(sample[key]))]
    if is_list_or_tuple(sample):
        return [part for one in sample for part in _exact_parts(one)]
    if isinstance(sample, str | int):
        # A sample may contain its own path, which differs between machines.
        return [repr(original_text(sample) if type(sample) is str else sample)]
    kind = str(getattr(sample, "dtype", "")).removeprefix("torch.")
    if "int" in kind and not kind.endswith("int8"):
        return [repr(sample.tolist())]
    return []


def _describe_type(value: object) -> str:
    kind = type(value)
    name = kind.__name__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__name__}"
    return f"{name} of length {len(value)}" if is_list_or_tuple(value) else name
