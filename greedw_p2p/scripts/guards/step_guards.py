"""Checks in the user's process that the script's next step is the one that the members compute.

Hooks and the body of a loop run only in the user's process. Each check returns a phrase that says
what the script has changed, or "".
"""

import math
import os
from collections.abc import Iterable, Sequence
from types import ModuleType
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError, format_names
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.checks.failed_checks import Unknown
from greedw_p2p.scripts.guards.file_guard import add_step_files
from greedw_p2p.scripts.guards.schedule_guard import ScheduleGuard
from greedw_p2p.scripts.guards.write_checks import carried_variable, written_data
from greedw_p2p.scripts.inputs.input_records import InputChange, Path, name_of
from greedw_p2p.scripts.inputs.input_search import OBJECTS_MAX
from greedw_p2p.scripts.inputs.placeholders import Place
from greedw_p2p.scripts.inputs.step_files import describe_files, observing_files
from greedw_p2p.scripts.inputs.step_inputs import StepInputs
from greedw_p2p.scripts.inputs.step_writes import current_of
from greedw_p2p.scripts.inputs.unread_variables import StepReach
from greedw_p2p.scripts.objects.contents import MISSING, is_a
from greedw_p2p.scripts.recipes.recipe import (
    Recipe,
)
from greedw_p2p.scripts.recipes.step_probe import StepProbe
from greedw_p2p.scripts.recipes.step_values import BUFFER_REMEDY
from greedw_p2p.scripts.recipes.weight_averages import tensors_of
from greedw_p2p.scripts.script_code.lazy_imports import is_own_lazy_import, unloaded_modules
from greedw_p2p.scripts.script_code.own_code import ReadNames, is_own_module


def _followed_tensors(recipe: Recipe) -> list[Tensor]:
    """Return the tensors that change in steps, which ``JobFollower`` checks."""
    averages = (one for _, average, _ in recipe.weight_averages() for one in tensors_of(average))
    return [*(tensor for _, tensor in recipe.state_tensors()), *averages]


def _compared_inputs(recipe: Recipe, reach: StepReach, omitted: Sequence[Tensor]) -> StepInputs:
    inputs = recipe.step_inputs(with_data=False)
    inputs.omit(omitted)
    inputs.restrict(reach.unread_keys)
    inputs.record_data(recipe.search.recorded_data)
    return inputs


def _unused_lazy_imports(inputs: StepInputs, names: ReadNames) -> list[str]:
    """Return the lazy imports of the script's own modules, whose variables no guard can reach."""
    found = [name_of(one.path) for one in inputs.inputs if is_own_lazy_import(one.value)]
    modules = (one for one in inputs.inputs if one.is_direct and is_a(one.value, ModuleType))
    packages = {one.value.__name__: one.parts or {} for one in modules}
    for module in sorted(unloaded_modules()):  # a package has no proxies for its submodules
        package, _, name = module.rpartition(".")
        is_missing = package in packages and name not in packages[package]
        if is_missing and name in names.attributes and is_own_module(package):
            found.append(module)
    return found


class InputGuard:
    """Compares a step's inputs with those that the members have.

    A probe can prove a change, but not its absence, because other samples or later weights may show
    an effect. A changed input is therefore accepted only if the step overwrites it, as it then does
    on the members too. The variables that members must not read are no inputs
    (``unread_variables.py``). Neither is another unnamed variable while the step runs without its
    value, unless the step's code could compute its name.

    The weights in this process stay constant from one kept step to the next, and so must the result
    of a probe. That finds changes which no variable shows.
    """

    def __init__(
        self,
        recipe: Recipe,
        step: int,
        ignored: set[Path],
        unread: Sequence[str] | None = None,
        *,
        needs_job: bool = False,
    ) -> None:
        """Record the inputs. The paths of those that a step writes are added to ``ignored``.

        ``unread`` has the unread variables of a job that an earlier process has submitted.
        A script that ``needs_job`` may lack the memory for a backward pass.
        """
        self._recipe: Final = recipe
        self._ignored: Final = ignored
        self._reach: Final = recipe.step_reach(unread)
        followed = _followed_tensors(recipe)
        self.inputs: Final = _compared_inputs(recipe, self._reach, followed)
        self._lazy_imports: Final = _unused_lazy_imports(self.inputs, recipe.search.names)
        self._probe: Final = StepProbe(recipe, step, needs_job=needs_job)
        # What reading and computing change themselves, such as a cache, changes on members too.
        with observing_files() as uses:
            probed = self._probe.calibrate(self.inputs)
        add_step_files(recipe, self.inputs, uses)
        for change in (*probed, *recipe.writes.variables):
            if not (change.input.data and change.input.data.tolerate_caches()):
                ignored.add(change.path)
        self.has_repeated_loss: Final = self._probe.has_repeated_loss
        self.outcome_at: Final = self._probe.outcome_at
        self._environment: Final = dict(os.environ)
        self._carried: Final = carried_variable(recipe)
        self._written: Final = written_data(recipe, probed)
        self._unused: Final[dict[object, tuple[Place, str]]] = {}
        """The unnamed variables that have changed, with their names. Each probe hides them."""

        self.has_failed_probe = False
        """Whether the newest probe has raised an exception, and so proves no change."""

        self._inexact: Final = [
            name_of(one.path)
            for one in self.inputs.data()
            if one.data and not (one.data.is_exact or one.unnamed)
        ]
        self.own_tensors: Final = self._reach.unreached_tensors - set(map(id, followed))
        """The ids of the tensors that the script may update and the step does not use."""

    @property
    def obstacle(self) -> str:  # noqa: PLR0911
        """Why the members' steps cannot be verified; empty if they can."""
        search = self._recipe.search
        if not search.is_complete:
            return f"a step can reach more than {OBJECTS_MAX:,} objects"
        if deep := [name for name in sorted(search.names.late) if name in search.cut_variables]:
            return (
                f"a step reads {deep[0]} without naming it, and its earlier changes are unknown. "
                "To train on the cluster, name that variable in the step's code"
            )
        if self._lazy_imports:
            return (
                f"a later step may be the first to use {self._lazy_imports[0]}, a lazy import of "
                "the script's own code. To train on the cluster, import it without lazy, and "
                "outside any function"
            )
        if not self._recipe.generators.is_complete:
            return (
                "it has too many random number generators for a job to seed, or too deeply nested "
                "ones. To train on the cluster, keep one generator in an attribute"
            )
        if uses := self._recipe.metric_uses:
            return uses[0].describe(self._recipe.values.statistics_remedy)
        if counters := self._recipe.outside_reads:
            return (
                f"a step reads the trainer's {min(counters)} outside the loss, as in its data set, "
                "its collate_fn or its backward pass. To train on the cluster, read it in the loss"
            )
        if error := self._probe.recorded.error:
            return f"a step on the first samples fails with {error}"
        for result in self._carried, self._written:
            if isinstance(result, Unknown):
                return f"the check of the variables that a step writes fails with {result.reason}"
        if self._inexact:
            return (
                f"{format_names(self._inexact)} could not be read in time for a comparison. To "
                "train on the cluster, keep that data in a numpy.memmap, or open it for each sample"
            )
        if not search.files.is_complete:
            return (
                "its samples are in more directories than this machine can watch for changes. To "
                "train on the cluster, raise fs.inotify.max_user_watches with sysctl"
            )
        if self._carried:
            return (
                f"each step changes and uses the variable {self._carried}. To train on the "
                f"cluster, {self._recipe.values.variable_remedy}"
            )
        return ""

    @property
    def damage(self) -> ProgramError | None:
        """The error if the checks have changed data that they cannot restore."""
        if not self._written or isinstance(self._written, Unknown):
            return None
        return ProgramError(
            f"each step changes {self._written}, which is too large to restore after greedw's "
            "checks of the loss",
            hint=BUFFER_REMEDY,
        )

    def changed_files(self) -> str:
        """Describe the changes of the files that steps read, since the members have got them."""
        files = self._recipe.search.files
        files.poll()
        return f"changed {describe_files(files.changed)}" if files.changed else ""

    def changed_environment_variable(self) -> str:
        """Return a changed variable of the environment that the step's code names, or else ""."""
        names = sorted(self._recipe.writes.names.constants) if self._reads_environment() else ()
        return next((n for n in names if os.environ.get(n) != self._environment.get(n)), "")

    def _reads_environment(self) -> bool:
        names = self._recipe.writes.names
        read = names.attributes, names.methods, *names.globals.values()
        return any("environ" in some or "getenv" in some for some in read)

    def changes(self, *, is_thorough: bool = True) -> list[InputChange]:
        """Return the changed inputs."""
        return self._relevant(self.inputs.changes(is_thorough=is_thorough))

    def _relevant(self, found: Iterable[InputChange]) -> list[InputChange]:
        changes: list[InputChange] = []
        for change in found:
            if change.path in self._ignored:
                self.inputs.accept(change, forever=True)
            elif change.unnamed and all(one.identity in self._unused for one in change.unnamed):
                self._accept_unused(change)
            else:
                changes.append(change)
        return changes

    def unnoticed_change(self) -> str:
        """Compare all data, and describe a change that the quick test before each step misses."""
        noticed = {one.input for one in self.changes(is_thorough=False)}
        changes = (one for one in self.changes() if one.input not in noticed)
        names = [one.name for one in changes if not one.unnamed]
        return _changed(names) if names else ""

    def check_samples(self) -> str:
        """Compare some samples with those that the members have, at any weights."""
        return "" if self._probe.has_first_samples() else "changed the samples"

    def check(
        self, changes: Sequence[InputChange], *, probes: bool = False, own_step: int | None = None
    ) -> str:
        """Judge some changes, and accept those that members do not need. This needs the weights.

        After an ``own_step`` of the script, the weights are new, so the probe is recorded.
        """
        self.has_failed_probe = False
        if direct := [change for change in changes if self._may_be_read(change)]:
            return _changed(change.name for change in direct)
        if not (changes or probes):
            return ""
        unused = self._unused | {p.identity: (p, one.name) for one in changes for p in one.unnamed}
        inputs = {change.path: change.name for change in changes if not change.unnamed}
        remaining: set[Path] = set()

        def observe() -> None:
            if inputs:
                remaining.update(change.path for change in self.inputs.changes(is_thorough=False))
                remaining.update(one.path for one in changes if one.input.parts is None)

        hides = [place for place, _ in unused.values()]
        if own_step is None:
            probe = self._probe.compute(observe, hides)
        else:
            probe = self._probe.record(own_step, observe, hides)
        if probe.used:
            keys = {place.key for place in probe.used if isinstance(place.key, str)}
            self._recipe.writes.names.add_late(keys)
            return _changed(unused[place.identity][1] for place in probe.used)
        if names := [name for path, name in inputs.items() if path in remaining]:
            return _changed(names)
        if self._probe.differs(probe):
            self.has_failed_probe = bool(probe.error)
            return _changed(change.name for change in changes)
        self._ignored.update(inputs)
        self._unused.update(unused)
        for change in changes:
            if change.unnamed:
                self._accept_unused(change)
        return ""

    def _may_be_read(self, change: InputChange) -> bool:
        return change.is_direct or not all(map(self._reach.allows_probe, change.unnamed))

    def are_overwritten(self, tensors: Sequence[Tensor | None]) -> bool:
        """Return whether each step replaces these tensors unread, as ``weight_norm`` does."""
        written = {id(current_of(one)): one for one in self._recipe.writes.tensors}
        if not all(id(one) in written for one in tensors):
            return False
        places = [Place(written[id(one)].holder, written[id(one)].path[-1]) for one in tensors]
        probe = self._probe.compute(hides=places)
        return not (probe.used or self._probe.differs(probe._replace(written=math.nan)))

    def _accept_unused(self, change: InputChange) -> None:
        if change.key is MISSING and torch.is_tensor(change.input.value):
            self.own_tensors.add(id(change.input.value))
        self.inputs.accept(change)

    def accept_state(self, step: int, loaded: Iterable[Tensor]) -> None:
        """Take the tensors that have come from the job as the expected ones."""
        known = set(map(id, loaded))
        self.inputs.renew([one for one in self.inputs.data() if id(one.value) in known])
        self._probe.record(step)


def remaining_change(changes: Iterable[InputChange]) -> str:
    """Describe the data that ``undone`` has left with its new content, for lack of a copy."""
    data = (one for one in changes if one.input.parts is None and not one.unnamed)
    names = [one.name for one in data if one.input.has_changed(is_thorough=True)]
    return _changed(names) if names else ""


def _changed(names: Iterable[str]) -> str:
    distinct = list(dict.fromkeys(names))
    return f"changed {format_names(distinct) if distinct else 'the samples or the loss'}"


class OwnStepWatch:
    """Finds the changes between the script's own steps that a job would miss."""

    _reach: StepReach

    def __init__(self, recipe: Recipe, ignored: set[Path]) -> None:
        self._recipe, self._ignored = recipe, ignored
        self._guards: tuple[ScheduleGuard, StepInputs] | None = None

    @property
    def has_baseline(self) -> bool:
        """Whether ``find_change`` has been called."""
        return self._guards is not None

    def find_change(self) -> str:
        """Return what the script has changed since the previous call, or else ""."""
        recipe = self._recipe
        names: list[str] = []
        if self._guards is None:
            self._reach = recipe.step_reach()
            omitted = *recipe.optimized, *_followed_tensors(recipe)
            inputs = _compared_inputs(recipe, self._reach, omitted)
            self._guards = ScheduleGuard(recipe.optimization), inputs
        schedule, inputs = self._guards
        for change in inputs.changes(is_thorough=False):
            is_unused = change.unnamed and all(map(self._reach.allows_probe, change.unnamed))
            is_relevant = not is_unused and change.path not in self._ignored
            inputs.accept(change, forever=not is_relevant)
            if is_relevant:
                names.append(change.name)
        if text := schedule.check():
            self._guards = ScheduleGuard(recipe.optimization), inputs
        if files := recipe.search.files.poll():
            names.append(describe_files(files))
        return _changed(names) if names else text

    def end_step(self, steps_done: int) -> None:
        """Note the end of an optimizer step."""
        if self._guards is not None:
            self._guards[0].end_own_step(steps_done)
