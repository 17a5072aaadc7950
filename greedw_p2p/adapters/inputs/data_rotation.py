"""Compares the digests of a step's data in rotating parts, within the guards' 2 % of the time.

Small data, large data and large weights have one rotation each, so that none delays another. Most
scripts make their changes at kept steps, where all small data and a few parts of the rest are
compared. These uses have guaranteed shares, so that a change is found in a bounded time. They
are charged to one budget, as are the checks that no step can omit. The rotations get its remainder
at the kept steps.
"""

import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Final

from greedw_p2p.adapters.inputs.data_records import SMALL_WORK_MAX, within_budget
from greedw_p2p.adapters.inputs.input_records import Input
from greedw_p2p.adapters.objects.contents import is_a
from greedw_p2p.pytorch.tensors import torch

_FIXED_SHARE: Final = 0.0025
"""The share of each rotation between kept steps, and of the minimum at kept steps."""

_COMMON_SHARE: Final = 0.0125
"""The budget. The rest of the 2 % is for work in pieces that are too short to be timed, such as the
watch on each gradient."""

_ADVANCE_S: Final = 1.5
"""The initial credit for the minimum at kept steps, so that a short run also compares its data."""

_SAMPLED_PARTS: Final = 4
"""The minimum for large data. Consecutive parts lie far apart, so they show a broad change."""

_TINY_WORK_MAX: Final = 2**23
"""This much small data is compared at each kept step, also without credit."""

_KEPT_PASSES: Final = 3
"""One pass may use this fraction of the credit, because each kept step has several passes."""


class _Credit:
    """Seconds that grow by a share of the elapsed time."""

    def __init__(self, clock: Callable[[], float], share: float, initial_s: float = 0.0) -> None:
        self._clock: Final = clock
        self._share: Final = share
        self._spent_s = share * clock() - initial_s

    @property
    def balance_s(self) -> float:
        return self._share * self._clock() - self._spent_s

    def clear(self) -> None:
        self._spent_s += self.balance_s

    @contextmanager
    def charging(self, clock: Callable[[], float]) -> Generator[None]:
        started_s = clock()
        yield
        self._spent_s += clock() - started_s

    def spend(self, work: Callable[[Callable[[], bool]], None], fraction: float = 1.0) -> None:
        """Call ``work`` with a function that returns whether it may continue."""
        if (balance_s := self.balance_s) > 0:
            with self.charging(self._clock):
                deadline_s = self._clock() + fraction * balance_s
                work(lambda: self._clock() < deadline_s)


class _Rotation:
    """Passes over some data. A pass may take many steps."""

    def __init__(self, inputs: Sequence[Input], step: int, credit: _Credit) -> None:
        self.inputs: Final = inputs
        self.credit: Final = credit
        self.compared_step = step
        """The step at which the newest complete pass has begun."""

        self._begun_step = step
        self._pass: Iterator[Input | None] | None = None

    def advance(self, step: int, changed: set[Input], has_time: Callable[[], bool]) -> None:
        """Finish the current pass and make a new one, as far as there is time."""
        for _ in range(1 if self._pass is None else 2):
            if self._pass is None:
                self._pass = self._compare()
                self._begun_step = step
            for found in self._pass:
                if found is not None:
                    changed.add(found)
                if not has_time():
                    return
            self._pass = None
            self.compared_step = self._begun_step

    def compare_all(self, step: int, changed: set[Input]) -> None:
        """Make a whole pass."""
        self._pass = None
        self.advance(step, changed, lambda: True)

    def sample(self, step: int, changed: set[Input]) -> None:
        """Compare the next ``_SAMPLED_PARTS`` parts."""
        remaining = iter(range(1, _SAMPLED_PARTS))
        self.advance(step, changed, lambda: any(remaining))

    def _compare(self) -> Iterator[Input | None]:
        """Yield after each part, with its input if it has changed. The inputs take turns."""
        remaining = self.inputs
        number = 0
        while remaining:
            unfinished: list[Input] = []
            for found in remaining:
                if (data := found.data) is None:  # the guard no longer compares it
                    continue
                parts = data.recorded_parts()
                if (not number and data.has_other_items()) or (
                    number in parts and data.has_other_part(number)
                ):
                    yield found
                    continue
                if number + 1 in parts:
                    unfinished.append(found)
                yield None
            remaining = unfinished
            number += 1


class DataRotation:
    """The comparisons of one guard."""

    def __init__(
        self,
        inputs: Sequence[Input],
        step: int,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        work = {one: one.data.work for one in inputs if one.data is not None}
        weights = {one for one in work if is_a(one.value, torch.nn.Parameter)}
        others = (one for one in work if one not in weights)
        small = {
            *within_budget(others, work.__getitem__, SMALL_WORK_MAX),
            *within_budget(
                (one for one in work if one in weights), work.__getitem__, SMALL_WORK_MAX
            ),
        }

        def rotation(chosen: set[Input]) -> _Rotation:
            ordered = [one for one in work if one in chosen]
            return _Rotation(ordered, step, _Credit(clock, _FIXED_SHARE))

        self._small: Final = rotation(small)
        self._large: Final = rotation(work.keys() - small - weights), rotation(weights - small)
        self._is_tiny: Final = sum(map(work.__getitem__, small)) <= _TINY_WORK_MAX
        self._clock: Final = clock
        self._cpu_clock: Final = cpu_clock
        self._minimum_credit: Final = _Credit(clock, _FIXED_SHARE, _ADVANCE_S)
        self._common_credit: Final = _Credit(clock, _COMMON_SHARE)

    def charging(self) -> AbstractContextManager[None]:
        """Return the context for another check, whose time the rotations then lack."""
        return self._common_credit.charging(self._clock)

    def compare(self, step: int, *, is_kept: bool, is_last: bool = False) -> dict[Input, int]:
        """Return the changed data, each with a step at which it was still unchanged.

        Everything is compared at the last step, so that no recorded change stays unreported.
        """
        changed: set[Input] = set()
        earlier = {one: one.compared_step for one in (self._small, *self._large) if one.inputs}
        if is_last:
            for one in earlier:
                one.compare_all(step, changed)
        elif is_kept:
            self._compare_at_kept_step(step, changed)
        else:
            with self.charging():
                for one in filter(self._is_due, earlier):
                    one.credit.spend(partial(one.advance, step, changed))
        rotations = earlier.items() if changed else ()
        return {one: since for some, since in rotations for one in some.inputs if one in changed}

    def note_comparison(self, step: int) -> None:
        """Note that the caller has compared all data, which has used the time saved so far."""
        self._common_credit.clear()
        for one in self._small, *self._large:
            one.compared_step = step
            one.credit.clear()

    def _is_due(self, rotation: _Rotation) -> bool:
        """Small data yields to an exhausted budget, if the next kept step compares all of it."""
        can_wait = rotation is self._small and self._minimum_credit.balance_s > 0
        return not can_wait or self._common_credit.balance_s > 0

    def _compare_at_kept_step(self, step: int, changed: set[Input]) -> None:
        unfinished = list(self._large)
        if self._minimum_credit.balance_s > 0:
            # CPU time, so that a busy machine compares as much as an idle one.
            with self.charging(), self._minimum_credit.charging(self._cpu_clock):
                self._small.compare_all(step, changed)
                for one in self._large:
                    one.sample(step, changed)
        elif self._is_tiny:
            with self.charging():
                self._small.compare_all(step, changed)
        else:
            unfinished.insert(0, self._small)
        for one in unfinished:
            self._common_credit.spend(partial(one.advance, step, changed), 1 / _KEPT_PASSES)
