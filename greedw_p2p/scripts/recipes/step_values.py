"""The values that a training step records besides its loss, and their way back to the script.

An adapter reports each value of a call of the loss with ``record``. A member adds them to its
step's *row*, a float32 vector that the job sums over all parts of the step. For each batch of the
step and each column, the row has the weighted sums and then their total weight. A weight of 0
means that the batch did not record the value, and NaN that the value cannot be known.
"""

import math
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from enum import StrEnum
from typing import Any, Final, NamedTuple

import numpy as np

from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.reduction.parts import STEP_VALUES_MAX
from greedw_p2p.scripts.recipes.used_settings import SETTING_PREFIX, SETTING_VALUES_MAX

GRADIENT_NORM: Final = "gradient norm"
"""The name of a step's gradient norm before clipping, among the values that the job returns."""

OUTCOME: Final = "outcome"
"""The name that gives a row room for the check by outcome (``outcome_check.py``)."""

OUTCOME_FIELDS: Final = ("checked loss", "checked norm", "checked tolerance")
"""The names of that check's means over the members. In a row, their weight follows them."""

METRICS_EXAMPLE: Final = '`return loss, {"correct": predicted == labels}`'
"""The end of a loss function of ``greedw.train`` that has a metric."""

BUFFER_REMEDY: Final = (
    "keep that state in a buffer of the model (register_buffer), and pass --micro-batch, which "
    "may change the result"
)

LATE_VALUE: Final = "logged a value that its tested batches do not log"
"""The reason for which a script computes a step that has an unexpected value."""

_HAS_ROW: Final = "has row"
_UNEXPECTED: Final = "unexpected"
"""The column that marks a value which no call before the submission has recorded."""

_SAMPLES, _PREVIOUS_NORM, _OWN_NORM, _HEADER = 0, 1, 3, 5
"""Positions in a row. Each norm is followed by its weight. A data-parallel step's norm is known
only after its row is complete, so the next row carries it."""

Value = Any
"""A tensor or a number. None stands for a value that cannot return."""

_RECORDED: Final = ContextVar[dict[str, Value] | None]("recorded", default=None)


class Combination(StrEnum):
    """The way in which a batch's value follows from the values of its parts."""

    MEAN = "mean"
    SUM = "sum"
    TOKEN_MEAN = "token-mean"  # noqa: S105
    LOSS = "loss"
    """The value is the loss, and combines as the job combines that."""

    WHOLE = "whole"
    """It does not follow from them, and is known only if the batch stays whole."""

    NEEDED_WHOLE = "needed-whole"
    """The same, but the script depends on the value, so batches must stay whole."""

    UNKNOWN = "unknown"


class ValueColumn(NamedTuple):
    """A value of ``size`` numbers. Its key is a name for messages, a tab, and any details."""

    combination: Combination
    size: int
    key: str

    @staticmethod
    def parse(name: str) -> "ValueColumn":
        """Return the column that has a ``name``."""
        combination, size, key = name.split(" ", 2)
        return ValueColumn(Combination(combination), int(size), key)

    @property
    def name(self) -> str:
        """The entry in ``StepValues.names``."""
        return f"{self.combination} {self.size} {self.key}"


class PartValues(NamedTuple):
    """The values of one call of the loss, on a part of the batch with index ``batch`` in its step.

    ``tokens`` and ``loss_weight`` are proportional to the part's weight in a mean over tokens and
    in the loss. The second is None if the loss is a sum.
    """

    values: Mapping[str, Value]
    batch: int
    samples: int
    is_whole: bool
    tokens: Tensor | float
    loss_weight: Tensor | float | None


class StepValues:
    """The values of a step. This base class records none."""

    names: tuple[str, ...] = ()
    """The values that the job returns. The user's process finds them, and members get them."""

    gets_batch_index = False
    uses_batch_index = False
    """Whether the script's step gets the index of its batch, and whether its code names it."""

    needs_padding = False
    """Whether the parts of a batch with values must keep the padding of that batch."""

    statistics_remedy = ""
    """How a step reports a statistic instead of counting it in a variable; empty if it cannot."""

    whole_batch_remedy = ""
    """How to replace a value that needs a whole batch; empty if there is no general way."""

    _missing: frozenset[str] = frozenset()

    @property
    def variable_remedy(self) -> str:
        """The remedy for a variable that each step writes, and that may be only a statistic."""
        if not self.statistics_remedy:
            return BUFFER_REMEDY
        return f"{self.statistics_remedy}. Only if the loss needs the variable, {BUFFER_REMEDY}"

    def count_tokens(self, batch: Batch) -> Tensor | None:
        """Return the tokens over which a batch's values are means; None means the loss's weight."""
        del batch
        return None

    def _report_missing(self, subjects: Sequence[str], cause: str) -> None:
        """Warn once of each value that the script does not get."""
        if new := [one for one in dict.fromkeys(subjects) if one not in self._missing]:
            self._missing |= set(new)
            print_warning(f"the other machines cannot return {', '.join(new)}: {cause}")


def record(key: str, value: Value) -> None:
    """Report a value of the current call of the loss, if any caller collects them."""
    if (recorded := _RECORDED.get()) is not None:
        recorded[key] = value.detach().clone() if isinstance(value, torch.Tensor) else value


@contextmanager
def collecting() -> Generator[dict[str, Value]]:
    """Yield a dict that receives the recorded values."""
    recorded: dict[str, Value] = {}
    token = _RECORDED.set(recorded)
    try:
        yield recorded
    finally:
        _RECORDED.reset(token)


def subject_of(key: str) -> str:
    """Return the name of a value in messages. All values of one metric or list have the same."""
    return key.partition("\t")[0]


def numbers_of(value: Value) -> Any:  # noqa: ANN401
    """Return a value as a float64 vector on the host."""
    if isinstance(value, torch.Tensor):
        return value.detach().cpu().double().flatten().numpy()
    return np.array([math.nan if value is None else value], np.float64)


def is_within_limit(columns: Sequence[ValueColumn], accumulate: int) -> bool:
    """Return whether a row has room for these columns."""
    width = RowLayout((*names_of(columns), OUTCOME), accumulate).width
    return width + SETTING_VALUES_MAX <= STEP_VALUES_MAX


def names_of(columns: Sequence[ValueColumn]) -> tuple[str, ...]:
    """Return ``StepValues.names`` for the gradient norm and some columns."""
    return GRADIENT_NORM, *(column.name for column in columns)


def lacks_outcome(values: Mapping[str, float]) -> bool:
    """Return whether a step has returned its row, but no outcome in it."""
    return _HAS_ROW in values and OUTCOME_FIELDS[0] not in values


class RowLayout:
    """Encodes and decodes the rows of one job."""

    def __init__(self, names: Sequence[str], accumulate: int) -> None:
        self.settings: Final = [name for name in names if name.startswith(SETTING_PREFIX)]
        """The names from ``used_settings.py``. In a row, their weight is the number of samples."""

        others = {GRADIENT_NORM, OUTCOME, *self.settings}
        columns = [ValueColumn.parse(name) for name in names if name not in others]
        self._columns: dict[str, tuple[ValueColumn, int]] = {}
        self._batch_width = 0
        for column in columns:
            self._columns[column.key] = column, self._batch_width
            self._batch_width += column.size + 1
        self._accumulate = accumulate
        self._unexpected: Final = _HEADER + accumulate * self._batch_width
        self._first_setting: Final = self._unexpected + 1
        self._outcome: Final = self._first_setting + len(self.settings)
        self.width: Final = self._outcome + (len(OUTCOME_FIELDS) + 1) * (OUTCOME in names)

    @property
    def obstacle(self) -> str:
        """Why batches must stay whole; empty if they need not.

        With accumulation, whole batches still let several machines compute, so no value is lost.
        """
        for column, _ in self._columns.values():
            if column.combination is Combination.NEEDED_WHOLE:
                return f"the script uses {subject_of(column.key)}, which needs a whole batch"
            if column.combination is Combination.WHOLE and self._accumulate > 1:
                return f"the script records {subject_of(column.key)}, which needs a whole batch"
        return ""

    @property
    def has_batch_values(self) -> bool:
        """Whether each batch returns its own values, which a pass over several batches lacks."""
        return bool(self._columns)

    def encode(
        self,
        parts: Sequence[PartValues],
        previous_norm: Tensor | None,
        outcome: Sequence[float] = (),
        settings: Mapping[str, float] | None = None,
    ) -> bytes:
        """Return the row of some parts of a step, which takes one copy from each device."""
        known = [v for p in parts for key, v in p.values.items() if key in self._columns]
        weights = [weight for part in parts for weight in (part.tokens, part.loss_weight)]
        on_host, row = _copy_to_host([*known, *weights, previous_norm]), np.zeros(self.width)
        if previous_norm is not None:
            row[_PREVIOUS_NORM:_OWN_NORM] = on_host(previous_norm)[0], 1
        if outcome:
            row[self._outcome :] = *outcome, 1
        for part in parts:
            row[_SAMPLES] += part.samples
            for key, value in part.values.items():
                if key not in self._columns:
                    row[self._unexpected] = 1
                    continue
                column, start = self._columns[key]
                start += _HEADER + part.batch * self._batch_width
                numbers = on_host(value)[: None if column.size else 0]
                weight = _weight_of(column.combination, part, on_host)
                if value is None or len(numbers) != column.size:
                    row[start + column.size] = math.nan
                elif weight:  # a mean over no tokens is NaN
                    row[start : start + column.size] += weight * numbers
                    # A sum is not divided by the number of its parts.
                    is_sum = _is_sum(column.combination, part)
                    row[start + column.size] += -1 if is_sum else weight
        if settings is not None:
            for position, name in enumerate(self.settings, self._first_setting):
                row[position] = row[_SAMPLES] * settings.get(name, 0.0)
        with np.errstate(over="ignore"):
            return row.astype("<f4").tobytes()

    @staticmethod
    def encode_norm(norm: Tensor) -> bytes:
        """Return the addend that gives a row the norm of its own step."""
        return np.array([*[0] * _OWN_NORM, float(norm), 1], "<f4").tobytes()

    def decode(
        self, packed: bytes | None, find_norm: Callable[[], float | None]
    ) -> Mapping[str, float]:
        """Return a row's values by name. ``find_norm`` is called if the row lacks its norm."""
        values: dict[str, float] = {}
        if packed is None or len(packed) != 4 * self.width:
            return _WithNorm(values, find_norm)
        row: list[float] = np.frombuffer(packed, "<f4").tolist()
        values[_HAS_ROW] = 1
        if (norm := _mean_at(packed, _OWN_NORM)) is not None:
            values[GRADIENT_NORM] = norm
        if (outcome := row[self._outcome :]) and outcome[-1]:
            means = (total / outcome[-1] for total in outcome[:-1])
            values.update(zip(OUTCOME_FIELDS, means, strict=True))
        for position, name in enumerate(self.settings, self._first_setting):
            values[name] = row[position] / (row[_SAMPLES] or 1)
        for batch in range(self._accumulate):
            if row[self._unexpected]:
                values[_lost_name(batch, _UNEXPECTED)] = 1
            for column, offset in self._columns.values():
                start = _HEADER + batch * self._batch_width + offset
                *sums, weight = row[start : start + column.size + 1]
                if any(map(math.isnan, (weight, *sums))):
                    values[_lost_name(batch, column.key)] = 1
                elif weight:
                    values[_name(batch, column.key)] = column.size
                    divisor = weight if weight > 0 else 1
                    for index, total in enumerate(sums):
                        values[_name(batch, column.key, index)] = total / divisor
        return _WithNorm(values, find_norm)

    @staticmethod
    def previous_norm(packed: bytes | None) -> float | None:
        """Return the gradient norm of the step before a row's, if the row has it."""
        return None if packed is None else _mean_at(packed, _PREVIOUS_NORM)


class BatchValues(NamedTuple):
    """The values of the batch with index ``batch`` among those that ``RowLayout`` has decoded."""

    values: Mapping[str, float]
    batch: int

    @property
    def has_row(self) -> bool:
        """Whether the job has returned any values for the step."""
        return _HAS_ROW in self.values

    @property
    def may_have_unexpected(self) -> bool:
        """Whether the batch may have recorded a value that no trial has shown."""
        return self.is_lost(_UNEXPECTED)

    @property
    def has_unexpected(self) -> bool:
        """Whether the step is known to have recorded such a value."""
        return self.has_row and self.may_have_unexpected

    def is_lost(self, key: str) -> bool:
        """Return whether the batch may have recorded a value that is not known."""
        return not self.has_row or _lost_name(self.batch, key) in self.values

    def numbers(self, key: str) -> list[float] | None:
        """Return the numbers of a value; None if it is lost or was not recorded."""
        if (size := self.values.get(_name(self.batch, key))) is None:
            return None
        return [self.values[_name(self.batch, key, index)] for index in range(int(size))]


class _WithNorm(Mapping[str, float]):
    """Values whose gradient norm is obtained on first use, because that may wait for a round."""

    def __init__(self, values: dict[str, float], find_norm: Callable[[], float | None]) -> None:
        self._values = values
        self._find_norm = None if GRADIENT_NORM in values else find_norm

    def __getitem__(self, name: str) -> float:
        return (self._complete() if name == GRADIENT_NORM else self._values)[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._complete())

    def __len__(self) -> int:
        return len(self._complete())

    def _complete(self) -> dict[str, float]:
        if self._find_norm is not None and (norm := self._find_norm()) is not None:
            self._values[GRADIENT_NORM] = norm
        self._find_norm = None
        return self._values


def _name(batch: int, key: str, index: int | None = None) -> str:
    return f"{batch} {key}" if index is None else f"{batch} {key}\t{index}"


def _lost_name(batch: int, key: str) -> str:
    return f"lost {batch} {key}"


def _mean_at(packed: bytes, position: int) -> float | None:
    total, weight = map(float, np.frombuffer(packed, "<f4", 2, 4 * position))
    return total / weight if weight > 0 and not math.isnan(total) else None


def _is_sum(combination: Combination, part: PartValues) -> bool:
    is_summed_loss = combination is Combination.LOSS and part.loss_weight is None
    return is_summed_loss or combination is Combination.SUM


def _weight_of(
    combination: Combination, part: PartValues, on_host: Callable[[Value], Any]
) -> float:
    if combination is Combination.UNKNOWN:
        return math.nan
    if part.is_whole or _is_sum(combination, part):
        return 1
    weights: dict[Combination, Value] = {
        Combination.MEAN: part.samples,
        Combination.TOKEN_MEAN: part.tokens,
        Combination.LOSS: part.loss_weight,
    }
    return float(on_host(weights.get(combination))[0])


def _copy_to_host(values: Sequence[Value]) -> Callable[[Value], Any]:
    """Return ``numbers_of`` for some values, after one copy from each of their devices."""
    by_device: dict[object, list[Tensor]] = {}
    for value in values:
        if isinstance(value, torch.Tensor) and not value.is_cpu:
            by_device.setdefault(value.device, []).append(value)
    copies: dict[int, Value] = {}
    for tensors in by_device.values():
        joined = torch.cat([tensor.flatten().float() for tensor in tensors]).cpu()
        pieces = joined.split([tensor.numel() for tensor in tensors])
        copies.update(zip(map(id, tensors), pieces, strict=True))
    return lambda value: numbers_of(copies.get(id(value), value))
