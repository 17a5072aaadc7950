"""Makes ``torch.multiprocessing`` start one of a parent's processes on each rank.

A call with another number of processes than ranks stays on its machine, because it may do other
work than training. ``init_process_group`` refuses a wrong world size.

A script that spawns only without torchrun's variables also has a path for that launcher. It starts
again on that path if its own launch may need a single machine.
"""

# ruff: noqa: ANN401

import atexit
import inspect
import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cache, partial, wraps
from typing import Any

from msgspec.structs import replace

from greedw_cli.scripts.rank_process.launching.parent import LaunchingProcess, LaunchRole
from greedw_cli.scripts.rank_start.orders import RANK_VARIABLES, LaunchOrder
from greedw_p2p.compute import patches


def adapt_spawn(parent: LaunchingProcess, package: Any) -> None:
    """Replace ``start_processes``, which ``spawn`` calls."""
    start = package.start_processes

    @wraps(start)
    def start_ranks(*args: object, **kwargs: object) -> Any:
        bound = inspect.signature(start).bind(*args, **kwargs)
        bound.apply_defaults()
        options = bound.arguments
        if not _starts_ranks(parent, options):
            return start(**options)
        with _without_rank_variables(parent):
            if options["start_method"] == "fork":
                _begin_forks(parent)
                options["fn"] = partial(_run_forked, parent, options["fn"])
                end = parent.transfer.end
            else:
                _begin(parent, options)
                end = parent.end
            context = start(**options | {"nprocs": 1, "join": False})
        _call_after_join(context.processes[0], end)
        if not options["join"]:
            return context
        while not context.join():
            pass
        return None

    patch = patches.replace(sys.modules[start.__module__], "start_processes", start_ranks)
    patches.rebind_imports(patch)


def _starts_ranks(parent: LaunchingProcess, options: dict[str, Any]) -> bool:
    if options["nprocs"] == parent.settings.world_size:
        is_forked = options["start_method"] == "fork"
        return parent.role is LaunchRole.PARENT if is_forked else parent.can_launch()
    if parent.can_launch():
        parent.restart_if_guarded()
        if not options["nprocs"]:  # the device count of a machine without a GPU
            parent.restart_if_misled()
            parent.refuse_count(0)
    return False


def _begin(parent: LaunchingProcess, options: dict[str, Any]) -> None:
    from greedw_cli.scripts.rank_process.launching.spawn_arguments import pack_call  # noqa: PLC0415

    try:
        call = pack_call(options["fn"], options["args"])
    except Exception as error:  # noqa: BLE001 - pickling runs the script's code
        parent.restart_if_guarded()
        parent.refuse(
            f"the function and arguments of spawn cannot be sent to the other machines: {error}",
            "create that object inside the function",
        )
    if call.has_shared_memory or call.has_parent_objects:
        parent.restart_if_guarded()
    if call.has_shared_memory and not parent.files.orders():  # an earlier spawn shares its tensors
        parent.warn(
            "the ranks above 0 get copies of the shared tensors among the arguments of spawn, and "
            "see no later changes. Send those with torch.distributed.broadcast"
        )
    module = sys.modules["__main__"]
    file = getattr(module, "__file__", "")
    main = getattr(module.__spec__, "name", file and os.path.abspath(file))
    request = parent.describe(sys.argv, os.environ)
    request = replace(request, start_method=options["start_method"], main=os.fsencode(main))
    parent.begin(request, call.content)


def _begin_forks(parent: LaunchingProcess) -> None:
    """A forked process needs all of its parent's memory, so each rank needs its own parent."""
    if not parent.files.is_waiting():
        return
    if parent.files.orders():
        parent.refuse("the script both spawns and forks its processes", 'use start_method="spawn"')
    parent.restart_if_guarded()
    parent.warn(
        "a process cannot be forked to another machine, so each rank runs the whole script, with "
        'its own random numbers and writes. To run it once, use start_method="spawn"'
    )
    parent.files.add(LaunchOrder.RUN_AS_PARENT)


def _run_forked(
    process: LaunchingProcess, function: Callable[..., object], _index: int, *args: object
) -> None:
    process.role = LaunchRole.LAUNCHED
    function(process.settings.rank, *args)


@contextmanager
def _without_rank_variables(parent: LaunchingProcess) -> Generator[None]:
    """A spawned process may take RANK and WORLD_SIZE for the numbers of machines."""
    names = set(os.environ).intersection(RANK_VARIABLES) - parent.assigned
    removed = {name: os.environ.pop(name) for name in names}
    try:
        yield
    finally:
        os.environ.update(removed)
        parent.assigned.difference_update(removed)


def _call_after_join(process: Any, end: Callable[[], None]) -> None:
    """A script may join its context, its process, or neither of them."""
    join = process.join
    end_once = cache(end)

    def join_all(timeout: float | None = None) -> None:
        join(timeout)
        if process.exitcode == 0 and not hasattr(sys, "last_value"):
            end_once()

    process.join = join_all
    if not process.daemon:
        atexit.register(join_all)
