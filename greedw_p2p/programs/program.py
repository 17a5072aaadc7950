"""A user program: a Python file that defines a model, its data and its loss.

It must define ``model()``, ``data()``, which returns the training and the held-out samples, and
``loss(model, batch)``, the mean over the batch's samples. These functions are optional:

- ``correct(model, batch)``: the number of correctly predicted samples;
- ``metrics(model, batch)``: a dict of further values to report for held-out samples;
- ``optimizer(model, steps)``: PyTorch optimizers and schedulers, in place of the job's options;
- ``collate(samples)``: a batch from a list of samples;
- ``param_groups(model)``: optimizer settings for groups of parameters;
- ``gradient(model, batch)``: the gradient, for a model of numpy arrays.

A program does not need to import greedw.
"""

import importlib.util
import inspect
import os
import random
import sys
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property, lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Protocol

from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.programs.errors import CONVERSION_HINT, ProgramError, wrap_user_errors
from greedw_p2p.programs.launch import LaunchSettings
from greedw_p2p.programs.missing_files import MissingFiles
from greedw_p2p.programs.seeding import (
    ProgramGenerators,
    seed_future_generators,
    seed_global_generators,
    seed_libraries,
    seed_of,
)
from greedw_p2p.programs.settings import LossKind, ScriptSettings
from greedw_p2p.programs.type_guards import is_list_or_tuple, is_mapping

Batch = Any
"""The output of ``collate`` and the input of ``loss``."""

REQUIRED_FUNCTIONS: Final = ("model", "data", "loss")
SECOND_PARAMETERS: Final = {"optimizer": "steps", "metrics": "batch"}
"""Functions that are called only if their second parameter has this name. Programs for earlier
versions may have helpers with the same names."""

_FIRST_DRAW_OF_SEED_0: Final = random.Random(0).random()  # noqa: S311
_CHECKSUM_SAMPLES: Final = 8
"""Number of evenly spaced samples per split that ``Program.checksum`` covers."""

_LISTED_SAMPLES_MAX: Final = 8
"""Maximum samples listed in an error. A micro-batch may have hundreds."""


SAMPLES_MAX: Final = 2**40 - 1
"""Maximum samples per split, the limit of a job's spec."""

_last_imported: Final[list["Program"]] = []
"""The last program that this process imported. Its modules are unloaded before the next import."""


class SampleOrders(Protocol):
    """The order in which each epoch visits the training samples."""

    def at(self, epoch: int, positions: range) -> list[int]:
        """Return the samples at the given positions of an epoch."""
        ...


class Program:
    """An imported program and its data. A process can run only one program at a time."""

    def __init__(self, path: Path, launch: LaunchSettings | None = None, seed: int = 0) -> None:
        """Import the file.

        Args:
            path: the main file.
            launch: the arguments and variables; by default those stored next to the file.
            seed: the seed for random numbers drawn during the import.

        Raises:
            ProgramError: the import failed, or a required function is missing.
        """
        self.name = path.name
        self.script: ScriptSettings | None = None
        """Set if the functions come from a script of ``greedw run``."""

        self.obstacle = ""
        """A known reason why batches cannot be split, or empty."""

        self.directory: Final = path.parent
        self.launch: Final = launch or LaunchSettings.read(self.directory)
        self.files: Final = MissingFiles(self.directory, os.fsdecode(self.launch.origin))
        self.generators: Final = ProgramGenerators()
        self._samples_use_random = False
        self._preloaded_modules: set[str] = set()
        self.argv: Final = self.launch.enter(path)
        seed_future_generators()
        seed_global_generators(seed)
        with self.watch_files():
            module = self._module = self._import_main(path)
        for name in REQUIRED_FUNCTIONS:
            if not callable(getattr(module, name, None)):
                hint = f"a program has the functions {', '.join(REQUIRED_FUNCTIONS)}"
                if name == "model":
                    hint += f". This may be a script for greedw run. {CONVERSION_HINT}"
                raise ProgramError(f"{self.name} defines no function {name}()", hint=hint)
        self.loss: Final[Callable[[Any, Batch], Any]] = module.loss
        self.correct: Final = self.function("correct")
        self.collate: Final = self.function("collate")
        self.gradient: Final = self.function("gradient")
        self.param_groups: Final = self.function("param_groups")
        self.optimizer: Final = self._function_by_signature("optimizer")
        self.metrics = self._function_by_signature("metrics")
        self.train: Sequence[Any] = ()
        self.held_out: Sequence[Any] = ()

    def function(self, name: str) -> Callable[..., Any] | None:
        """Return an optional function of the program, or None if it is not defined."""
        return getattr(self._module, name, None)

    def _function_by_signature(self, name: str) -> Callable[..., Any] | None:
        """Return a function if its second parameter has the name in ``SECOND_PARAMETERS``."""
        function = self.function(name)
        with suppress(TypeError, ValueError):  # not a function, or one without a signature
            if function and [*inspect.signature(function).parameters][1:2] == [
                SECOND_PARAMETERS[name]
            ]:
                return function
        return None

    def read_data(self) -> None:
        """Call ``data()``. Its seed is fixed, so ``--seed`` does not change what is held out.

        Raises:
            ProgramError: ``data()`` failed or returned an invalid result.
        """
        seed_global_generators(0)
        with self.watch_files():
            with self.wrap_errors("data()"):
                found = self._module.data()
            self.train, self.held_out = self._validate_splits(found)
        self.generators.search([self.train, self.held_out, *(v for _, _, v in self.variables())])

    def model(self, seed: int) -> Any:  # noqa: ANN401
        """Call ``model()``.

        Raises:
            ProgramError: ``model()`` failed.
        """
        seed_global_generators(seed)
        with self.watch_files(), self.wrap_errors("model()"):
            model = self._module.model()
        self.generators.search([model])
        return model

    @property
    def epoch_samples(self) -> int:
        """The number of training samples per epoch."""
        return len(self.train)

    def orders(self, seed: int) -> SampleOrders:
        """Return the sample orders of a job with this seed."""
        return _shuffled(seed, len(self.train))

    def locate(self, step: int, positions: range, part: range, kind: LossKind) -> None:
        """Note that the next loss is of the samples in a ``part`` of a step's ``positions``.

        Only a script's loss depends on that.
        """

    def verify(self) -> None:
        """Run the checks that only the submitting machine needs; raises ProgramError."""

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
                error.hint = f"{missing}. {error.hint}".removesuffix(". ")
            raise

    def variables(self) -> Iterator[tuple[ModuleType, str, Any]]:
        """Yield the global variables of the program's own modules, the main one first."""
        others = [module for _, module in sorted(self._own_modules().items())]
        for module in dict.fromkeys([self._module, *others]):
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
        start = f"{self.directory}{os.sep}{name.partition('.')[0]}"
        return str(vars(module).get("__file__")).startswith(start)

    def wrap_errors(self, operation: str, hint: str = "") -> AbstractContextManager[None]:
        """Return a context that converts the program's exceptions into a ProgramError."""
        return wrap_user_errors(self.directory, f"{operation} in {self.name}", hint)

    def samples(
        self, data: Sequence[Any], numbers: Sequence[int], seed: int, epoch: int, split: str
    ) -> list[Any]:
        """Read samples, seeding each from its index and the epoch so that all nodes agree.

        Seeding Python's ``random`` takes longer than reading a small sample, and few data sets use
        that module. Its per-sample seeding is therefore skipped at first. If a sample turns out to
        draw from ``random``, the samples are read again with seeding.

        Raises:
            ProgramError: a sample cannot be read. The message names it.
        """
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
                with wrap_user_errors(self.directory, f"sample {number} of the {split} data"):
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
                        parts.append("?")  # a round with this sample will be skipped
        return zlib.crc32("\n".join(parts).encode(errors="surrogatepass"))

    def _import_main(self, path: Path) -> ModuleType:
        # Use the file's own name, so that the program's other files and processes can import it
        # too.
        name = path.stem
        for earlier in _last_imported:
            for own in earlier._own_modules():  # noqa: SLF001
                del sys.modules[own]
        self._preloaded_modules = set(sys.modules)
        _last_imported[:] = [self]
        loaded = sys.modules.get(name)
        if loaded is not None:
            raise ProgramError(
                f"{self.name} has the name of a module that is loaded already",
                hint="give it another name",
            )
        spec = importlib.util.spec_from_file_location(name, path)
        if spec is None or spec.loader is None:
            raise ProgramError(
                f"{self.name} is not a Python file", hint="its name must end with .py"
            )
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        with wrap_user_errors(self.directory, self.name):
            spec.loader.exec_module(module)
        return module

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


@lru_cache(maxsize=1)
def _shuffled(seed: int, samples: int) -> EpochOrders:
    return EpochOrders.of_program(seed, samples)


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
        return [repr(sample)]
    kind = str(getattr(sample, "dtype", "")).removeprefix("torch.")
    if "int" in kind and not kind.endswith("int8"):
        return [repr(sample.tolist())]
    return []


def _describe_type(value: object) -> str:
    kind = type(value)
    name = kind.__name__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__name__}"
    return f"{name} of length {len(value)}" if is_list_or_tuple(value) else name
