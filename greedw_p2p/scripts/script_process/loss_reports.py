"""Keeps a script alone if its loss writes a log, which would lack the steps of a job.

Two rules find such a loss before one of greedw's checks adds an entry to the log:

1. Its own code, on any branch, names a file that is open for its output, or calls a possible
   tracker (``step_output.py``) for an effect instead of a result (``call_effects.py``). The code
   that reads its data counts too.
2. A check's call of the loss is about to write a file, other than a temporary one or a cache.

A write that only later steps make fails the member's step, or the check, before it happens. The
script then computes that step and all later ones. A record of ``logging`` that is not for the
terminal fails only a member's step, because the checks discard their records.
"""

import logging
import os
import tempfile
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from types import CodeType, FunctionType
from typing import Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.interception.caches import cache_directories
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.errors import Cause
from greedw_p2p.scripts.checks.call_effects import effect_names, names_in
from greedw_p2p.scripts.inputs.file_uses import NATIVE_FUNCTIONS, FileUse, reporting_file_uses
from greedw_p2p.scripts.inputs.input_records import COLLATE_ROOT, DATA_ROOT
from greedw_p2p.scripts.inputs.input_search import STEP_METHODS, InputSearch
from greedw_p2p.scripts.inputs.step_files import describe_files
from greedw_p2p.scripts.machine.discarded_output import is_checking
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.objects.side_effects import assigned
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Loss, Recipe
from greedw_p2p.scripts.script_code.own_code import is_own_file
from greedw_p2p.scripts.script_process.step_output import (
    OPEN_LOG,
    STREAM,
    is_own_write,
    possible_trackers,
)

_LIKE_PRINT: Final = frozenset({
    STREAM, "_socket", "_thread", "gc", "ipdb", "pdb", "pprint", "socket", "sys", "tempfile",
    "threading", "tqdm", "traceback",
})  # fmt: skip
"""Their effects end with the process or its terminal, or members have them too."""

_LOSS_FUNCTIONS: Final = frozenset({*STEP_METHODS, "backward", "compute_loss_func", "forward"})
_DATA_FUNCTIONS: Final = frozenset({"__getitem__", "__getitems__"})

_LOGGER_USES: Final = frozenset({"experiment", "log_image", "log_metrics", "log_table", "log_text"})
"""These tell Lightning's ``logger`` from an attribute with a logger of ``logging``."""


class _LastingWriteError(BaseException):
    """The loss is about to change the file at this path. No handler of the script may hide that."""


class LossFileGuard:
    """Stops the loss before it changes a file, other than a temporary one or a cache."""

    def __init__(self) -> None:
        caches = cache_directories([os.getcwd()]).named
        self._scratch: Final = [tempfile.gettempdir(), "/dev/shm", *caches]  # noqa: S108

    @contextmanager
    def refusing(self) -> Generator[None]:
        """Return the context of a call of the loss; raises ProgramError."""
        try:
            with reporting_file_uses(self.check, NATIVE_FUNCTIONS):
                yield
        except _LastingWriteError as error:
            raise _write_error(str(error)) from None

    def check(self, given: str, use: FileUse) -> None:
        """Raise _LastingWriteError for such a change."""
        if not is_own_write(given, use):
            return
        path = os.path.abspath(given)
        if is_within(path, os.getcwd()) or not any(is_within(path, one) for one in self._scratch):
            raise _LastingWriteError(path)


@contextmanager
def refusing_log_records() -> Generator[None]:
    """Return a context that raises ProgramError at its end if the script has added to a log."""
    call_handlers, paths = logging.Logger.callHandlers, list[str]()

    def note_files(logger: logging.Logger, record: logging.LogRecord) -> None:
        if is_own_file(record.pathname):
            paths.extend(_log_files(logger, record))
        call_handlers(logger, record)

    with patches.replace(logging.Logger, "callHandlers", note_files):
        yield
    if paths:
        raise _write_error(paths[0])


def _log_files(logger: logging.Logger, record: logging.LogRecord) -> Iterator[str]:
    for handler in logger.handlers:
        if record.levelno < handler.level or isinstance(handler, logging.NullHandler):
            continue
        if isinstance(handler, logging.FileHandler):
            yield handler.baseFilename
        elif (stream := getattr(handler, "stream", None)) is None:
            yield f"the log of a {type(handler).__name__}"
        elif isinstance(name := getattr(stream, "name", None), str) and os.path.isfile(name):
            yield name
    if logger.propagate and logger.parent:
        yield from _log_files(logger.parent, record)


def _write_error(path: str) -> ProgramError:
    name = os.path.basename(path)  # a member has the file in another directory
    return ProgramError(f"the loss writes to {name}", cause=Cause.WROTE_FILE, subject=name)


@contextmanager
def refusing_reports(recipe: Recipe) -> Generator[None]:
    """Return the context of a script's first checks, and guard its later ones.

    Raises:
        ProgramError: the loss reports.
    """
    if tracker := next(trackers_of(recipe.search), ""):
        raise _refusal(recipe, f"reports to {tracker}")
    guard = LossFileGuard()
    first = _guarded(recipe, partial(reporting_file_uses, guard.check, NATIVE_FUNCTIONS))
    later = _guarded(recipe, lambda: guard.refusing() if is_checking() else nullcontext())
    vars(recipe).update(later)  # all holders of the frozen recipe need it
    try:
        with assigned(recipe, **first):
            yield
    except _LastingWriteError as error:
        raise _refusal(recipe, f"writes {describe_files([str(error)])}") from None


def _guarded(
    recipe: Recipe, guard: Callable[[], AbstractContextManager[None]]
) -> dict[str, object]:
    """Return the fields of a recipe that calls its loss in a context."""
    loss = recipe.loss

    def guarded_loss(batch: Batch, position: BatchPosition) -> Loss | None:
        with guard():
            return loss(batch, position)

    return {"loss": guarded_loss, "loss_guard": guard}


def trackers_of(search: InputSearch) -> Iterator[str]:
    """Yield the names of the logs and the trackers to which a step's own code can report."""
    effects = cache(lambda: effect_names(*_step_functions(search)))
    for name, variables in possible_trackers(search):
        if name == OPEN_LOG:
            yield name
        elif name in {"logger", "loggers"}:
            if _LOGGER_USES & (search.names.attributes | search.names.methods):
                yield "Lightning's logger"
        elif name.partition(".")[0] not in _LIKE_PRINT and variables & effects():
            yield name.partition("._")[0]


def _step_functions(search: InputSearch) -> tuple[dict[CodeType, str], set[CodeType]]:
    """Return the functions of the loss and the data with their variables, and those of the loss.

    A function that no other one names is a hook or the loss itself.
    """
    names = search.names
    variables = {one: one.co_name for one in names.executed if "<" not in one.co_qualname}
    of_data, unused = set[CodeType](), set[CodeType]()
    for found in search.inputs():
        if is_a(found.value, FunctionType):
            code = found.value.__code__
            path = found.path[:-1] if is_a(found.holder, partial) else found.path
            is_hook = any(str(key).endswith("_hooks") for key in path[-2:-1])
            variables[code] = "" if is_hook else str(path[-1])
            is_used = found.is_used or len(path) == 1 or path[-1] in _LOSS_FUNCTIONS
            if path[0] in {DATA_ROOT, COLLATE_ROOT}:
                of_data.add(code)
            elif not (is_used or code in names.executed):
                unused.add(code)
    functions = {code: name for code, name in variables.items() if code in names.functions}
    of_data.update(code for code, name in functions.items() if name in _DATA_FUNCTIONS)
    named = set[str]().union(*map(names_in, functions)) - _LOSS_FUNCTIONS
    roots = {code for code, name in functions.items() if name not in named} - of_data - unused
    of_loss = _reached(functions, roots)
    of_step = of_loss | _reached(functions, of_data & functions.keys())
    return {code: functions[code] for code in of_step}, of_loss


def _reached(functions: dict[CodeType, str], pending: set[CodeType]) -> set[CodeType]:
    reached = set[CodeType]()
    while pending := pending - reached:
        reached |= pending
        called = set[str]().union(*map(names_in, pending))
        pending = {code for code, name in functions.items() if {name, code.co_name} & called}
    return reached


def _refusal(recipe: Recipe, action: str) -> ProgramError:
    """Return the error, and prevent later calls of the loss, such as that for the final weights."""
    recipe.dry_run_obstacles.append(f"that needs a further call of the loss, which {action}")
    return ProgramError(
        f"the loss {action}, which would lack the steps of the other machines",
        hint="it stays on one machine until you return the value from the loss function, or pass "
        "it to Lightning's self.log. Then write it in a callback or in the loop's body",
    )
