"""Fails a member's step if only the user's process can compute it correctly."""

from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, nullcontext
from functools import wraps
from itertools import chain
from typing import Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.timing import is_timing
from greedw_p2p.errors import Cause
from greedw_p2p.scripts.guards.gradient_access import refusing_gradients
from greedw_p2p.scripts.guards.write_checks import is_temporary, step_dependent
from greedw_p2p.scripts.inputs.input_records import InputChange
from greedw_p2p.scripts.inputs.metric_watch import MetricUse, watching_metrics
from greedw_p2p.scripts.inputs.unread_variables import WatchedVariables, key_of
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.script_code.own_code import is_own_module
from greedw_p2p.scripts.script_process.loss_reports import LossFileGuard, refusing_log_records


class MemberGuard:
    """Watches the calls of the loss for absent gradients, uses of variables and writes of files."""

    def __init__(self, recipe: Recipe, *, discards_writes: bool) -> None:
        self._recipe: Final = recipe
        self._files: Final = None if discards_writes else LossFileGuard()
        self._variables: Final = recipe.own_variables()
        # An evaluation may need a number that follows the step, such as a temperature.
        watched = {one.path for one in step_dependent(recipe)}
        self._variables.ignore(one for one in recipe.writes.variables if one.path not in watched)
        self._lost_writes: Final[list[InputChange]] = []
        """What the optimizer's steps have written besides its state, also in the job's checks."""

        self.forbid_reads(recipe.writes.unread)
        if is_own_module(recipe.optimizer.__class__.__module__):
            patches.replace(recipe.optimizer, "step", self._watched(recipe.optimizer.step))

    def forbid_reads(self, labels: Iterable[str]) -> None:
        """Set the variables that the script does not compare."""
        search = self._recipe.search
        self._unread = WatchedVariables(search.inputs(), search.names, labels).watch

    @contextmanager
    def refusing_reads(self) -> Generator[None]:
        """Return a context for a part of a step.

        Raises:
            ProgramError: it has read a variable whose value may be outdated. This replaces any
                error that the value has caused.
        """
        labels, counters = set[str](), set[str]()
        uses: list[MetricUse] = []
        try:
            with (
                self._unread.watching(labels),
                self._recipe.watching_counters(counters),
                watching_metrics(uses, is_dry_run=False),
            ):
                yield
        finally:
            subjects = (one.subject for one in uses)
            names = ", ".join(sorted({*map(key_of, labels), *counters, *subjects}))
            if names and not is_timing():  # only a running job reports the names to the script
                raise ProgramError(
                    f"the step begins to read {names}", cause=Cause.READ_VARIABLE, subject=names
                )

    @contextmanager
    def _refusing_writes(self) -> Generator[None]:
        if self._files is None:
            yield
            return
        with self._files.refusing(), refusing_log_records():
            yield

    def _watched(self, step: Callable[..., object]) -> Callable[..., object]:
        @wraps(step)
        def watched_step(*args: object, **kwargs: object) -> object:
            writes, groups = list[InputChange](), set(map(id, self._recipe.optimizer.param_groups))
            with self._variables.watching(writes, undoes=False):
                result = step(*args, **kwargs)
            self._lost_writes.extend(one for one in writes if id(one.input.value) not in groups)
            return result

        return watched_step

    @contextmanager
    def watching(self, step: int | None) -> Generator[None]:
        """Return the context of one call. None stands for a check, which must not fail.

        Raises:
            ProgramError: the script must compute this step itself.
        """
        writes: list[InputChange] = []
        with (
            self._variables.watching(writes),
            nullcontext() if step is None else refusing_gradients(),
            nullcontext() if step is None else self.refusing_reads(),
            nullcontext() if step is None else self._refusing_writes(),
        ):
            yield
        if step is None:
            return
        lasting = (one for one in writes if not is_temporary(self._recipe, one, step))
        for change in chain(self._lost_writes, lasting):
            raise ProgramError(
                f"the step's own code changes {change.name};",
                cause=Cause.WROTE_VARIABLE,
                subject=change.name,
            )
        self._variables.ignore(writes)
